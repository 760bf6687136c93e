// Takes the place of the transport. The files of a snapshot travel with its message.

package main

import (
	"fmt"
	"io"
	"os"
	"path/filepath"
	"sort"

	msg "github.com/pingcap-incubator/tinykv/kv/raftstore/message"
	"github.com/pingcap-incubator/tinykv/kv/raftstore/snap"
	pb "github.com/pingcap-incubator/tinykv/proto/pkg/eraftpb"
	rspb "github.com/pingcap-incubator/tinykv/proto/pkg/raft_serverpb"
)

// TinyKV keeps snapshots in real files. raftcheck gives its programs a temporary folder, and removes it.
var snapshotFolder = filepath.Join(os.TempDir(), fmt.Sprint("snapshots-", os.Getpid()))

// newSnapManager returns a manager without the files of the process's previous node.
func newSnapManager() *snap.SnapManager {
	must(os.RemoveAll(snapshotFolder))
	return snap.NewSnapManager(snapshotFolder)
}

// Send implements raftstore.Transport.
func (n *node) Send(envelope *rspb.RaftMessage) error {
	m := message{Type: envelope.Message.MsgType.String(), Message: *envelope.Message}
	n.noteIfUnsaved(envelope.Message)
	n.stalls.noteSent(envelope.Message, n.peer.Raft)

	if m.MsgType == pb.MessageType_MsgSnapshot {
		files, err := n.snapshots.GetSnapshotForSending(snap.SnapKeyFromRegionSnap(regionID, m.Snapshot))
		if err != nil {
			return err
		}
		if m.SnapshotFiles, err = io.ReadAll(files); err != nil {
			return err
		}
	}

	n.do(effect{Send: &send{To: envelope.ToPeer.StoreId, Message: encode(m)}})
	return nil
}

// receive passes a message to onRaftMsg.
func (n *node) receive(from uint64, m message) {
	if m.MsgType == pb.MessageType_MsgSnapshot {
		// TinyKV's transport drops such a message too.
		if err := n.saveSnapshotFiles(m); err != nil {
			fmt.Fprintf(os.Stderr, "dropping a snapshot from node %d: %v\n", from, err)
			return
		}
	}

	n.pass(msg.MsgTypeRaftMessage, &rspb.RaftMessage{
		RegionId:    regionID,
		RegionEpoch: epoch(),
		FromPeer:    member(from),
		ToPeer:      member(n.id),
		Message:     &m.Message,
	})
}

func (n *node) saveSnapshotFiles(m message) error {
	files, err := n.snapshots.GetSnapshotForReceiving(snap.SnapKeyFromRegionSnap(regionID, m.Snapshot), m.Snapshot.Data)
	if err != nil || files.Exists() {
		return err
	}
	if _, err := files.Write(m.SnapshotFiles); err != nil {
		return err
	}
	return files.Save()
}

// sortSends sorts each unbroken row of messages by receiver. A Raft usually broadcasts in the order of
// the map Prs, which differs from run to run.
func sortSends(effects []effect) []effect {
	for start := 0; start < len(effects); {
		end := start
		for end < len(effects) && effects[end].Send != nil {
			end++
		}

		row := effects[start:end]
		sort.SliceStable(row, func(i, j int) bool { return row[i].Send.To < row[j].Send.To })
		start = end + 1
	}
	return effects
}
