// Connects the raft package of a TinyKV solution to raftcheck.
//
// This tests your Raft, and not your raftstore. Nothing under kv/ runs: this file takes its place,
// with its own storage, state machine and answers. It needs project 2A, and with -snapshots also
// the part of 2C that is in raft/.
//
// `raftcheck tinykv 2a` puts it into your TinyKV repository. It also works alone: copy it into a new
// folder raftcheck/ there, and run these in the root:
//
//	go build -o bin/raftnode ./raftcheck
//	raftcheck -- bin/raftnode
//	raftcheck -- bin/raftnode -snapshots
//
// Your Raft then gets the real math/rand, so its runs only repeat if it draws from rand.Intn and
// never calls rand.Seed.
//
// docs/testing/raftcheck-tinykv.md in raftkv's repository is the manual. TinyKV's go.mod asks for Go 1.13, so
// this file uses nothing newer.
package main

import (
	"bytes"
	cryptorand "crypto/rand"
	"encoding/json"
	"flag"
	"fmt"
	"io"
	stdlog "log"
	"math/rand"
	"os"
	"reflect"
	"runtime"
	"sort"
	"strings"
	"syscall"
	"unsafe"

	"github.com/pingcap-incubator/tinykv/log"
	pb "github.com/pingcap-incubator/tinykv/proto/pkg/eraftpb"
	"github.com/pingcap-incubator/tinykv/raft"
)

// These are the values that TinyKV's raftstore uses.
const (
	electionTicks  = 10
	heartbeatTicks = 2
	// The index and the term at which the log of a new region begins.
	initialIndex = 5
	initialTerm  = 5
	// A compaction leaves at least this many applied entries in the log.
	keptEntries = 2
)

// needsPeers is whether the Raft only takes its members from Config.peers.
var needsPeers bool

var hasSnapshots = flag.Bool("snapshots", false, "compact the log, and run the tests of project 2C too")

func main() {
	flag.Parse()
	replies := prepareProcess()
	needsPeers = !readsConfState()
	serve(replies, electionTicks, *hasSnapshots, new(node).handle)
}

// ---- What the raftstore would do ----

// node is one server. It calls its RawNode as a peer of the raftstore does.
type node struct {
	raw      *raft.RawNode
	storage  *storage
	logLimit uint64
	waiting  []proposal
	effects  []effect
}

// proposal is a request that waits for the entry at an index.
type proposal struct {
	index uint64
	id    uint64
}

// handle passes a call to the Raft, and returns what the node has done.
func (n *node) handle(c call) reply {
	n.effects = nil
	switch c.Name {
	case "start":
		n.start(c)
	case "tick":
		n.raw.Tick()
	case "receive":
		// A Raft may refuse any message.
		if err := n.raw.Step(c.Message.Message); err != nil {
			fmt.Fprintf(os.Stderr, "Step refuses a %s: %v\n", c.Message.Type, err)
		}
	case "request":
		n.propose(c.request)
	}

	// The raftstore doesn't loop here either, so HasReady needn't ever become false.
	if n.raw.HasReady() {
		n.handleReady(n.raw.Ready())
	}
	return reply{Effects: n.effects, Status: n.status()}
}

// start replaces the node with a new one, since raftcheck reuses its processes.
func (n *node) start(c call) {
	members := append([]uint64{c.ID}, c.Peers...)
	sort.Slice(members, func(i, j int) bool { return members[i] < members[j] })
	*n = node{storage: loadStorage(members, c.Files[file]), logLimit: c.LogLimit}

	config := newConfig(c.ID, n.storage)
	if needsPeers {
		setPeers(config, members)
	}

	raw, err := raft.NewRawNode(config)
	if err != nil {
		fail("NewRawNode returns an error: %v", err)
	} else if raw == nil {
		fail("NewRawNode returns nil. Finish project 2A first, including raft/rawnode.go")
	}
	n.raw = raw

	// The raftstore doesn't let a lone node wait for its timeout.
	if len(members) == 1 {
		if err := raw.Campaign(); err != nil {
			fail("Campaign returns an error: %v", err)
		}
	}
}

func newConfig(id uint64, s *storage) *raft.Config {
	return &raft.Config{
		ID:            id,
		ElectionTick:  electionTicks,
		HeartbeatTick: heartbeatTicks,
		Storage:       s,
		Applied:       s.Machine.Applied.Index,
	}
}

