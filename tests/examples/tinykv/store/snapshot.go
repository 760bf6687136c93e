// Gives all followers of one broadcast the same answer from PeerStorage.Snapshot.
//
// A snapshot that is ready only goes to the first caller, and the next one has to wait again. So the
// order of the map Prs would decide which follower gets it, and a seed wouldn't repeat its run.

package main

import (
	"github.com/pingcap-incubator/tinykv/kv/raftstore"
	pb "github.com/pingcap-incubator/tinykv/proto/pkg/eraftpb"
	"github.com/pingcap-incubator/tinykv/raft"
)

// A Raft that asks this often during one message is waiting for the snapshot in a loop.
const asksMax = 16

// steadyStorage is the raft.Storage that the solution's Raft sees.
type steadyStorage struct {
	raft.Storage
	workers *workers

	// How often the Raft has asked during the current message, and the answer.
	asks     int
	snapshot pb.Snapshot
	err      error
}

// steadySnapshots puts a steadyStorage between a peer's Raft and its PeerStorage.
func steadySnapshots(peer *raftstore.RaftcheckPeer, w *workers) *steadyStorage {
	s := &steadyStorage{Storage: peer.Storage, workers: w}
	replaceStorage(peer.Raft, s)
	replaceStorage(peer.Raft.RaftLog, s)
	return s
}

func (s *steadyStorage) Snapshot() (pb.Snapshot, error) {
	if s.asks >= asksMax && s.err != nil {
		s.workers.finishRegionTasks()
		s.forget()
	}

	if s.asks == 0 {
		s.snapshot, s.err = s.Storage.Snapshot()
	}
	s.asks++
	return s.snapshot, s.err
}

// forget lets the next question reach PeerStorage.
func (s *steadyStorage) forget() {
	s.asks = 0
}
