//! A whole Raft, as in Figure 2 of the paper, with a key-value store on top.
//!
//! `cargo own-raft` runs it through the suite in its last line. `docs/testing/own-raft.md` explains `Node`.

use std::collections::{BTreeMap, BTreeSet};

use harness::node::{Answer, Io, Node, Request, RoleKind, Status};

const HEARTBEAT_TICKS: u64 = 3;

/// One server.
pub struct Raft {
    // On disk before any message or answer depends on them. Entry 1 is `log[0]`.
    term: u64,
    voted_for: Option<u64>,
    log: Vec<Entry>,

    role: Role,
    commit: usize,
    applied: usize,
    /// Until a leader's next heartbeat, or another server's next campaign.
    ticks_left: u64,

    data: BTreeMap<String, String>,
    /// The number and the result of each client's last request (§8).
    sessions: BTreeMap<u64, (u64, Option<String>)>,
    proposals: Vec<Proposal>,
}

enum Role {
    Follower { leader: Option<u64> },
    Candidate { votes: BTreeSet<u64> },
    Leader { followers: BTreeMap<u64, Progress> },
}

/// The paper's nextIndex and matchIndex.
struct Progress {
    next: usize,
    matched: usize,
}

/// A request that waits for the entry at a position of the log.
struct Proposal {
    at: Position,
    id: u64,
}

/// An entry of the log.
#[derive(Clone, Debug)]
pub struct Entry {
    term: u64,
    request: Request,
}

/// The name of an entry. The log that ends at the greater one is more up to date (§5.4.1).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Position {
    term: u64,
    index: usize,
}

/// The two RPCs and their results. A result can arrive late, so it says what it is about.
#[derive(Clone, Debug)]
#[allow(missing_docs, reason = "Figure 2 explains them")]
pub enum Message {
    RequestVote { term: u64, last: Position },
    Vote { term: u64, granted: bool },
    AppendEntries { term: u64, prev: Position, commit: usize, entries: Vec<Entry> },
    Accepted { term: u64, matched: usize },
    Rejected { term: u64, next: usize },
}

use Message::{Accepted, AppendEntries, Rejected, RequestVote, Vote};

impl Node for Raft {
    type Message = Message;

    fn start(io: &mut Io<Self>) -> Raft {
        let (term, voted_for) = load_vote(io);
        Raft {
            term,
            voted_for,
            log: load_log(io),
            role: Role::Follower { leader: None },
            commit: 0,
            applied: 0,
            ticks_left: election_timeout(io),
            data: BTreeMap::new(),
            sessions: BTreeMap::new(),
            proposals: Vec::new(),
        }
    }

    fn tick(&mut self, io: &mut Io<Self>) {
        self.ticks_left -= 1;
        match self.role {
            _ if self.ticks_left > 0 => {}
            Role::Leader { .. } => self.broadcast(io),
            Role::Follower { .. } | Role::Candidate { .. } => self.become_candidate(io),
        }
    }

    fn receive(&mut self, from: u64, message: Message, io: &mut Io<Self>) {
        let (RequestVote { term, .. }
        | Vote { term, .. }
        | AppendEntries { term, .. }
        | Accepted { term, .. }
        | Rejected { term, .. }) = message;
        if term > self.term {
            self.become_follower(term, io);
        }

        // A request from an older term is refused, which tells its sender the current one (§5.1).
        let is_stale = term < self.term;
        match message {
            RequestVote { .. } if is_stale => {
                io.send(from, Vote { term: self.term, granted: false });
            }
            AppendEntries { prev, .. } if is_stale => self.reject(from, prev, io),
            _ if is_stale => {}
            RequestVote { last, .. } => self.on_request_vote(from, last, io),
            Vote { granted: true, .. } => self.on_vote(from, io),
            Vote { granted: false, .. } => {}
            AppendEntries { prev, commit, entries, .. } => {
                self.on_append_entries(from, prev, commit, entries, io);
            }
            Accepted { matched, .. } => self.on_accepted(from, matched, io),
            Rejected { next, .. } => self.on_rejected(from, next, io),
        }
    }

