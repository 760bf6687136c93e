// Finds the step that a half-written raftstore lacks. raftcheck would wait for 100 election timeouts,
// and could then only say that there is no progress.

package main

import (
	"fmt"

	pb "github.com/pingcap-incubator/tinykv/proto/pkg/eraftpb"
	"github.com/pingcap-incubator/tinykv/raft"
)

const loopIsComplete promise = "A peer proposes, saves, sends, applies and advances"

const (
	// No step needs another node, but a solution may leave one to a later Ready.
	stalledTicksMax = 10
	// Without Advance, the messages multiply so fast that there is no time to wait for ticks.
	staleRequestsMax = 20
)

type stalls struct {
	hasPeers, hasSent bool
	// The requests for votes that the node has sent since it became leader.
	staleRequests int
	// The step that is due, and the number of ticks for which it has been.
	step  string
	ticks int
}

// noteSent is called for each message as it leaves.
func (s *stalls) noteSent(m *pb.Message, r *raft.Raft) {
	s.hasSent = true
	if r.State != raft.StateLeader {
		s.staleRequests = 0
	} else if m.MsgType == pb.MessageType_MsgRequestVote {
		s.staleRequests++
	}
}

func (n *node) checkForStall(c call) {
	s := &n.stalls
	if s.staleRequests > staleRequestsMax {
		loopIsComplete.fail("It leads, but keeps sending its MsgRequestVote.\n" +
			"Look at HandleRaftReady, which must call Advance, and at whether RawNode forgets the messages of a Ready.")
	}
	if c.Name != "tick" {
		return
	}

	entry, step := n.dueStep()
	if step != s.step {
		s.step, s.ticks = step, 0
	}
	s.ticks++
	if step != "" && s.ticks > stalledTicksMax {
		loopIsComplete.failAt(entry, "For %d ticks, %s", stalledTicksMax, step)
	}
}

// dueStep describes the step that the peer owes, if any. Progress in that step changes the text.
func (n *node) dueStep() (entry uint64, step string) {
	r := n.peer.Raft
	if r.State != raft.StateFollower && n.stalls.hasPeers && !n.stalls.hasSent {
		return 0, "it has campaigned without sending any message.\n" +
			"Look at HandleRaftReady, which must Send the Messages of each Ready, and at whether RawNode.Ready has them."
	} else if r.State != raft.StateLeader {
		return 0, ""
	}

	last, applied := n.logRange().last, n.peer.Storage.AppliedIndex()
	for _, c := range n.waiting {
		switch {
		case c.term != r.Term:
		case c.Op != "get" && r.RaftLog.LastIndex() < c.nextIndex:
			return 0, fmt.Sprintf("it has led without proposing or answering a %v.\n"+
				"Look at proposeRaftCommand, which must call Propose, so that HandleRaftReady gets an entry.", c.kind)
		case c.index > last:
			return c.index, fmt.Sprintf("%v has been proposed, but the stored log still ends at %d.\n"+
				"Look at HandleRaftReady, which must call SaveReadyState, and at PeerStorage.Append.", c, last)
		case c.index > applied && c.index <= n.commit():
			return c.index, fmt.Sprintf("%v has been committed, but has no answer, and the AppliedIndex is still %d.\n"+
				"Look at HandleRaftReady, which must apply the CommittedEntries, and at whether RawNode.Ready has them.", c, applied)
		}
	}
	return 0, ""
}
