// Speaks raftcheck's protocol, and turns panics into reports.
//
// Both adapters share this code. In raftkv's repository, it is the end of ../main.go, which must work
// alone, and `raftcheck tinykv` appends it to these imports.

package main

import (
	cryptorand "crypto/rand"
	"encoding/json"
	"fmt"
	"io"
	stdlog "log"
	"math/rand"
	"os"
	"runtime"
	"strings"
	"syscall"
	"unsafe"

	"github.com/pingcap-incubator/tinykv/log"
	pb "github.com/pingcap-incubator/tinykv/proto/pkg/eraftpb"
	"github.com/pingcap-incubator/tinykv/raft"
)
