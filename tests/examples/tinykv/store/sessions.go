// Adds appends and sessions (§8), which the suite needs and TinyKV lacks.
//
// Each write is a Put or Delete of a key that spells out the whole request. When the solution writes
// that key to the kv engine, execute stores the request's effect and its client's session instead.
// Both are ordinary keys, so reads find them and snapshots carry them.

package main

import (
	"bytes"
	"encoding/json"
	"fmt"

	"github.com/pingcap-incubator/tinykv/_raftcheck/badger"
	"github.com/pingcap-incubator/tinykv/kv/util/engine_util"
)

const cf = engine_util.CfDefault

// The writes take turns among TinyKV's column families, although their effects all go to cf.
var families = []string{cf, "lock", "write"}

// The suite's own keys begin with neither of the first two.
const (
	requestPrefix = "!"
	sessionPrefix = "#"
	// It keeps a value from being empty, so a key still exists after a delete.
	valuePrefix = "="
)

// session is the number and the result of a client's last write.
type session struct {
	Number uint64
	Result string
}

// write is what a key spells out.
type write struct {
	request
	// The leader's next index when it got the request, so that every node knows the entry of a key.
	Index uint64 `json:"index"`
}

func (w write) key() []byte {
	return append([]byte(requestPrefix), encode(w)...)
}

func (w write) family() string {
	return families[w.ID%uint64(len(families))]
}

// sentValue returns the value of the Put, which no other has, or nil for a Delete.
func (w write) sentValue() []byte {
	if w.Op == "delete" {
		return nil
	}
	return []byte(fmt.Sprint("Value of request ", w.ID))
}

func (w write) isExecuted(kv *badger.DB) bool {
	return w.Number <= loadSession(kv, w.Client).Number
}

// parseWrite returns the write that a key of the engine stands for, if any.
func parseWrite(key []byte) (w write, isWrite bool) {
	for _, family := range families {
		prefix := engine_util.KeyWithCF(family, []byte(requestPrefix))
		if bytes.HasPrefix(key, prefix) && json.Unmarshal(key[len(prefix):], &w) == nil {
			return w, true
		}
	}
	return w, false
}

// execute returns the changes to make in place of one that the solution writes to the kv engine.
func execute(kv *badger.DB, change badger.Entry) []badger.Entry {
	r, isWrite := parseWrite(change.Key)
	if !isWrite {
		return []badger.Entry{change}
	} else if r.isExecuted(kv) {
		return nil
	}

	value, latest := r.Value, session{Number: r.Number}
	if r.Op == "append" {
		value = decodeValue(kv.Latest(dataKey(r.Key))) + r.Value
		latest.Result = value
	}
	return []badger.Entry{
		{Key: dataKey(r.Key), Value: []byte(valuePrefix + value)},
		{Key: sessionKey(r.Client), Value: encode(latest)},
	}
}

func loadSession(kv *badger.DB, client uint64) session {
	var found session
	if data := kv.Latest(sessionKey(client)); data != nil {
		must(json.Unmarshal(data, &found))
	}
	return found
}

func decodeValue(stored []byte) string {
	return string(bytes.TrimPrefix(stored, []byte(valuePrefix)))
}

func dataKey(key string) []byte {
	return engine_util.KeyWithCF(cf, []byte(key))
}

func sessionKey(client uint64) []byte {
	return dataKey(fmt.Sprint(sessionPrefix, client))
}
