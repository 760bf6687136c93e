// Connects a Raft to raftcheck: implement Node, and pass the function that creates it to Serve.
//
// Copy this file next to your own. It needs Go 1.19 or later, and nothing else. figure_2.go is a
// whole Raft that uses it, and docs/testing/raftcheck.md is the manual.

package main

import (
	"bufio"
	"encoding/json"
	"fmt"
	"io"
	"log"
	"math/rand"
	"os"
	"runtime"
	"strings"
	"syscall"
	"unsafe"
)

// Node is one server. It is created from Io.Files at each start, keeps nothing in global variables,
// and starts no goroutines.
//
// M is what nodes send to each other. It travels as JSON, so only its exported fields arrive.
// Reports call a message by its string field Type, if it has one.
type Node[M any] interface {
	// Tick advances the node's clock by 10 ms.
	Tick()
	// Receive handles a message, which may be late, out of order or a duplicate.
	Receive(from int, message M)
	// Request takes a client's request, to be answered now or later through Io.
	Request(request Request)
	// Status describes the node, so that Figure 3 can be checked after every call. It may always
	// return nil.
	Status() *Status
	// IdleTicks returns how many of the next ticks will only count down. This makes the tests
	// faster, and 0 is always correct.
	IdleTicks() int
}

// Options is what a Raft declares about itself. The zero value suits most.
type Options struct {
	// The longest election timeout, or 0 for 20 ticks.
	ElectionTicks int
	// Whether safety depends on clocks, as with leases.
	TrustsClocks bool
	// A node without a disk is never restarted.
	HasNoDisk bool
	// Whether the node obeys Io.LogLimit.
	Snapshots bool
}

// Request is one attempt of a client. A retry has a new ID, but the same Client and Number.
type Request struct {
	ID     int    `json:"id"`
	Client int    `json:"client"`
	Number int    `json:"number"`
	Op     Op     `json:"op"`
	Key    string `json:"key"`
	Value  string `json:"value,omitempty"`
}

// Op is what a request does to its key.
type Op string

const (
	Get    Op = "get"
	Put    Op = "put"
	Delete Op = "delete"
	Append Op = "append"
)

// Status is a node's state in memory. Log has the term of each entry after the index Snapshot.
type Status struct {
	Term     int   `json:"term"`
	Role     Role  `json:"role"`
	Commit   int   `json:"commit"`
	Log      []int `json:"log"`
	Snapshot int   `json:"snapshot,omitempty"`
}

// Role is the state of a server in Figure 4. PreCandidate is only for a Raft with pre-votes.
type Role string

const (
	Follower     Role = "follower"
	PreCandidate Role = "pre_candidate"
	Candidate    Role = "candidate"
	Leader       Role = "leader"
)

// None stands for no node. Ids count from 1.
const None = 0

// Io is all that a node can do. The power can fail between any two calls of its methods.
type Io[M any] struct {
	ID    int
	Peers []int
	// The only source of randomness that lets a seed repeat its run. The order of a map doesn't repeat.
	Random *rand.Rand
	// In tests of snapshots, how many applied entries the log should keep at most. Otherwise 0.
	LogLimit int
	// What the disk had when the node started.
	Files map[string][]byte

	// Each is encoded at once, since the node may change its message or its bytes afterwards.
	effects []json.RawMessage
}

// Send sends a message at once, without waiting for any sync.
func (io *Io[M]) Send(to int, message M) {
	io.do("send", effect[M]{To: &to, Message: &message})
}

// Write creates or replaces a file, atomically.
func (io *Io[M]) Write(file string, data []byte) {
	io.do("write", effect[M]{File: &file, Data: &data})
}

// Append creates or extends a file, atomically.
func (io *Io[M]) Append(file string, data []byte) {
	io.do("append", effect[M]{File: &file, Data: &data})
}

// Remove removes a file, if it exists.
func (io *Io[M]) Remove(file string) {
	io.do("remove", effect[M]{File: &file})
}

