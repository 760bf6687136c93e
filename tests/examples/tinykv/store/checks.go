// Checks the promises of a raftstore. raftcheck itself checks those of Raft, and what the clients see.

package main

import (
	"fmt"

	pb "github.com/pingcap-incubator/tinykv/proto/pkg/eraftpb"
	cmd "github.com/pingcap-incubator/tinykv/proto/pkg/raft_cmdpb"
	"github.com/pingcap-incubator/tinykv/raft"
)

const (
	callbackIsCalled   promise = "A leader answers each command that it applies"
	responseFits       promise = "A response fits its command"
	refusalIsTrue      promise = "A refused command has no effect"
	saveComesFirst     promise = "A message is sent after its state is saved"
	logHasNoGap        promise = "The stored log has no gap"
	logIsDeleted       promise = "The old part of the log is deleted"
	peerAwaitsSnapshot promise = "A peer waits until its snapshot is installed"
)

// A solution may fall this many entries behind with its compaction, and with its deletion.
const slackEntries = 50

// checks is what the checks remember. A restart forgets it.
type checks struct {
	logLimit uint64
	// The first message of this call that has left too early, and what was missing then.
	early    *pb.Message
	earlyWhy string
	// The writes that were refused although they are in the log.
	refused []*command
	// The truncated index at the start, or after the latest snapshot. Older entries may be left over.
	inherited uint64
	// The log should begin after truncated once the leader has applied the entry at the index due.
	compaction struct{ truncated, due uint64 }
}

// check runs at the end of a call.
func (n *node) check(c call) {
	n.checkSaveCameFirst()
	n.checkCallbacks()
	if *isStrict {
		n.checkRefusals()
	}

	if n.disk.hasChanged {
		n.checkForGap(n.logRange())
		if saved := n.disk.savedRange(); saved != n.logRange() {
			n.checkForGap(saved)
		}
		n.disk.applied.checkSaved(n.disk.savedAppliedIndex())
	}
	n.checkForStall(c)

	if n.workers.hasInstalled {
		n.checks.inherited = n.logRange().truncated
	}
	if c.Name == "tick" && n.checks.logLimit != 0 {
		n.checkCompaction()
		n.checkDeletion()
	}
}

// ---- Callbacks ----

// checkCallbacks only judges a leader within its term. After that, it may not know a command's outcome.
func (n *node) checkCallbacks() {
	if n.peer.Raft.State != raft.StateLeader {
		return
	}
	for _, c := range n.waiting {
		if c.index != 0 && c.index <= n.peer.Storage.AppliedIndex() && c.term == n.peer.Raft.Term {
			callbackIsCalled.failAt(c.index, "It has proposed and applied %v, but hasn't called its callback.\n"+
				"Look at how HandleRaftReady finds the proposal of an entry, and which proposals it drops.\n"+
				"The course's tests may miss this, since their client tries again after a timeout.", c)
		}
	}
}

// checkResponse judges a command that has succeeded.
func (n *node) checkResponse(c *command) {
	var how string
	switch whole := c.callback.Resp; {
	case whole.Header == nil:
		how = "has no Header"
	case len(whole.Responses) != 1:
		how = fmt.Sprintf("has %d Responses instead of one", len(whole.Responses))
	case whole.Responses[0].CmdType != c.kind:
		how = fmt.Sprintf("has the CmdType %v", whole.Responses[0].CmdType)
	case c.kind == cmd.CmdType_Get && whole.Responses[0].Get == nil:
		how = "has no GetResponse"
	case c.kind == cmd.CmdType_Snap && !c.callback.Txn.IsOpen():
		how = "comes without an open Txn in the callback"
	case c.kind == cmd.CmdType_Snap && !isOurRegion(whole.Responses[0].Snap):
		how = "has no SnapResponse with the peer's Region"
	case c.Op != "get" && loadSession(n.disk.engines.Kv, c.Client).Number < c.Number:
		how = "reports success, but the write isn't in the kv engine"
	default:
		return
	}

	responseFits.failAt(c.index, "The response to %v %s.\n"+
		"Look at how HandleRaftReady applies an entry and answers it. Another leader may have put\n"+
		"its own entry at the index of a proposal, so the terms must match too.", c, how)
}

// isOurRegion looks at the range too, since the course's client scans by it.
func isOurRegion(snap *cmd.SnapResponse) bool {
	if snap == nil || snap.Region == nil {
		return false
	}
	return snap.Region.Id == regionID && len(snap.Region.StartKey) == 0 && len(snap.Region.EndKey) == 0
}

// checkRefusals finds the false refusals that this node can see. raftcheck finds the others by their effects.
func (n *node) checkRefusals() {
	for _, c := range n.answered {
		if c.isRefused() && c.index != 0 && c.Op != "get" {
			n.checks.refused = append(n.checks.refused, c)
		}
	}

	var undecided []*command
	for _, c := range n.checks.refused {
		if c.index > n.peer.Storage.AppliedIndex() {
			undecided = append(undecided, c)
		} else if c.index > n.logRange().truncated && n.disk.terms[c.index] == c.term {
			refusalIsTrue.failAt(c.index, "It has applied %v, but answered it with NotLeader or StaleCommand.\n"+
				"Look at HandleRaftReady: a proposal is only stale once another entry is committed at its index.\n"+
				"The course doesn't ask for this, so only -strict checks it.", c)
		}
	}
	n.checks.refused = undecided
}

