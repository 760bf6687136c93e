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

// spell returns the key that stands for a write.
func spell(r request) []byte {
	return append([]byte(requestPrefix), encode(r)...)
}

// execute returns the changes to make in place of one that the solution writes to the kv engine.
func execute(kv *badger.DB, change badger.Entry) []badger.Entry {
	prefix := dataKey(requestPrefix)
	if !bytes.HasPrefix(change.Key, prefix) {
		return []badger.Entry{change}
	}

	var r request
	must(json.Unmarshal(change.Key[len(prefix):], &r))
	if r.Number <= loadSession(kv, r.Client).Number {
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
