// Package table stands in for badger's package of this name. It writes the file of a snapshot as JSON.
package table

import (
	"encoding/json"
	"os"

	"github.com/pingcap-incubator/tinykv/_raftcheck/badger"
	"github.com/pingcap-incubator/tinykv/_raftcheck/badger/y"
)

// Builder collects the entries of one file.
type Builder struct {
	file    *os.File
	entries []badger.Entry
}

func NewExternalTableBuilder(file *os.File, limiter, options interface{}) *Builder {
	return &Builder{file: file}
}

func (b *Builder) Add(key []byte, value y.ValueStruct) error {
	b.entries = append(b.entries, badger.Entry{Key: key, Value: value.Value})
	return nil
}

func (b *Builder) Finish() error { return json.NewEncoder(b.file).Encode(b.entries) }

func (b *Builder) Close() { b.file.Close() }
