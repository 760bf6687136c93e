// A whole Raft, as in Figure 2 of the paper, with a key-value store on top. It follows figure_2.rs.
//
// These commands test it:
//
//	go build -o target/figure_2 tests/examples/go/*.go
//	cargo raftcheck -- target/figure_2
package main

import (
	"bytes"
	"sort"
)

const (
	electionTicks  = 20
	heartbeatTicks = 3
)

func main() {
	Serve(Options{ElectionTicks: electionTicks}, start)
}

// Raft is one server.
type Raft struct {
	io       *Io[Message]
	majority int

	// On disk before any message or answer depends on them. Entry 1 is log[0].
	term     int
	votedFor int
	log      []Entry

	role   Role
	leader int
	commit int
	// Until a leader's next heartbeat, or another server's next campaign.
	ticksLeft int

	// A candidate's votes, and a leader's nextIndex and matchIndex for each follower.
	votes   map[int]bool
	next    map[int]int
	matched map[int]int

	store Store
	// For each index, the requests that wait for it.
	proposals map[int][]proposal
}

// Entry is an entry of the log.
type Entry struct {
	Term    int
	Request Request
}

// proposal is a request that waits for the entry of a term.
type proposal struct {
	term int
	id   int
}

// Message is one of the two RPCs, or its result. A result can arrive late, so it says what it is about.
type Message struct {
	Type MessageType
	Term int

	// RequestVote
	LastTerm  int `json:",omitempty"`
	LastIndex int `json:",omitempty"`
	// Vote
	Granted bool `json:",omitempty"`
	// AppendEntries
	PrevTerm  int     `json:",omitempty"`
	PrevIndex int     `json:",omitempty"`
	Commit    int     `json:",omitempty"`
	Entries   []Entry `json:",omitempty"`
	// Accepted
	Matched int `json:",omitempty"`
	// Rejected
	Next int `json:",omitempty"`
}

// MessageType says which fields of a Message are in use.
type MessageType string

const (
	RequestVote   MessageType = "RequestVote"
	Vote          MessageType = "Vote"
	AppendEntries MessageType = "AppendEntries"
	Accepted      MessageType = "Accepted"
	Rejected      MessageType = "Rejected"
)

func start(io *Io[Message]) Node[Message] {
	servers := len(io.Peers) + 1
	r := &Raft{io: io, majority: servers/2 + 1, role: Follower, proposals: map[int][]proposal{}}
	r.load()
	r.ticksLeft = r.electionTimeout()
	return r
}

func (r *Raft) Tick() {
	r.ticksLeft--
	if r.ticksLeft > 0 {
		return
	}
	if r.role == Leader {
		r.broadcast()
	} else {
		r.becomeCandidate()
	}
}

func (r *Raft) IdleTicks() int {
	return r.ticksLeft - 1
}

func (r *Raft) Receive(from int, message Message) {
	if message.Term > r.term {
		r.becomeFollower(message.Term)
	}

	// A request from an older term is refused, which tells its sender the current one (§5.1).
	if message.Term < r.term {
		switch message.Type {
		case RequestVote:
			r.io.Send(from, Message{Type: Vote, Term: r.term, Granted: false})
		case AppendEntries:
			r.reject(from, message.PrevIndex)
		}
		return
	}

	switch message.Type {
	case RequestVote:
		r.onRequestVote(from, message)
	case Vote:
		if message.Granted {
			r.onVote(from)
		}
	case AppendEntries:
		r.onAppendEntries(from, message)
	case Accepted:
		r.onAccepted(from, message.Matched)
	case Rejected:
		r.onRejected(from, message.Next)
	}
}

// Request puts reads into the log too, since a leader may have been deposed without knowing it (§8).
func (r *Raft) Request(request Request) {
	if r.role != Leader {
		r.io.NotApplied(request.ID, r.leader)
		return
	}

	index := len(r.log) + 1
	r.putEntry(index, Entry{Term: r.term, Request: request})
	r.io.Sync("log")

	r.proposals[index] = append(r.proposals[index], proposal{term: r.term, id: request.ID})
	r.broadcast()
	r.advanceCommit()
}

func (r *Raft) Status() *Status {
	terms := make([]int, len(r.log))
	for i, entry := range r.log {
		terms[i] = entry.Term
	}
	return &Status{Term: r.term, Role: r.role, Commit: r.commit, Log: terms}
}

// ---- Elections (§5.2) ----

// becomeFollower enters a later term. Proposals keep waiting, since the next leader may still commit them.
func (r *Raft) becomeFollower(term int) {
	if r.role == Leader {
		r.ticksLeft = r.electionTimeout()
	}
	r.role, r.leader = Follower, None
	r.saveVote(term, None)
}

func (r *Raft) becomeCandidate() {
	r.role, r.leader, r.votes = Candidate, None, map[int]bool{}
	r.ticksLeft = r.electionTimeout()
	r.saveVote(r.term+1, r.io.ID)

	term, index := r.last()
	for _, peer := range r.io.Peers {
		r.io.Send(peer, Message{Type: RequestVote, Term: r.term, LastTerm: term, LastIndex: index})
	}
	r.onVote(r.io.ID)
}