// ---- Saving before sending ----

// noteIfUnsaved is called for each message as it leaves.
func (n *node) noteIfUnsaved(m *pb.Message) {
	if why := n.unsavedState(m); why != "" && n.checks.early == nil {
		n.checks.early, n.checks.earlyWhy = m, why
	}
}

// unsavedState returns what a restart would forget of a vote or an acknowledgement, or "".
// Other messages promise nothing, so a leader may send its entries before it saves them.
func (n *node) unsavedState(m *pb.Message) string {
	isVote := m.MsgType == pb.MessageType_MsgRequestVoteResponse
	isAcknowledgement := m.MsgType == pb.MessageType_MsgAppendResponse
	// A later message of the same Ready may have begun another term.
	if !isVote && !isAcknowledgement || m.Reject || m.Term != n.peer.Raft.Term {
		return ""
	}

	hard := n.disk.savedHardState()
	if hard.Term < m.Term {
		return fmt.Sprintf("the saved term is %d", hard.Term)
	} else if isVote && hard.Vote != n.peer.Raft.Vote {
		return fmt.Sprintf("the saved vote is %d", hard.Vote)
	} else if isVote {
		return ""
	}

	// The course leaves the meaning of m.Index open, so the Raft must have more entries too.
	last := n.disk.savedRange().last
	if last < m.Index && last < n.peer.Raft.RaftLog.LastIndex() {
		return fmt.Sprintf("the saved log ends at %d, before the acknowledged index %d", last, m.Index)
	}
	return ""
}

func (n *node) checkSaveCameFirst() {
	m := n.checks.early
	if m == nil {
		return
	}

	advice := "Look at HandleRaftReady, which must call SaveReadyState before Send.\n" +
		"The course's tests may miss this, since they never cut the power between the two."
	if n.unsavedState(m) != "" {
		advice = "It isn't saved after HandleRaftReady either. Look at SaveReadyState, which must write the HardState,\n" +
			"the Entries and the Snapshot of each Ready, and at whether RawNode.Ready has them."
	}
	var entry uint64
	if m.MsgType == pb.MessageType_MsgAppendResponse && m.Index <= n.peer.Raft.RaftLog.LastIndex() {
		entry = m.Index
	}
	saveComesFirst.failAt(entry, "It sends a %v of term %d to n%d while %s.\n%s", m.MsgType, m.Term, m.To, n.checks.earlyWhy, advice)
}

// ---- The stored log ----

func (n *node) checkForGap(stored logRange) {
	for index := stored.truncated + 1; index <= stored.last; index++ {
		if _, exists := n.disk.terms[index]; !exists {
			logHasNoGap.failAt(index, "Its TruncatedState and LastIndex promise the entries %d to %d, but %d isn't in the raft engine.\n"+
				"Look at PeerStorage.Append, where LastIndex must also shrink after a conflict. In 2C, ApplySnapshot must\n"+
				"save both states, and a new TruncatedState must be saved before ScheduleCompactLog deletes entries.", stored.truncated+1, stored.last, index)
		}
	}
}

// checkCompaction follows a tick, in which a leader with a long log proposes a CompactLog.
func (n *node) checkCompaction() {
	stored, applied := n.logRange(), n.peer.Storage.AppliedIndex()
	isLong := applied > stored.truncated+n.checks.logLimit
	expected := &n.checks.compaction

	switch {
	case n.peer.Raft.State != raft.StateLeader || !isLong:
		expected.due = 0
	case expected.due == 0 || expected.truncated != stored.truncated:
		expected.truncated, expected.due = stored.truncated, stored.last+slackEntries
	case applied >= expected.due:
		logIsDeleted.fail("It has applied entry %d, but its log still begins at %d. RaftLogGcCountLimit is %d.\n"+
			"Look at how proposeRaftCommand and HandleRaftReady treat a CompactLog, which must move TruncatedState.",
			applied, stored.truncated+1, n.checks.logLimit)
	}
}

func (n *node) checkDeletion() {
	if len(n.workers.gcTasks) > 0 {
		return
	}

	truncated, count := n.logRange().truncated, 0
	for index := range n.disk.terms {
		if n.checks.inherited < index && index <= truncated {
			count++
		}
	}
	if count > slackEntries {
		logIsDeleted.fail("Its log is truncated up to index %d, but %d of those entries are still in the raft engine.\n"+
			"Look at where HandleRaftReady applies a CompactLog: it must call ScheduleCompactLog, whose task must cover them.\n"+
			"The course's tests may miss this, since they only look at TruncatedState.", truncated, count)
	}
}

func checkPeerWaits(hasWaited bool) {
	if !hasWaited {
		peerAwaitsSnapshot.fail("It sends a RegionTaskApply, and goes on while the kv engine still has the old data.\n" +
			"Look at ApplySnapshot, which must receive from the task's Notifier.")
	}
}