// readsConfState returns whether the Raft takes its members from Storage.InitialState, as the
// raftstore needs. The tests of 2A don't ask for that, since they set Config.peers.
func readsConfState() bool {
	// A Raft that panics without members has given its answer.
	defer func() { _ = recover() }()

	raw, err := raft.NewRawNode(newConfig(1, loadStorage([]uint64{1, 2, 3}, nil)))
	// A change without a node only lists the members.
	return err == nil && len(raw.ApplyConfChange(pb.ConfChange{NodeId: raft.None}).Nodes) > 1
}

// setPeers sets the private field Config.peers.
func setPeers(config *raft.Config, members []uint64) {
	if field := reflect.ValueOf(config).Elem().FieldByName("peers"); field.IsValid() {
		*(*[]uint64)(unsafe.Pointer(field.UnsafeAddr())) = members
	}
}

// propose puts a request into the log. That includes reads, since a leader may have been deposed (§8).
func (n *node) propose(r request) {
	if n.raw.Raft.State != raft.StateLeader {
		n.do(effect{NotApplied: &answer{ID: r.ID, Leader: n.raw.Raft.Lead}})
		return
	}

	index := n.raw.Raft.RaftLog.LastIndex() + 1
	if err := n.raw.Propose(encode(r)); err != nil {
		n.do(effect{Unknown: &answer{ID: r.ID}})
		return
	}
	n.waiting = append(n.waiting, proposal{index: index, id: r.ID})
}

// handleReady saves, sends, applies and advances, in this order.
func (n *node) handleReady(ready raft.Ready) {
	n.save(ready)
	n.send(ready.Messages)
	n.apply(ready.CommittedEntries)
	n.compact()
	n.raw.Advance(ready)
}

// save makes a Ready durable. It changes the file once, so a power failure keeps all of it or nothing.
func (n *node) save(ready raft.Ready) {
	change := record{Entries: ready.Entries}
	if !raft.IsEmptyHardState(ready.HardState) {
		change.HardState = &ready.HardState
	}

	if !raft.IsEmptySnap(&ready.Snapshot) {
		n.storage.install(ready.Snapshot)
		n.storage.update(change)
		n.rewriteFile()

		// The snapshot doesn't say whether these requests have taken effect.
		for _, p := range n.takeWaiting(ready.Snapshot.Metadata.Index) {
			n.do(effect{Unknown: &answer{ID: p.id}})
		}
	} else if change.HardState != nil || len(change.Entries) > 0 {
		n.storage.update(change)
		n.appendToFile(change)
	}
}

func (n *node) send(messages []pb.Message) {
	// A Raft usually broadcasts in the order of the map Prs, which differs from run to run.
	sorted := append([]pb.Message(nil), messages...)
	sort.SliceStable(sorted, func(i, j int) bool { return sorted[i].To < sorted[j].To })

	for _, m := range sorted {
		// Ids count from 1. The raftstore drops a message to an unknown node too.
		if 1 <= m.To && m.To <= uint64(len(n.storage.members)) {
			n.do(effect{Send: &send{To: m.To, Message: encode(message{Type: m.MsgType.String(), Message: m})}})
		}
	}
}

// apply executes committed entries, and answers the requests that wait for them.
func (n *node) apply(entries []pb.Entry) {
	var applied []pb.Entry
	for _, entry := range entries {
		// No test of 2A asks a Raft to obey Config.Applied, so it may repeat entries after a restart.
		last := n.storage.Machine.Applied.Index
		if entry.Index <= last {
			continue
		} else if entry.Index > last+1 {
			rawNodeRules.failAt(entry.Index, "Ready.CommittedEntries has entry %d, but the last applied entry is %d", entry.Index, last)
		} else if stored := n.storage.last(); entry.Index > stored {
			rawNodeRules.failAt(entry.Index, "Ready.CommittedEntries has entry %d, but the stored log ends at %d.\n%s", entry.Index, stored, unsavedHint)
		}

		id, result := n.storage.Machine.apply(entry)
		applied = append(applied, entry)

		// Another leader may have put its own entry at the index of a proposal.
		for _, p := range n.takeWaiting(entry.Index) {
			if id != nil && *id == p.id {
				n.do(effect{Done: &answer{ID: p.id, Result: result}})
			} else {
				n.do(effect{NotApplied: &answer{ID: p.id}})
			}
		}
	}

	// If the power fails before this, the Raft commits the same entries again.
	if len(applied) > 0 {
		n.appendToFile(record{Applied: applied})
	}
}

