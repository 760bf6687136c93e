// Takes the place of a client: it turns requests into commands, and callbacks into answers.

package main

import (
	"fmt"

	msg "github.com/pingcap-incubator/tinykv/kv/raftstore/message"
	cmd "github.com/pingcap-incubator/tinykv/proto/pkg/raft_cmdpb"
)

// command is a request that has been passed to the peer.
type command struct {
	request
	kind     cmd.CmdType
	callback *msg.Callback
	// Each call of callback.Done adds an element.
	done chan struct{}
	// Where the peer has put it into the log. The index is 0 if the log didn't grow.
	index, term uint64
	// The first free index when it arrived.
	nextIndex uint64
	// Whether the peer has answered at once, without a new entry.
	wasTurnedAway bool
	answer        answer
}

func (c *command) String() string {
	if c.index == 0 {
		return fmt.Sprintf("a %v that isn't in the log", c.kind)
	}
	return fmt.Sprintf("the %v at index %d of term %d", c.kind, c.index, c.term)
}

// isRefused returns whether the response has one of the two errors of project 2B.
func (c *command) isRefused() bool {
	err := c.callback.Resp.GetHeader().GetError()
	return err.GetNotLeader() != nil || err.GetStaleCommand() != nil
}

func (c *command) hasSucceeded() bool {
	return c.callback.Resp != nil && c.callback.Resp.GetHeader().GetError() == nil
}

// propose passes a request to proposeRaftCommand. As in the course's tests, a RaftCmdRequest has only one.
func (n *node) propose(r request) {
	next := n.peer.Raft.RaftLog.LastIndex() + 1
	translated := n.translate(r, next)
	c := &command{request: r, kind: translated.CmdType, callback: msg.NewCallback(), term: n.peer.Raft.Term, nextIndex: next}
	c.done = replaceChannel(c.callback)

	header := &cmd.RaftRequestHeader{RegionId: regionID, Peer: member(n.id), RegionEpoch: epoch()}
	whole := &cmd.RaftCmdRequest{Header: header, Requests: []*cmd.Request{translated}}
	n.pass(msg.MsgTypeRaftCmd, &msg.MsgRaftCmd{Request: whole, Callback: c.callback})

	if last := n.peer.Raft.RaftLog.LastIndex(); last >= next {
		c.index = last
	}
	c.wasTurnedAway = c.index == 0 && len(c.done) > 0
	n.waiting = append(n.waiting, c)
}

// translate chooses one of TinyKV's four commands. sessions.go explains the keys of the writes.
func (n *node) translate(r request, index uint64) *cmd.Request {
	w := write{request: r, Index: index}
	switch {
	case r.Op == "delete":
		return &cmd.Request{CmdType: cmd.CmdType_Delete, Delete: &cmd.DeleteRequest{Cf: w.family(), Key: w.key()}}
	case r.Op != "get":
		return &cmd.Request{CmdType: cmd.CmdType_Put, Put: &cmd.PutRequest{Cf: w.family(), Key: w.key(), Value: w.sentValue()}}
	// The course doesn't say what the Get of a missing key returns.
	case r.ID%2 == 0 && n.disk.engines.Kv.Latest(dataKey(r.Key)) != nil:
		return &cmd.Request{CmdType: cmd.CmdType_Get, Get: &cmd.GetRequest{Cf: cf, Key: []byte(r.Key)}}
	default:
		return &cmd.Request{CmdType: cmd.CmdType_Snap, Snap: &cmd.SnapRequest{}}
	}
}

// collectAnswers adds an effect for each callback that has been called since the last time.
func (n *node) collectAnswers() {
	left := n.waiting[:0]
	for _, c := range n.waiting {
		if len(c.done) == 0 {
			left = append(left, c)
		} else {
			n.effects = append(n.effects, c.outcome())
			n.answered = append(n.answered, c)
		}
	}
	n.waiting = left
}

// outcome returns what the response promises to the client.
func (c *command) outcome() effect {
	c.answer.ID = c.ID
	switch {
	case c.hasSucceeded():
		return effect{Done: &c.answer}
	case c.wasTurnedAway || *isStrict && c.isRefused():
		c.answer.Leader = c.callback.Resp.GetHeader().GetError().GetNotLeader().GetLeader().GetId()
		return effect{NotApplied: &c.answer}
	default:
		// The course's client retries after any error, so it takes none for a promise.
		return effect{Unknown: &c.answer}
	}
}

// fillInResults completes the successful answers. It runs at the end of a call, since a solution may
// call a callback before it writes its batch.
func (n *node) fillInResults() {
	for _, c := range n.answered {
		if !c.hasSucceeded() {
			continue
		}
		n.checkResponse(c)

		switch c.kind {
		case cmd.CmdType_Get:
			c.answer.Result = decodeValue(c.callback.Resp.Responses[0].Get.Value)
		case cmd.CmdType_Snap:
			c.answer.Result = decodeValue(c.callback.Txn.Peek(dataKey(c.Key)))
			c.callback.Txn.Discard()
		default:
			c.answer.Result = loadSession(n.disk.engines.Kv, c.Client).Result
		}
	}
}
