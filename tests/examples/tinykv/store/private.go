// Sets the private fields outside of package raftstore that the node needs. ../bridge has those inside.

package main

import (
	"reflect"
	"unsafe"

	msg "github.com/pingcap-incubator/tinykv/kv/raftstore/message"
	"github.com/pingcap-incubator/tinykv/raft"
)

// replaceChannel gives a callback a channel that the node can poll. It has room for a few calls of
// Done, since the course's tests survive a second one.
func replaceChannel(callback *msg.Callback) chan struct{} {
	done := make(chan struct{}, 64)
	setPrivate(reflect.ValueOf(callback).Elem().FieldByName("done"), done)
	return done
}

// replaceStorage sets each field of a struct whose type is raft.Storage, whatever its name.
func replaceStorage(pointer interface{}, storage raft.Storage) {
	fields := reflect.ValueOf(pointer).Elem()
	for i := 0; i < fields.NumField(); i++ {
		if fields.Field(i).Type() == reflect.TypeOf(&storage).Elem() {
			setPrivate(fields.Field(i), storage)
		}
	}
}

func setPrivate(field reflect.Value, value interface{}) {
	reflect.NewAt(field.Type(), unsafe.Pointer(field.UnsafeAddr())).Elem().Set(reflect.ValueOf(value))
}