// takeWaiting removes and returns the proposals up to an index.
func (n *node) takeWaiting(index uint64) []proposal {
	var taken, left []proposal
	for _, p := range n.waiting {
		if p.index <= index {
			taken = append(taken, p)
		} else {
			left = append(left, p)
		}
	}
	n.waiting = left
	return taken
}

// compact discards applied entries, if the log has too many. As in the raftstore, the Raft isn't
// told, and only sees that Storage.FirstIndex has grown.
func (n *node) compact() {
	applied := n.storage.Machine.Applied.Index
	count := applied - n.storage.Compacted.Index
	if n.logLimit != 0 && count > n.logLimit && count > keptEntries {
		n.storage.compact(applied - keptEntries)
		n.rewriteFile()
	}
}

func (n *node) appendToFile(change record) {
	n.do(effect{Append: &fileChange{File: file, Data: encode(change)}})
	n.do(effect{Sync: &fileChange{File: file}})
}

func (n *node) rewriteFile() {
	n.do(effect{Write: &fileChange{File: file, Data: encode(record{State: &n.storage.state})}})
	n.do(effect{Sync: &fileChange{File: file}})
}

// status describes the node. Its log and commit index are those that the Raft has put into a Ready.
func (n *node) status() *status {
	s := n.storage
	result := &status{Term: n.raw.Raft.Term, Role: role(n.raw.Raft), Commit: s.HardState.Commit, Snapshot: s.Compacted.Index}
	result.Applied, result.OnDisk = s.Machine.Applied.Index, true
	if result.Commit < result.Applied {
		result.Commit = result.Applied
	}
	for _, entry := range s.Log {
		result.Log = append(result.Log, entry.Term)
	}
	return result
}

func (n *node) do(e effect) {
	n.effects = append(n.effects, e)
}

// ---- The storage ----

// file is the name of a node's only file, which is a sequence of records.
const file = "raft"

// record is one atomic change: a whole state, the durable part of a Ready, or entries that were applied.
type record struct {
	State     *state        `json:",omitempty"`
	HardState *pb.HardState `json:",omitempty"`
	Entries   []pb.Entry    `json:",omitempty"`
	Applied   []pb.Entry    `json:",omitempty"`
}

// state is what survives a restart. Log has the entries after Compacted.
type state struct {
	HardState pb.HardState
	Compacted position
	Log       []pb.Entry
	Machine   machine
}

type position struct {
	Index uint64
	Term  uint64
}

// storage implements raft.Storage. Like PeerStorage, it shares no memory with the Raft.
type storage struct {
	state
	members []uint64
}

// loadStorage replays a file, which is empty at the first start.
func loadStorage(members []uint64, data []byte) *storage {
	s := &storage{members: members}
	s.Machine = machine{Data: map[string]string{}, Sessions: map[uint64]session{}}

	// A solution of 2A has only seen logs that begin at index 1. One of 2C knows the raftstore's.
	if *hasSnapshots {
		s.HardState = pb.HardState{Term: initialTerm, Commit: initialIndex}
		s.Compacted = position{Index: initialIndex, Term: initialTerm}
		s.Machine.Applied = s.Compacted
	}

	for records := json.NewDecoder(bytes.NewReader(data)); records.More(); {
		var change record
		must(records.Decode(&change))
		s.update(change)
	}
	return s
}

func (s *storage) InitialState() (pb.HardState, pb.ConfState, error) {
	// A Raft may refuse to get its members in both ways.
	if needsPeers {
		return s.HardState, pb.ConfState{}, nil
	}
	return s.HardState, s.confState(), nil
}

func (s *storage) FirstIndex() (uint64, error) {
	return s.Compacted.Index + 1, nil
}

func (s *storage) LastIndex() (uint64, error) {
	return s.last(), nil
}

func (s *storage) Entries(low, high uint64) ([]pb.Entry, error) {
	first := s.Compacted.Index + 1
	if low < first {
		return nil, raft.ErrCompacted
	} else if low > high || high > s.last()+1 {
		return nil, raft.ErrUnavailable
	}
	return copyEntries(s.Log[low-first : high-first]), nil
}