// Sync makes all earlier changes of this one file durable.
func (io *Io[M]) Sync(file string) {
	io.do("sync", effect[M]{File: &file})
}

// Done answers that a request has taken effect, exactly once. An empty result means no value.
func (io *Io[M]) Done(id int, result string) {
	io.do("done", effect[M]{ID: &id, Result: result})
}

// NotApplied answers that this attempt has had no effect, and never will. The leader may be None.
func (io *Io[M]) NotApplied(id, leader int) {
	io.do("not_applied", effect[M]{ID: &id, Leader: leader})
}

// Unknown answers that this attempt may or may not take effect.
func (io *Io[M]) Unknown(id int) {
	io.do("unknown", effect[M]{ID: &id})
}

// A call with this many effects is in an endless loop, and a panic shows where.
const effectsMax = 100_000

func (io *Io[M]) do(name string, fields effect[M]) {
	if len(io.effects) >= effectsMax {
		panic(fmt.Sprintf("one call has more than %d effects", effectsMax))
	}
	io.effects = append(io.effects, Encode(map[string]effect[M]{name: fields}))
}

// Store is the state machine: the keys, and each client's last request (§8). Its zero value is
// empty, and Encode turns it into a snapshot.
type Store struct {
	Data     map[string]string
	Sessions map[int]Session
}

// Session is the number and the result of a client's last request.
type Session struct {
	Number int
	Result string
}

// Execute executes a request, unless it is a retry. It returns the last result of its client.
func (s *Store) Execute(request Request) string {
	if last := s.Sessions[request.Client]; request.Number <= last.Number {
		return last.Result
	}
	if s.Data == nil {
		s.Data, s.Sessions = map[string]string{}, map[int]Session{}
	}

	result := ""
	switch request.Op {
	case Get:
		result = s.Data[request.Key]
	case Put:
		s.Data[request.Key] = request.Value
	case Delete:
		delete(s.Data, request.Key)
	case Append:
		s.Data[request.Key] += request.Value
		result = s.Data[request.Key]
	}

	s.Sessions[request.Client] = Session{Number: request.Number, Result: result}
	return result
}

// Encode returns a value as JSON on one line. It panics if JSON can't express the value.
func Encode[T any](value T) []byte {
	data, err := json.Marshal(value)
	if err != nil {
		panic(err)
	}
	return data
}

// Decode returns the value that Encode was given. It panics if the data isn't a T.
func Decode[T any](data []byte) T {
	var value T
	if err := json.Unmarshal(data, &value); err != nil {
		panic(err)
	}
	return value
}

// Serve answers the calls on standard input until it ends. Print your own output to standard error,
// as log.Println does.
func Serve[M any](options Options, start func(*Io[M]) Node[M]) {
	// Only one call runs at a time. A second thread would only wait for the one in rawStdin.
	runtime.GOMAXPROCS(1)

	input := bufio.NewReader(rawStdin{})
	program := program[M]{start: start}
	for isFirst := true; ; isFirst = false {
		line, err := input.ReadBytes('\n')
		if err == io.EOF {
			return
		} else if err != nil {
			log.Fatal(err)
		}

		if isFirst {
			writeLine(Encode(hello{
				Protocol:      1,
				ElectionTicks: options.ElectionTicks,
				TrustsClocks:  options.TrustsClocks,
				HasDisk:       !options.HasNoDisk,
				Snapshots:     options.Snapshots,
			}))
		} else {
			writeLine(Encode(program.handle(line)))
		}
	}
}

// ---- The protocol, which docs/testing/raftcheck.md defines ----

type hello struct {
	Protocol      int  `json:"protocol"`
	ElectionTicks int  `json:"election_ticks,omitempty"`
	TrustsClocks  bool `json:"trusts_clocks"`
	HasDisk       bool `json:"has_disk"`
	Snapshots     bool `json:"snapshots"`
}

