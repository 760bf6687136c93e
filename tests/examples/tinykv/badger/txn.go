package badger

import (
	"bytes"
	"errors"
)

var (
	ErrKeyNotFound  = errors.New("no such key")
	ErrEmptyKey     = errors.New("the key is empty")
	ErrDiscardedTxn = errors.New("the transaction was discarded")
	ErrReadOnlyTxn  = errors.New("the transaction may only read")
)

// Txn reads the engine as it was at the transaction's start. Get also sees its own writes.
type Txn struct {
	db *DB
	// It is nil once the transaction is discarded.
	version  *version
	mayWrite bool
	changes  []Entry
}

func (t *Txn) Get(key []byte) (*Item, error) {
	if len(key) == 0 {
		return nil, ErrEmptyKey
	} else if !t.IsOpen() {
		return nil, ErrDiscardedTxn
	}

	value := t.Peek(key)
	if len(value) == 0 {
		return nil, ErrKeyNotFound
	}
	return &Item{Entry{Key: key, Value: value}}, nil
}

func (t *Txn) Set(key, value []byte) error {
	if !t.mayWrite {
		return ErrReadOnlyTxn
	} else if !t.IsOpen() {
		return ErrDiscardedTxn
	} else if len(key) == 0 {
		return ErrEmptyKey
	}

	t.changes = append(t.changes, Entry{Key: append([]byte(nil), key...), Value: append([]byte(nil), value...)})
	return nil
}

func (t *Txn) SetEntry(e *Entry) error { return t.Set(e.Key, e.Value) }

func (t *Txn) Delete(key []byte) error { return t.Set(key, nil) }

func (t *Txn) Commit() error {
	if !t.IsOpen() {
		return ErrDiscardedTxn
	}

	t.Discard()
	if len(t.changes) > 0 {
		t.db.onCommit(t.changes)
	}
	return nil
}

func (t *Txn) Discard() {
	if t.IsOpen() {
		t.version.readers--
		t.version = nil
	}
}

// IsOpen returns whether the transaction exists and can still read. Only the adapter calls it.
func (t *Txn) IsOpen() bool {
	return t != nil && t.version != nil
}

// Peek returns the value of a key, or nil. Only the adapter calls it.
func (t *Txn) Peek(key []byte) []byte {
	for i := len(t.changes) - 1; i >= 0; i-- {
		if bytes.Equal(t.changes[i].Key, key) {
			return t.changes[i].Value
		}
	}
	return t.version.value(key)
}