func (s *storage) Term(index uint64) (uint64, error) {
	switch {
	case index < s.Compacted.Index:
		return 0, raft.ErrCompacted
	case index == s.Compacted.Index:
		return s.Compacted.Term, nil
	case index > s.last():
		return 0, raft.ErrUnavailable
	}
	return s.Log[index-s.Compacted.Index-1].Term, nil
}

// Snapshot returns the state machine at its applied index. Unlike PeerStorage, it never asks the
// Raft to try again later: which follower had to wait would depend on the order of a map.
func (s *storage) Snapshot() (pb.Snapshot, error) {
	applied, members := s.Machine.Applied, s.confState()
	metadata := &pb.SnapshotMetadata{ConfState: &members, Index: applied.Index, Term: applied.Term}
	return pb.Snapshot{Data: encode(s.Machine), Metadata: metadata}, nil
}

func (s *storage) update(change record) {
	if change.State != nil {
		s.state = *change.State
	}
	if change.HardState != nil {
		s.HardState = *change.HardState
	}

	// An entry replaces the log from its index on. Compacted entries are ignored.
	for _, entry := range copyEntries(change.Entries) {
		if entry.Index > s.last()+1 {
			rawNodeRules.failAt(entry.Index, "Ready.Entries has entry %d, but the stored log ends at %d.\n%s", entry.Index, s.last(), unsavedHint)
		} else if entry.Index > s.Compacted.Index {
			s.Log = append(s.Log[:entry.Index-s.Compacted.Index-1], entry)
		}
	}

	for _, entry := range change.Applied {
		s.Machine.apply(entry)
	}
}

// install replaces the state machine with a snapshot, and discards the whole log, as PeerStorage does.
func (s *storage) install(snapshot pb.Snapshot) {
	var installed machine
	at := position{Index: snapshot.Metadata.Index, Term: snapshot.Metadata.Term}
	if json.Unmarshal(snapshot.Data, &installed) != nil || installed.Applied != at {
		rawNodeRules.failAt(at.Index, "Ready.Snapshot has index %d and term %d, but not the Data that Storage.Snapshot returned with them", at.Index, at.Term)
	}
	s.Machine, s.Compacted, s.Log = installed, at, nil
}

func (s *storage) compact(index uint64) {
	term, err := s.Term(index)
	if err != nil {
		rawNodeRules.failAt(index, "Ready.Entries has cut the stored log back to entry %d, although entry %d is applied", s.last(), index)
	}
	s.Log = s.Log[index-s.Compacted.Index:]
	s.Compacted = position{Index: index, Term: term}
}

func (s *storage) last() uint64 {
	return s.Compacted.Index + uint64(len(s.Log))
}

func (s *storage) confState() pb.ConfState {
	return pb.ConfState{Nodes: append([]uint64(nil), s.members...)}
}

func copyEntries(entries []pb.Entry) []pb.Entry {
	copies := make([]pb.Entry, len(entries))
	for i, entry := range entries {
		copies[i] = entry
		copies[i].Data = append([]byte(nil), entry.Data...)
	}
	return copies
}

// ---- The state machine ----

// machine has the keys, and each client's last request (§8).
type machine struct {
	Applied  position
	Data     map[string]string
	Sessions map[uint64]session
}

type session struct {
	Number uint64
	Result string
}

// apply executes an entry, unless it is a retry. It returns the id of its request and the last
// result of its client. The id is nil for an entry of the Raft's own, such as a leader's no-op.
func (m *machine) apply(entry pb.Entry) (id *uint64, result string) {
	m.Applied = position{Index: entry.Index, Term: entry.Term}
	var r request
	if json.Unmarshal(entry.Data, &r) != nil {
		return nil, ""
	}
	if last := m.Sessions[r.Client]; r.Number <= last.Number {
		return &r.ID, last.Result
	}

	switch r.Op {
	case "get":
		result = m.Data[r.Key]
	case "put":
		m.Data[r.Key] = r.Value
	case "delete":
		delete(m.Data, r.Key)
	case "append":
		m.Data[r.Key] += r.Value
		result = m.Data[r.Key]
	}

	m.Sessions[r.Client] = session{Number: r.Number, Result: result}
	return &r.ID, result
}

