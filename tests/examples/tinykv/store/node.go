// Takes the place of the raft worker: it passes messages to the peer, and then lets it handle its Ready.

package main

import (
	"math/rand"

	"github.com/pingcap-incubator/tinykv/kv/config"
	"github.com/pingcap-incubator/tinykv/kv/raftstore"
	msg "github.com/pingcap-incubator/tinykv/kv/raftstore/message"
	"github.com/pingcap-incubator/tinykv/kv/raftstore/snap"
	"github.com/pingcap-incubator/tinykv/proto/pkg/metapb"
)

const regionID = 1

// node is one store. Its id is also that of its only peer.
type node struct {
	id        uint64
	peer      *raftstore.RaftcheckPeer
	disk      *disk
	workers   *workers
	snapshots *snap.SnapManager
	storage   *steadyStorage

	// The calls that the peer hasn't seen yet.
	inbox []call
	// The commands whose callbacks haven't been called.
	waiting []*command
	// What the current call has done, in order. The power can fail between any two effects.
	effects []effect
	// The commands whose callbacks the current call has called.
	answered []*command

	checks checks
	stalls stalls
	shown  status
}

// handle passes a call to the peer, and returns what the node has done.
func (n *node) handle(c call) reply {
	n.effects, n.answered = nil, nil
	if c.Name == "start" {
		n.start(c)
	}

	// The raft worker takes all waiting messages at once, so some Readys must cover several.
	n.inbox = append(n.inbox, c)
	if c.Name == "receive" && rand.Intn(16) == 0 {
		return reply{}
	}

	// The other workers have threads of their own in TinyKV, so their delay varies.
	if c.Name == "tick" && rand.Intn(2) == 0 {
		n.workers.runRegionTasks()
		n.workers.collectLog()
	}

	broken := try(func() {
		n.workers.standBy(n.runPeer)
		n.collectAnswers()
		n.fillInResults()
		n.check(c)
	})
	if broken != nil {
		return n.report(broken)
	}

	result := reply{Status: n.newStatus()}
	result.Effects = sortSends(n.disk.finishCall(n.effects))
	return result
}

// report adds the status to a mistake about an entry, since this very call may have saved that entry.
func (n *node) report(broken *mistake) reply {
	result := broken.reply()
	if broken.entry != 0 {
		// A second panic must not hide the mistake.
		try(func() { result.Status = n.status() })
	}
	return result
}

// runPeer is one round of raftWorker.run.
func (n *node) runPeer() {
	for _, c := range n.inbox {
		switch c.Name {
		case "start":
			n.pass(msg.MsgTypeStart, nil)
		case "tick":
			n.pass(msg.MsgTypeTick, nil)
		case "request":
			n.propose(c.request)
		case "receive":
			n.receive(c.From, c.Message)
		}
	}
	n.inbox = nil

	n.peer.HandleRaftReady()
}

func (n *node) pass(kind msg.MsgType, data interface{}) {
	n.storage.forget()
	n.peer.HandleMsg(msg.NewPeerMsg(kind, regionID, data))
}

// start replaces the node with a new one, since raftcheck reuses its processes.
func (n *node) start(c call) {
	*n = node{id: c.ID, snapshots: newSnapManager(), stalls: stalls{hasPeers: len(c.Peers) > 0}}
	n.disk = openDisk(c.Files[file], n.do)
	n.workers = newWorkers(n.disk, n.snapshots)
	if *isStrict {
		n.disk.beforeKvWrite = n.workers.collectLog
	}

	if c.Files[file] == nil {
		n.bootstrap(len(c.Peers) + 1)
	}
	// A Raft would panic at a gap, which says less about the cause.
	n.checkForGap(n.disk.savedRange())

	// There is no scheduler, and the region never splits.
	cfg := config.NewTestConfig()
	cfg.SchedulerHeartbeatTickInterval, cfg.SplitRegionCheckTickInterval = 0, 0
	if c.LogLimit != 0 {
		cfg.RaftLogGcCountLimit = c.LogLimit
	}

	n.peer = raftstore.NewRaftcheckPeer(n.id, cfg, n.disk.engines, n, n.snapshots, n.workers.tasks, n.workers.gcTasks)
	n.storage = steadySnapshots(n.peer, n.workers)
	n.checks = checks{logLimit: c.LogLimit, inherited: n.logRange().truncated}
}

// bootstrap creates the region with all its peers, as the course's tests do.
func (n *node) bootstrap(size int) {
	region := &metapb.Region{Id: regionID, RegionEpoch: epoch()}
	for id := 1; id <= size; id++ {
		region.Peers = append(region.Peers, member(uint64(id)))
	}

	n.disk.joinWrites()
	must(raftstore.PrepareBootstrapCluster(n.disk.engines, region))
}

// do adds effects behind the answers so far, so an answer keeps its place among writes and messages.
func (n *node) do(effects ...effect) {
	n.collectAnswers()
	n.effects = append(n.effects, effects...)
}

// newStatus returns the status, or nil if nothing has changed.
func (n *node) newStatus() *status {
	isSame := n.peer.Raft.Term == n.shown.Term && role(n.peer.Raft) == n.shown.Role && n.peer.Storage.AppliedIndex() == n.shown.Applied
	if isSame && !n.disk.hasChanged {
		return nil
	}
	return n.status()
}

// status describes the node, with the log that is in the raft engine, up to any gap.
func (n *node) status() *status {
	now := status{Term: n.peer.Raft.Term, Role: role(n.peer.Raft), OnDisk: true}
	now.Commit, now.Applied = n.commit(), n.peer.Storage.AppliedIndex()

	stored := n.logRange()
	now.Snapshot = stored.truncated
	for index := stored.truncated + 1; index <= stored.last; index++ {
		term, exists := n.disk.terms[index]
		if !exists {
			break
		}
		now.Log = append(now.Log, term)
	}

	n.shown = now
	return &now
}

// commit returns the highest index that PeerStorage knows to be committed.
func (n *node) commit() uint64 {
	hard, _, _ := n.peer.Storage.InitialState()
	if applied := n.peer.Storage.AppliedIndex(); applied > hard.Commit {
		return applied
	}
	return hard.Commit
}

// logRange returns the entries that PeerStorage believes it has.
func (n *node) logRange() logRange {
	first, _ := n.peer.Storage.FirstIndex()
	last, _ := n.peer.Storage.LastIndex()
	return logRange{truncated: first - 1, last: last}
}

func member(id uint64) *metapb.Peer {
	return &metapb.Peer{Id: id, StoreId: id}
}

func epoch() *metapb.RegionEpoch {
	return &metapb.RegionEpoch{Version: 1, ConfVer: 1}
}
