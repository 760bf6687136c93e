// Package badger stands in for the part of badger that TinyKV's raftstore uses.
//
// An engine is a sorted list in memory. It hands each commit to the adapter, which decides what reaches
// the simulated disk. Transactions never conflict, and have no limit on their size.
package badger

import (
	"bytes"
	"encoding/json"
	"errors"
	"os"
	"sort"
)

// Options only lets engine_util.CreateDB compile.
type Options struct {
	Dir, ValueDir       string
	ValueThreshold      int
	SyncWrites          bool
	TableBuilderOptions struct{}
}

var DefaultOptions Options

// Entry is a key with its value. In a commit, an empty value deletes the key.
type Entry struct {
	Key, Value []byte
}

// DB is one engine.
type DB struct {
	latest   *version
	onCommit func([]Entry)
}

// version is the contents of an engine at one time. It only changes while no transaction reads it.
type version struct {
	sorted  []*Entry
	readers int
}

// ---- What TinyKV calls ----

func Open(Options) (*DB, error) {
	return nil, errors.New("raftcheck has opened both engines, and can't open a third")
}

func (db *DB) Close() error { return nil }

func (db *DB) Size() (lsm, vlog int64) { return 0, 0 }

func (db *DB) NewTransaction(mayWrite bool) *Txn {
	db.latest.readers++
	return &Txn{db: db, version: db.latest, mayWrite: mayWrite}
}

func (db *DB) View(read func(*Txn) error) error {
	txn := db.NewTransaction(false)
	defer txn.Discard()
	return read(txn)
}

func (db *DB) Update(write func(*Txn) error) error {
	txn := db.NewTransaction(true)
	defer txn.Discard()
	if err := write(txn); err != nil {
		return err
	}
	return txn.Commit()
}

// IngestExternalFiles commits the files that package table has written.
func (db *DB) IngestExternalFiles(files []*os.File) (int, error) {
	for count, file := range files {
		var entries []Entry
		if err := json.NewDecoder(file).Decode(&entries); err != nil {
			return count, err
		}
		db.onCommit(entries)
	}
	return len(files), nil
}

// ---- What the adapter calls ----

// New returns an empty engine. A commit only calls onCommit, which must Store what it accepts.
func New(onCommit func([]Entry)) *DB {
	return &DB{latest: &version{}, onCommit: onCommit}
}

// Latest returns the value of a key, or nil.
func (db *DB) Latest(key []byte) []byte {
	return db.latest.value(key)
}

// All returns the entries in the order of their keys.
func (db *DB) All() []*Entry {
	return db.latest.sorted
}

// Store makes one change.
func (db *DB) Store(change Entry) {
	if db.latest.readers > 0 {
		db.latest = &version{sorted: append([]*Entry(nil), db.latest.sorted...)}
	}

	v := db.latest
	at, exists := v.find(change.Key)
	switch isDelete := len(change.Value) == 0; {
	case exists && isDelete:
		v.sorted = append(v.sorted[:at], v.sorted[at+1:]...)
	case exists:
		v.sorted[at] = &change
	case !isDelete:
		v.sorted = append(v.sorted, nil)
		copy(v.sorted[at+1:], v.sorted[at:])
		v.sorted[at] = &change
	}
}

// find returns the position of the first key that isn't less than this one, and whether it is equal.
func (v *version) find(key []byte) (int, bool) {
	at := sort.Search(len(v.sorted), func(i int) bool { return bytes.Compare(v.sorted[i].Key, key) >= 0 })
	return at, at < len(v.sorted) && bytes.Equal(v.sorted[at].Key, key)
}

func (v *version) value(key []byte) []byte {
	if at, exists := v.find(key); exists {
		return v.sorted[at].Value
	}
	return nil
}