// ---- The rules of RawNode ----

const rawNodeRules promise = "A Raft follows the rules of RawNode"

const unsavedHint = "Check RaftLog.stabled. A snapshot discards the whole stored log, so any entries\n" +
	"that the Raft keeps after one must be in Ready.Entries again"

func fail(format string, arguments ...interface{}) {
	rawNodeRules.fail(format, arguments...)
}

// The adapter for the raftstore shares the rest of this file, which `raftcheck tinykv` appends to
// store/protocol.go.

// ---- The process ----

// prepareProcess redirects the solution's output, and returns the stream for replies.
func prepareProcess() io.Writer {
	// Only one call runs at a time. A second thread would only wait for the one in rawStdin.
	runtime.GOMAXPROCS(1)
	// From Go 1.24 on, rand.Seed may otherwise do nothing.
	must(os.Setenv("GODEBUG", os.Getenv("GODEBUG")+",randseednop=0"))

	// Standard output is only for replies. Overwriting the File also redirects a logger that has
	// already stored the pointer.
	replies := *os.Stdout
	*os.Stdout = *os.Stderr

	log.GlobalLogger().SetOutput(fatalCatcher{log.GlobalLogger().Writer()})
	stdlog.SetOutput(fatalCatcher{stdlog.Writer()})
	// A fatal line becomes part of a report, which wouldn't repeat with the time of day in it.
	log.SetFlags(log.Lshortfile)
	stdlog.SetFlags(stdlog.Lshortfile)
	log.SetHighlighting(false)
	return &replies
}

// serve answers calls until the input ends.
func serve(replies io.Writer, electionTick int, hasSnapshots bool, handle func(call) reply) {
	input, output := json.NewDecoder(rawStdin{}), json.NewEncoder(replies)
	for {
		var next call
		err := input.Decode(&next)
		if err == io.EOF {
			return
		}
		must(err)

		switch next.Name {
		case "hello":
			// A random timeout is up to twice as long as Config.ElectionTick.
			must(output.Encode(hello{Protocol: 1, ElectionTicks: 2 * electionTick, Snapshots: hasSnapshots}))
			continue
		case "start":
			rand.Seed(next.Seed)
			cryptorand.Reader = rand.New(rand.NewSource(next.Seed))
		}

		var result reply
		if broken := try(func() { result = handle(next) }); broken != nil {
			result = broken.reply()
		}
		must(output.Encode(result))
	}
}

// ---- Failures ----

// promise is a rule that a solution must keep. It becomes the heading of a report.
type promise string

// mistake says how a solution has broken a promise. That of a plain panic is empty.
type mistake struct {
	promise promise
	how     string
	// The index of the entry that it is about, or 0.
	entry uint64
}

func (m *mistake) reply() reply {
	return reply{Promise: m.promise, Error: m.how, Entry: m.entry}
}

// fail ends the current call, and with it the test.
func (p promise) fail(format string, arguments ...interface{}) {
	p.failAt(0, format, arguments...)
}

// failAt also makes the report and its page show the entry at this index.
func (p promise) failAt(entry uint64, format string, arguments ...interface{}) {
	panic(&mistake{promise: p, how: fmt.Sprintf(format, arguments...), entry: entry})
}

// try runs a function, and returns why it has panicked, or nil.
func try(run func()) (broken *mistake) {
	defer func() {
		switch cause := recover().(type) {
		case nil:
		case *mistake:
			broken = cause
		default:
			broken = &mistake{how: fmt.Sprintf("panic: %v%s", cause, panickedLines())}
		}
	}()

	run()
	return nil
}

// fatalCatcher is the output of a logger. It turns Fatal into a panic before that ends the process,
// so that the report has the solution's own line.
type fatalCatcher struct {
	output io.Writer
}

func (c fatalCatcher) Write(line []byte) (int, error) {
	for _, frame := range callers(8) {
		if isLogger(frame) && strings.Contains(frame.Function, ".Fatal") {
			panic(strings.TrimSpace(string(line)))
		}
	}
	return c.output.Write(line)
}