    /// Reads go through the log too, since a leader may have been deposed without knowing it (§8).
    fn request(&mut self, request: Request, io: &mut Io<Self>) {
        let id = request.id;
        match self.role {
            Role::Follower { leader } => io.reply(id, Answer::NotApplied { leader }),
            Role::Candidate { .. } => io.reply(id, Answer::NotApplied { leader: None }),
            Role::Leader { .. } => {
                self.put_entry(self.log.len() + 1, Entry { term: self.term, request }, io);
                io.sync("log");

                self.proposals.push(Proposal { at: self.last(), id });
                self.broadcast(io);
                self.advance_commit(io);
            }
        }
    }

    fn status(&self) -> Option<Status> {
        let role = match self.role {
            Role::Follower { .. } => RoleKind::Follower,
            Role::Candidate { .. } => RoleKind::Candidate,
            Role::Leader { .. } => RoleKind::Leader,
        };
        let terms = self.log.iter().map(|entry| entry.term);
        Some(Status::new(self.term, role, self.commit as u64, terms))
    }
}

// ---- Elections (§5.2) ----

impl Raft {
    /// Enters a later term. Proposals keep waiting, since the next leader may still commit them.
    fn become_follower(&mut self, term: u64, io: &mut Io<Self>) {
        if matches!(self.role, Role::Leader { .. }) {
            self.ticks_left = election_timeout(io);
        }
        self.role = Role::Follower { leader: None };
        self.save_vote(term, None, io);
    }

    fn become_candidate(&mut self, io: &mut Io<Self>) {
        self.role = Role::Candidate { votes: BTreeSet::new() };
        self.ticks_left = election_timeout(io);
        self.save_vote(self.term + 1, Some(io.id()), io);

        for peer in io.peers() {
            io.send(peer, RequestVote { term: self.term, last: self.last() });
        }
        self.on_vote(io.id(), io);
    }

    fn on_request_vote(&mut self, from: u64, last: Position, io: &mut Io<Self>) {
        let is_free = self.voted_for.is_none_or(|candidate| candidate == from);
        let granted = is_free && last >= self.last();
        if granted {
            self.save_vote(self.term, Some(from), io);
            self.ticks_left = election_timeout(io);
        }
        io.send(from, Vote { term: self.term, granted });
    }

    fn on_vote(&mut self, from: u64, io: &mut Io<Self>) {
        let Role::Candidate { votes } = &mut self.role else { return };
        votes.insert(from);
        if votes.len() >= majority(io) {
            self.become_leader(io);
        }
    }

    fn become_leader(&mut self, io: &mut Io<Self>) {
        let next = self.log.len() + 1;
        let followers = io.peers().into_iter().map(|peer| (peer, Progress { next, matched: 0 }));
        self.role = Role::Leader { followers: followers.collect() };
        self.broadcast(io);
    }
}

fn election_timeout(io: &mut Io<Raft>) -> u64 {
    io.random(Raft::ELECTION_TICKS / 2..Raft::ELECTION_TICKS)
}

fn majority(io: &Io<Raft>) -> usize {
    let servers = io.peers().len() + 1;
    servers / 2 + 1
}

// ---- Replication (§5.3) ----

impl Raft {
    fn broadcast(&mut self, io: &mut Io<Self>) {
        self.ticks_left = HEARTBEAT_TICKS;
        for peer in io.peers() {
            self.send_entries(peer, io);
        }
    }

    fn send_entries(&self, to: u64, io: &mut Io<Self>) {
        let Role::Leader { followers } = &self.role else { return };
        let prev = self.position(followers[&to].next - 1);
        let entries = self.log[prev.index..].to_vec();
        io.send(to, AppendEntries { term: self.term, prev, commit: self.commit, entries });
    }

    fn on_append_entries(
        &mut self,
        from: u64,
        prev: Position,
        commit: usize,
        entries: Vec<Entry>,
        io: &mut Io<Self>,
    ) {
        self.role = Role::Follower { leader: Some(from) };
        self.ticks_left = election_timeout(io);
        if !self.has(prev) {
            return self.reject(from, prev, io);
        }

        // Only a conflict removes entries. This message may be older than those that follow them.
        let matched = prev.index + entries.len();
        for (index, entry) in (prev.index + 1..).zip(entries) {
            if !self.has(Position { term: entry.term, index }) {
                self.put_entry(index, entry, io);
            }
        }
        io.sync("log");
        io.send(from, Accepted { term: self.term, matched });

        self.commit_to(commit.min(matched), io);
    }

