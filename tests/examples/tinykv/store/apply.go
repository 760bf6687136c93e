// Checks what reaches the kv engine. The clients can't see these mistakes, since sessions.go replaces
// each value, and drops each write that it has executed before.

package main

import (
	"bytes"
	"reflect"

	"github.com/pingcap-incubator/tinykv/_raftcheck/badger"
	"github.com/pingcap-incubator/tinykv/kv/util/engine_util"
)

const (
	writeIsStored       promise = "A write stores what its command says"
	entryIsAppliedOnce  promise = "An entry is applied only once"
	appliedIndexIsSaved promise = "The applied index is saved with the data"
)

// applied describes the writes since the start, or since the latest snapshot.
type applied struct {
	// The AppliedIndex that was saved before this call, or the index of its snapshot.
	settled uint64
	// The highest index of a write, or that of the snapshot.
	latest uint64
	// The last batch that had any writes.
	batch []write
}

// checkBatch judges a batch before the kv engine takes it.
func (a *applied) checkBatch(kv *badger.DB, batch []badger.Entry) {
	var writes []write
	for _, change := range batch {
		if w, isWrite := parseWrite(change.Key); isWrite {
			checkChange(w, change)
			writes = append(writes, w)
		}
	}
	// The same batch twice in a row changes nothing.
	if writes == nil || reflect.DeepEqual(writes, a.batch) {
		return
	}

	a.batch = writes
	for _, w := range writes {
		if w.Index <= a.settled && w.isExecuted(kv) {
			failAsOlder(w, a.settled)
		} else if w.Index > a.latest {
			a.latest = w.Index
		}
	}

	// Within one Ready, a batch may grow and be written again. That is harmless if it ends with the latest write.
	if last := writes[len(writes)-1]; last.Index < a.latest {
		failAsOlder(last, a.latest)
	}
}

func failAsOlder(w write, applied uint64) {
	entryIsAppliedOnce.failAt(w.Index, "It writes entry %d to the kv engine, although it has already applied the log up to %d.\n"+
		"Look at HandleRaftReady, which must apply in order, use a new WriteBatch and call Advance. CommittedEntries\n"+
		"must begin after the last applied entry: after Config.Applied at a restart, and after a snapshot's index.", w.Index, applied)
}

func checkChange(w write, change badger.Entry) {
	const advice = "Look at what proposeRaftCommand puts into an entry, and at how HandleRaftReady applies that."
	switch stored := change.Value; {
	case !bytes.HasPrefix(change.Key, engine_util.KeyWithCF(w.family(), nil)):
		writeIsStored.failAt(w.Index, "The write at index %d has the Cf %q, but goes to another column family.\n"+advice, w.Index, w.family())
	case bytes.Equal(stored, w.sentValue()):
	case w.Op == "delete":
		writeIsStored.failAt(w.Index, "The Delete at index %d stores %.40q instead of deleting its key.\n"+advice, w.Index, stored)
	default:
		writeIsStored.failAt(w.Index, "The Put at index %d has the value %q, but stores %.40q.\n"+advice, w.Index, w.sentValue(), stored)
	}
}

// checkSaved runs at the end of a call, so the index may have a batch of its own. It needn't cover
// reads and empty entries.
func (a *applied) checkSaved(saved uint64) {
	if saved < a.latest {
		appliedIndexIsSaved.failAt(a.latest, "The kv engine has the data up to entry %d, but its AppliedIndex is %d, so a restart would apply entries again.\n"+
			"Look at HandleRaftReady, which must update the RaftApplyState, and then put it into the batch with the data.\n"+
			"In 2C, ApplySnapshot must do so too.", a.latest, saved)
	}
	a.settled = saved
}
