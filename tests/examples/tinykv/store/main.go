// Connects the raftstore of a TinyKV solution to raftcheck, for projects 2B and 2C.
//
// The program is one store with one region. Your peerMsgHandler, PeerStorage and Raft run unchanged,
// and these files replace the threads, the network and the disk around them:
//
//	node.go      turns each call into HandleMsg and HandleRaftReady. Start reading there
//	commands.go  turns requests into commands, and callbacks into answers
//	sessions.go  adds the appends and retries that the suite needs
//	network.go   carries messages and the files of snapshots
//	disk.go      keeps both engines in a simulated file
//	workers.go   decides when the region worker and the log's GC run
//	snapshot.go  makes the answers of PeerStorage.Snapshot repeat
//	checks.go    has the promises that the course's tests don't check
//	apply.go     checks what reaches the kv engine
//	stalls.go    finds the step that a half-written raftstore lacks
//	private.go   sets private fields of the callback and the Raft
//	protocol.go  talks to raftcheck
//
// docs/testing/raftcheck-tinykv.md in raftkv's repository is the manual.
package main

import (
	"flag"
	"os"

	"github.com/pingcap-incubator/tinykv/kv/config"
)

var (
	hasSnapshots = flag.Bool("snapshots", false, "run the tests of project 2C too")
	isStrict     = flag.Bool("strict", false, "ask more than the course: NotLeader and StaleCommand promise that a\n"+
		"command has no effect, and the log's GC overtakes the peer's next write")
)

func main() {
	flag.Parse()
	replies := prepareProcess()
	defer os.RemoveAll(snapshotFolder)

	serve(replies, config.NewTestConfig().RaftElectionTimeoutTicks, *hasSnapshots, new(node).handle)
}