    fn reject(&self, to: u64, prev: Position, io: &mut Io<Self>) {
        io.send(to, Rejected { term: self.term, next: prev.index.min(self.log.len() + 1) });
    }

    fn on_accepted(&mut self, from: u64, matched: usize, io: &mut Io<Self>) {
        let Some(progress) = self.progress(from) else { return };
        if matched > progress.matched {
            *progress = Progress { next: matched + 1, matched };
            self.advance_commit(io);
        }
    }

    fn on_rejected(&mut self, from: u64, next: usize, io: &mut Io<Self>) {
        let Some(progress) = self.progress(from) else { return };
        if progress.matched < next && next < progress.next {
            progress.next = next;
            self.send_entries(from, io);
        }
    }

    /// Commits what a majority has, but only by an entry of this term (§5.4.2).
    fn advance_commit(&mut self, io: &mut Io<Self>) {
        let Role::Leader { followers } = &self.role else { return };
        let mut matched: Vec<usize> = followers.values().map(|progress| progress.matched).collect();
        matched.push(self.log.len());
        matched.sort_unstable();

        let index = matched[matched.len() - majority(io)];
        if self.position(index).term == self.term {
            self.commit_to(index, io);
        }
    }

    fn progress(&mut self, follower: u64) -> Option<&mut Progress> {
        let Role::Leader { followers } = &mut self.role else { return None };
        followers.get_mut(&follower)
    }

    fn has(&self, at: Position) -> bool {
        at.index <= self.log.len() && self.position(at.index) == at
    }

    fn last(&self) -> Position {
        self.position(self.log.len())
    }

    fn position(&self, index: usize) -> Position {
        Position { term: if index == 0 { 0 } else { self.log[index - 1].term }, index }
    }
}

// ---- The state machine and its clients (§8) ----

impl Raft {
    fn commit_to(&mut self, index: usize, io: &mut Io<Self>) {
        self.commit = self.commit.max(index);
        while self.applied < self.commit {
            self.applied += 1;
            let at = self.position(self.applied);
            let result = self.execute(at.index);

            // Another leader may have put its own entry at the index of a proposal.
            for proposal in self.proposals.extract_if(.., |it| it.at.index == at.index) {
                if proposal.at == at {
                    io.reply(proposal.id, Answer::Done(result.clone()));
                } else {
                    io.reply(proposal.id, Answer::NotApplied { leader: None });
                }
            }
        }
    }

    /// Executes an entry, unless it is a retry. Returns the last result of its client.
    fn execute(&mut self, index: usize) -> Option<String> {
        let request = &self.log[index - 1].request;
        let (number, result) = self.sessions.entry(request.client).or_default();
        if request.number > *number {
            (*number, *result) = (request.number, request.op.apply(&mut self.data));
        }
        result.clone()
    }
}

// ---- The disk ----

impl Raft {
    fn save_vote(&mut self, term: u64, voted_for: Option<u64>, io: &mut Io<Self>) {
        (self.term, self.voted_for) = (term, voted_for);
        io.write("vote", format!("{term} {}", voted_for.unwrap_or(0)));
        io.sync("vote");
    }

    /// Replaces the log from `index` on with one entry. The caller has to sync the file.
    fn put_entry(&mut self, index: usize, entry: Entry, io: &mut Io<Self>) {
        io.append("log", format!("{index} {} {}\n", entry.term, entry.request));
        self.log.truncate(index - 1);
        self.log.push(entry);
    }
}

fn load_vote(io: &Io<Raft>) -> (u64, Option<u64>) {
    let text = read(io, "vote");
    let (term, vote) = text.split_once(' ').unwrap_or(("0", "0"));
    (number(term), Some(number(vote)).filter(|id| *id != 0))
}

fn load_log(io: &Io<Raft>) -> Vec<Entry> {
    let mut log = Vec::new();
    for line in read(io, "log").lines() {
        let fields: Vec<&str> = line.splitn(3, ' ').collect();
        log.truncate(number(fields[0]) as usize - 1);
        log.push(Entry { term: number(fields[1]), request: fields[2].parse().expect("a request") });
    }
    log
}

fn read(io: &Io<Raft>, file: &str) -> String {
    String::from_utf8(io.read(file).unwrap_or_default()).expect("the files are text")
}

fn number(text: &str) -> u64 {
    text.parse().expect("a number")
}

harness::suite!(Raft);