func (r *Raft) onRequestVote(from int, message Message) {
	// The last terms decide which log is more up to date, and then the lengths (§5.4.1).
	term, index := r.last()
	isUpToDate := message.LastTerm > term || (message.LastTerm == term && message.LastIndex >= index)
	isFree := r.votedFor == None || r.votedFor == from

	granted := isFree && isUpToDate
	if granted {
		r.saveVote(r.term, from)
		r.ticksLeft = r.electionTimeout()
	}
	r.io.Send(from, Message{Type: Vote, Term: r.term, Granted: granted})
}

func (r *Raft) onVote(from int) {
	if r.role != Candidate {
		return
	}
	r.votes[from] = true
	if len(r.votes) >= r.majority {
		r.becomeLeader()
	}
}

func (r *Raft) becomeLeader() {
	r.role, r.next, r.matched = Leader, map[int]int{}, map[int]int{}
	for _, peer := range r.io.Peers {
		r.next[peer], r.matched[peer] = len(r.log)+1, 0
	}
	r.broadcast()
}

func (r *Raft) electionTimeout() int {
	return electionTicks/2 + r.io.Random.Intn(electionTicks/2)
}

// ---- Replication (§5.3) ----

func (r *Raft) broadcast() {
	r.ticksLeft = heartbeatTicks
	for _, peer := range r.io.Peers {
		r.sendEntries(peer)
	}
}

func (r *Raft) sendEntries(to int) {
	prev := r.next[to] - 1
	r.io.Send(to, Message{
		Type:      AppendEntries,
		Term:      r.term,
		PrevTerm:  r.termAt(prev),
		PrevIndex: prev,
		Commit:    r.commit,
		Entries:   r.log[prev:],
	})
}

func (r *Raft) onAppendEntries(from int, message Message) {
	r.role, r.leader = Follower, from
	r.ticksLeft = r.electionTimeout()
	prev := message.PrevIndex
	if !r.has(message.PrevTerm, prev) {
		r.reject(from, prev)
		return
	}

	// Only a conflict removes entries. This message may be older than those that follow them.
	matched := prev + len(message.Entries)
	for i, entry := range message.Entries {
		if index := prev + 1 + i; !r.has(entry.Term, index) {
			r.putEntry(index, entry)
		}
	}
	r.io.Sync("log")
	r.io.Send(from, Message{Type: Accepted, Term: r.term, Matched: matched})

	r.commitTo(min(message.Commit, matched))
}

func (r *Raft) reject(to, prev int) {
	r.io.Send(to, Message{Type: Rejected, Term: r.term, Next: min(prev, len(r.log)+1)})
}

func (r *Raft) onAccepted(from, matched int) {
	if r.role == Leader && matched > r.matched[from] {
		r.matched[from], r.next[from] = matched, matched+1
		r.advanceCommit()
	}
}

func (r *Raft) onRejected(from, next int) {
	if r.role == Leader && r.matched[from] < next && next < r.next[from] {
		r.next[from] = next
		r.sendEntries(from)
	}
}

// advanceCommit commits what a majority has, but only by an entry of this term (§5.4.2).
func (r *Raft) advanceCommit() {
	matched := []int{len(r.log)}
	for _, peer := range r.io.Peers {
		matched = append(matched, r.matched[peer])
	}
	sort.Ints(matched)

	index := matched[len(matched)-r.majority]
	if r.termAt(index) == r.term {
		r.commitTo(index)
	}
}

func (r *Raft) has(term, index int) bool {
	return index <= len(r.log) && r.termAt(index) == term
}

func (r *Raft) last() (term, index int) {
	return r.termAt(len(r.log)), len(r.log)
}

func (r *Raft) termAt(index int) int {
	if index == 0 {
		return 0
	}
	return r.log[index-1].Term
}

// min is only built in from Go 1.21 on.
func min(a, b int) int {
	if a < b {
		return a
	}
	return b
}

// ---- The state machine and its clients (§8) ----

func (r *Raft) commitTo(index int) {
	for r.commit < index {
		r.commit++
		entry := r.log[r.commit-1]
		result := r.store.Execute(entry.Request)

		// Another leader may have put its own entry at the index of a proposal.
		for _, proposal := range r.proposals[r.commit] {
			if proposal.term == entry.Term {
				r.io.Done(proposal.id, result)
			} else {
				r.io.NotApplied(proposal.id, None)
			}
		}
		delete(r.proposals, r.commit)
	}
}

// ---- The disk ----

// savedVote is the content of the file "vote".
type savedVote struct {
	Term     int
	VotedFor int
}

// savedEntry is one line of the file "log".
type savedEntry struct {
	Index int
	Entry Entry
}

func (r *Raft) saveVote(term, votedFor int) {
	r.term, r.votedFor = term, votedFor
	r.io.Write("vote", Encode(savedVote{Term: term, VotedFor: votedFor}))
	r.io.Sync("vote")
}

// putEntry replaces the log from index on with one entry. The caller has to sync the file.
func (r *Raft) putEntry(index int, entry Entry) {
	r.io.Append("log", append(Encode(savedEntry{Index: index, Entry: entry}), '\n'))
	r.log = append(r.log[:index-1], entry)
}

func (r *Raft) load() {
	if data, exists := r.io.Files["vote"]; exists {
		saved := Decode[savedVote](data)
		r.term, r.votedFor = saved.Term, saved.VotedFor
	}

	for _, line := range bytes.Split(r.io.Files["log"], []byte("\n")) {
		if len(line) > 0 {
			saved := Decode[savedEntry](line)
			r.log = append(r.log[:saved.Index-1], saved.Entry)
		}
	}
}