// call has the fields of all calls. In a start, the ID is the node's.
type call[M any] struct {
	Name    string `json:"call"`
	Skipped int    `json:"skipped"`
	Request

	Peers    []int             `json:"peers"`
	Seed     int64             `json:"seed"`
	LogLimit int               `json:"log_limit"`
	Files    map[string][]byte `json:"files"`

	From    int `json:"from"`
	Message M   `json:"message"`
}

type reply struct {
	Effects []json.RawMessage `json:"effects,omitempty"`
	Status  *Status           `json:"status,omitempty"`
	Idle    int               `json:"idle,omitempty"`
	Error   string            `json:"error,omitempty"`
}

// effect has the fields of all effects. A pointer keeps a required field even if it is zero.
type effect[M any] struct {
	To      *int    `json:"to,omitempty"`
	Message *M      `json:"message,omitempty"`
	File    *string `json:"file,omitempty"`
	Data    *[]byte `json:"data,omitempty"`
	ID      *int    `json:"id,omitempty"`
	Result  string  `json:"result,omitempty"`
	Leader  int     `json:"leader,omitempty"`
}

// program runs one node after another.
type program[M any] struct {
	start func(*Io[M]) Node[M]
	node  Node[M]
	io    *Io[M]
}

// handle passes a call to the node, and returns what the node has done or why it has panicked.
func (p *program[M]) handle(line []byte) (result reply) {
	defer func() {
		if cause := recover(); cause != nil {
			result = reply{Error: fmt.Sprintf("panic: %v%s", cause, panickedLines())}
		}
	}()

	call := Decode[call[M]](line)
	for i := 0; i < call.Skipped; i++ {
		p.node.Tick()
	}
	switch call.Name {
	case "start":
		random := rand.New(rand.NewSource(call.Seed))
		p.io = &Io[M]{ID: call.ID, Peers: call.Peers, Random: random, LogLimit: call.LogLimit, Files: call.Files}
		p.node = p.start(p.io)
	case "tick":
		p.node.Tick()
	case "receive":
		p.node.Receive(call.From, call.Message)
	case "request":
		p.node.Request(call.Request)
	}

	result = reply{Effects: p.io.effects, Status: p.node.Status()}
	p.io.effects = nil
	if idle := p.node.IdleTicks(); idle > 0 {
		result.Idle = idle
	}
	return result
}

// panickedLines lists the innermost calls of a panic, without those in this file, runtime and log.
// It must be called while the panic is being recovered.
func panickedLines() string {
	counters := make([]uintptr, 64)
	frames := runtime.CallersFrames(counters[:runtime.Callers(1, counters)])
	own, hasMore := frames.Next()

	text := ""
	for count := 0; hasMore && count < 3; {
		var frame runtime.Frame
		frame, hasMore = frames.Next()
		pkg, _, _ := strings.Cut(frame.Function, ".")
		if frame.File != own.File && pkg != "runtime" && pkg != "log" {
			text += fmt.Sprintf("\n  at %s:%d, in %s", frame.File, frame.Line, frame.Function)
			count++
		}
	}
	return text
}

// rawStdin reads standard input without telling Go's scheduler. With os.Stdin, each wait for a call
// also wakes a thread of the runtime, and the tests take almost twice as long.
type rawStdin struct{}

func (rawStdin) Read(buffer []byte) (int, error) {
	for {
		count, _, errno := syscall.RawSyscall(syscall.SYS_READ, 0, uintptr(unsafe.Pointer(&buffer[0])), uintptr(len(buffer)))
		switch {
		case errno == syscall.EINTR:
			continue
		case errno != 0:
			return 0, errno
		case count == 0:
			return 0, io.EOF
		}
		return int(count), nil
	}
}

func writeLine(line []byte) {
	if _, err := os.Stdout.Write(append(line, '\n')); err != nil {
		log.Fatal(err)
	}
}
