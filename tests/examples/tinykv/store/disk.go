// Keeps both engines in one simulated file. Each write batch is one atomic change of it, and a sync.
//
// Badger syncs each commit too, so a power loss has the same outcomes with one file as with two.

package main

import (
	"bytes"
	"encoding/binary"

	"github.com/pingcap-incubator/tinykv/_raftcheck/badger"
	"github.com/pingcap-incubator/tinykv/kv/raftstore/meta"
	"github.com/pingcap-incubator/tinykv/kv/util/engine_util"
	pb "github.com/pingcap-incubator/tinykv/proto/pkg/eraftpb"
)

// The file is a sequence of records. Each has a header, a key and a value, which is empty for a delete.
// The header has one byte for the engine, and four each for the lengths of the key and the value.
const (
	file        = "engines"
	headerBytes = 9
	// The file is rewritten after it has grown by this much.
	growthBytesMax = 32 << 10
)

type engineID byte

const (
	kvEngine engineID = iota
	raftEngine
)

type disk struct {
	engines *engine_util.Engines
	// The term of each entry in the raft engine, by index.
	terms       map[uint64]uint64
	growthBytes int
	applied     applied

	do            func(...effect)
	beforeKvWrite func()

	// These describe the current call.
	hasChanged, rewrites, isJoined bool
}

// logRange stands for the entries after the index truncated, up to the index last.
type logRange struct {
	truncated, last uint64
}

// openDisk loads the engines from the file's data. Later changes of the file go to do.
func openDisk(data []byte, do func(...effect)) *disk {
	d := &disk{terms: map[uint64]uint64{}, growthBytes: len(data), do: do, hasChanged: true}
	d.engines = &engine_util.Engines{
		Kv:   badger.New(func(batch []badger.Entry) { d.commit(kvEngine, batch) }),
		Raft: badger.New(func(batch []badger.Entry) { d.commit(raftEngine, batch) }),
	}

	for len(data) > 0 {
		keyEnd := headerBytes + binary.BigEndian.Uint32(data[1:])
		end := keyEnd + binary.BigEndian.Uint32(data[5:])
		d.store(engineID(data[0]), badger.Entry{Key: data[headerBytes:keyEnd], Value: data[keyEnd:end]})
		data = data[end:]
	}
	d.applied.settled = d.savedAppliedIndex()
	return d
}

// commit writes a batch to an engine and to the file. Each WriteToDB of the solution ends here.
func (d *disk) commit(id engineID, batch []badger.Entry) {
	if id == kvEngine && d.beforeKvWrite != nil {
		d.beforeKvWrite()
	}
	if id == kvEngine {
		d.applied.checkBatch(d.engines.Kv, batch)
	}

	var records []byte
	for _, written := range batch {
		for _, change := range execute(d.engines.Kv, written) {
			if !bytes.Equal(d.engine(id).Latest(change.Key), change.Value) {
				d.store(id, change)
				records = appendRecord(records, id, change)
			}
		}
	}
	if records == nil {
		return
	}

	d.hasChanged = true
	d.growthBytes += len(records)
	change := effect{Append: &fileChange{File: file, Data: records}}
	if d.rewrites || d.growthBytes > growthBytesMax {
		change = d.rewrite()
	}
	d.do(change, effect{Sync: &fileChange{File: file}})
}

// rewriteOnCommit makes the remaining commits of this call replace the file. That frees the space of
// deleted entries, and the test snapshot_power_loss cuts the power after such changes.
func (d *disk) rewriteOnCommit() {
	d.rewrites = true
}

// joinWrites makes all commits of this call durable together.
func (d *disk) joinWrites() {
	d.isJoined = true
}

// finishCall returns the effects of a call, with its commits joined if that was asked for.
func (d *disk) finishCall(effects []effect) []effect {
	isJoined := d.isJoined
	d.hasChanged, d.rewrites, d.isJoined = false, false, false
	if !isJoined {
		return effects
	}

	var kept []effect
	isFirst := true
	for _, e := range effects {
		if e.Write == nil && e.Append == nil {
			kept = append(kept, e)
		} else if isFirst {
			kept = append(kept, d.rewrite())
			isFirst = false
		}
	}
	return kept
}

// savedRange returns the entries that PeerStorage would believe it has after a restart.
func (d *disk) savedRange() logRange {
	saved := logRange{truncated: meta.RaftInitLogIndex, last: meta.RaftInitLogIndex}
	if state, err := meta.GetApplyState(d.engines.Kv, regionID); err == nil && state.TruncatedState != nil {
		saved.truncated = state.TruncatedState.Index
	}
	if state, err := meta.GetRaftLocalState(d.engines.Raft, regionID); err == nil {
		saved.last = state.LastIndex
	}
	return saved
}

// savedAppliedIndex returns the index after which a restart would go on applying.
func (d *disk) savedAppliedIndex() uint64 {
	if state, err := meta.GetApplyState(d.engines.Kv, regionID); err == nil {
		return state.AppliedIndex
	}
	return meta.RaftInitLogIndex
}

// savedHardState returns the term and the vote that a restart would find.
func (d *disk) savedHardState() pb.HardState {
	if state, err := meta.GetRaftLocalState(d.engines.Raft, regionID); err == nil && state.HardState != nil {
		return *state.HardState
	}
	return pb.HardState{}
}

// store makes one change in memory.
func (d *disk) store(id engineID, change badger.Entry) {
	d.engine(id).Store(change)
	if id != raftEngine {
		return
	}

	index, err := meta.RaftLogIndex(change.Key)
	if err != nil {
		return
	}
	var entry pb.Entry
	if len(change.Value) > 0 && entry.Unmarshal(change.Value) == nil {
		d.terms[index] = entry.Term
	} else {
		delete(d.terms, index)
	}
}

// rewrite returns the effect that replaces the file with the contents of both engines.
func (d *disk) rewrite() effect {
	var records []byte
	for _, id := range []engineID{kvEngine, raftEngine} {
		for _, entry := range d.engine(id).All() {
			records = appendRecord(records, id, *entry)
		}
	}

	d.growthBytes = 0
	return effect{Write: &fileChange{File: file, Data: records}}
}

func (d *disk) engine(id engineID) *badger.DB {
	if id == kvEngine {
		return d.engines.Kv
	}
	return d.engines.Raft
}

func appendRecord(records []byte, id engineID, change badger.Entry) []byte {
	header := [headerBytes]byte{byte(id)}
	binary.BigEndian.PutUint32(header[1:], uint32(len(change.Key)))
	binary.BigEndian.PutUint32(header[5:], uint32(len(change.Value)))

	records = append(records, header[:]...)
	records = append(records, change.Key...)
	return append(records, change.Value...)
}