// panickedLines lists the innermost calls of a panic, without those in the adapter, the runtime and
// the loggers. It must be called while the panic is being recovered.
func panickedLines() string {
	var lines []string
	for _, frame := range callers(64) {
		isOurs := strings.HasPrefix(frame.Function, "main.") || strings.Contains(frame.File, "_raftcheck/")
		if !isOurs && !strings.HasPrefix(frame.Function, "runtime.") && !isLogger(frame) && len(lines) < 4 {
			name := frame.Function[strings.LastIndex(frame.Function, "/")+1:]
			lines = append(lines, fmt.Sprintf("\n  at %s:%d, in %s", frame.File, frame.Line, name))
		}
	}
	return strings.Join(lines, "")
}

func isLogger(frame runtime.Frame) bool {
	return strings.HasPrefix(frame.Function, "log.") || strings.Contains(frame.Function, "/log.")
}

// callers returns the innermost frames of the stack, from its caller's caller on.
func callers(countMax int) []runtime.Frame {
	counters := make([]uintptr, countMax)
	frames := runtime.CallersFrames(counters[:runtime.Callers(3, counters)])

	var result []runtime.Frame
	for hasMore := true; hasMore; {
		var frame runtime.Frame
		frame, hasMore = frames.Next()
		result = append(result, frame)
	}
	return result
}

// ---- The protocol, which docs/testing/raftcheck.md defines ----

type hello struct {
	Protocol      int  `json:"protocol"`
	ElectionTicks int  `json:"election_ticks"`
	Snapshots     bool `json:"snapshots"`
}

// call has the fields of all calls. In a start, the ID is the node's.
type call struct {
	Name string `json:"call"`
	request

	Peers    []uint64          `json:"peers"`
	Seed     int64             `json:"seed"`
	LogLimit uint64            `json:"log_limit"`
	Files    map[string][]byte `json:"files"`

	From    uint64  `json:"from"`
	Message message `json:"message"`
}

// request is one attempt of a client. A retry has a new ID, but the same Client and Number.
type request struct {
	ID     uint64 `json:"id"`
	Client uint64 `json:"client"`
	Number uint64 `json:"number"`
	Op     string `json:"op"`
	Key    string `json:"key"`
	Value  string `json:"value,omitempty"`
}

// message adds the name by which reports call it. Fields that you add to eraftpb.proto travel too.
type message struct {
	Type string `json:"type"`
	pb.Message
	// The raftstore keeps the data of a snapshot in files, outside of the message.
	SnapshotFiles []byte `json:"snapshot_files,omitempty"`
}

type reply struct {
	Effects []effect `json:"effects,omitempty"`
	Status  *status  `json:"status,omitempty"`
	Error   string   `json:"error,omitempty"`
	Promise promise  `json:"promise,omitempty"`
	Entry   uint64   `json:"entry,omitempty"`
}

type status struct {
	Term     uint64   `json:"term"`
	Role     string   `json:"role"`
	Commit   uint64   `json:"commit"`
	Log      []uint64 `json:"log"`
	Snapshot uint64   `json:"snapshot"`
	Applied  uint64   `json:"applied,omitempty"`
	OnDisk   bool     `json:"on_disk,omitempty"`
}

func role(r *raft.Raft) string {
	switch r.State {
	case raft.StateFollower:
		return "follower"
	case raft.StateCandidate:
		return "candidate"
	case raft.StateLeader:
		return "leader"
	default:
		return "pre_candidate"
	}
}

// effect has exactly one of its fields set.
type effect struct {
	Send       *send       `json:"send,omitempty"`
	Write      *fileChange `json:"write,omitempty"`
	Append     *fileChange `json:"append,omitempty"`
	Sync       *fileChange `json:"sync,omitempty"`
	Done       *answer     `json:"done,omitempty"`
	NotApplied *answer     `json:"not_applied,omitempty"`
	Unknown    *answer     `json:"unknown,omitempty"`
}

type send struct {
	To uint64 `json:"to"`
	// It is encoded before Advance, which may change the entries that it points to.
	Message json.RawMessage `json:"message"`
}

type fileChange struct {
	File string `json:"file"`
	Data []byte `json:"data,omitempty"`
}

type answer struct {
	ID     uint64 `json:"id"`
	Result string `json:"result,omitempty"`
	Leader uint64 `json:"leader,omitempty"`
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

func encode(value interface{}) []byte {
	data, err := json.Marshal(value)
	must(err)
	return data
}

func must(err error) {
	if err != nil {
		panic(err)
	}
}
