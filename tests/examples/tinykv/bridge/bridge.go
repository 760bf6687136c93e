// The build adds this file to your package raftstore, without writing it there. It uses all the private
// names of that package that the adapter needs, so mend it here if you have renamed one.

package raftstore

import (
	"fmt"

	"github.com/pingcap-incubator/tinykv/kv/config"
	"github.com/pingcap-incubator/tinykv/kv/raftstore/message"
	"github.com/pingcap-incubator/tinykv/kv/raftstore/snap"
	"github.com/pingcap-incubator/tinykv/kv/util/engine_util"
	"github.com/pingcap-incubator/tinykv/kv/util/worker"
	"github.com/pingcap-incubator/tinykv/proto/pkg/metapb"
	"github.com/pingcap-incubator/tinykv/raft"
)

// RaftcheckPeer is the only peer of a store without threads.
type RaftcheckPeer struct {
	Raft    *raft.Raft
	Storage *PeerStorage

	peer    *peer
	context *GlobalContext
}

// NewRaftcheckPeer loads the peer from the engines, as Raftstore.start does. The peer sends the tasks of
// the log's GC to gcTasks, and those of all other workers to tasks.
func NewRaftcheckPeer(storeID uint64, cfg *config.Config, engines *engine_util.Engines, transport Transport,
	snapshots *snap.SnapManager, tasks, gcTasks chan<- worker.Task) *RaftcheckPeer {
	context := &GlobalContext{
		cfg:                  cfg,
		engine:               engines,
		store:                &metapb.Store{Id: storeID},
		storeMeta:            newStoreMeta(),
		snapMgr:              snapshots,
		router:               &router{},
		trans:                transport,
		schedulerTaskSender:  tasks,
		regionTaskSender:     tasks,
		splitCheckTaskSender: tasks,
		raftLogGCTaskSender:  gcTasks,
		tickDriverSender:     make(chan uint64, 8),
	}

	peers, err := (&Raftstore{ctx: context}).loadPeers()
	if err != nil {
		panic(fmt.Sprintf("loadPeers returns an error: %v", err))
	} else if len(peers) != 1 {
		panic(fmt.Sprintf("loadPeers finds %d regions. Does ApplySnapshot save the RegionLocalState?", len(peers)))
	} else if peers[0].RaftGroup == nil {
		panic("NewRawNode returns nil. Finish project 2A first, including raft/rawnode.go")
	}

	only := peers[0]
	return &RaftcheckPeer{Raft: only.RaftGroup.Raft, Storage: only.peerStorage, peer: only, context: context}
}

// HandleMsg calls the solution's method of this name.
func (p *RaftcheckPeer) HandleMsg(m message.Msg) {
	newPeerMsgHandler(p.peer, p.context).HandleMsg(m)

	// The peer asks for its next tick, which raftcheck sends anyway.
	for len(p.context.tickDriverSender) > 0 {
		<-p.context.tickDriverSender
	}
}

// HandleRaftReady calls the solution's method of this name.
func (p *RaftcheckPeer) HandleRaftReady() {
	newPeerMsgHandler(p.peer, p.context).HandleRaftReady()
}
