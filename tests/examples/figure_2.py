"""A whole Raft, as in Figure 2 of the paper, with a key-value store on top.

`cargo raftcheck -- python3 tests/examples/figure_2.py` tests it. It follows figure_2.rs.
"""

import json
from typing import Literal, TypedDict

from raftcheck import Io, Node, Request, Role, Status, Store, serve

HEARTBEAT_TICKS = 3


class Entry(TypedDict):
    term: int
    request: Request


# The two RPCs and their results. A result can arrive late, so it says what it is about.
class RequestVote(TypedDict):
    type: Literal["RequestVote"]
    term: int
    last_term: int
    last_index: int


class Vote(TypedDict):
    type: Literal["Vote"]
    term: int
    granted: bool


class AppendEntries(TypedDict):
    type: Literal["AppendEntries"]
    term: int
    prev_term: int
    prev_index: int
    commit: int
    entries: list[Entry]


class Accepted(TypedDict):
    type: Literal["Accepted"]
    term: int
    matched: int


class Rejected(TypedDict):
    type: Literal["Rejected"]
    term: int
    next: int


Message = RequestVote | Vote | AppendEntries | Accepted | Rejected


class Raft(Node[Message]):
    def __init__(self, io: Io[Message]) -> None:
        super().__init__(io)
        self.majority = (len(io.peers) + 1) // 2 + 1

        # On disk before any message or answer depends on them. Entry 1 is `log[0]`.
        self.term: int
        self.voted_for: int | None
        self.term, self.voted_for = json.loads(io.files.get("vote", b"[0, null]"))
        self.log: list[Entry] = []
        for line in io.files.get("log", b"").splitlines():
            index, entry = json.loads(line)
            self.log[index - 1 :] = [entry]

        self.role: Role = "follower"
        self.leader: int | None = None
        self.commit = 0
        # Until a leader's next heartbeat, or another server's next campaign.
        self.ticks_left = self.election_timeout()

        # A candidate's votes, and a leader's nextIndex and matchIndex for each follower.
        self.votes: set[int] = set()
        self.next: dict[int, int] = {}
        self.matched: dict[int, int] = {}

        self.store = Store()
        # For each index, the terms and ids of the requests that wait for it.
        self.proposals: dict[int, list[tuple[int, int]]] = {}

    def tick(self) -> None:
        self.ticks_left -= 1
        if self.ticks_left > 0:
            return
        if self.role == "leader":
            self.broadcast()
        else:
            self.become_candidate()

    def idle_ticks(self) -> int:
        return self.ticks_left - 1

    def receive(self, sender: int, message: Message) -> None:
        if message["term"] > self.term:
            self.become_follower(message["term"])

        # A request from an older term is refused, which tells its sender the current one (§5.1).
        if message["term"] < self.term:
            if message["type"] == "RequestVote":
                self.io.send(sender, Vote(type="Vote", term=self.term, granted=False))
            elif message["type"] == "AppendEntries":
                self.reject(sender, message["prev_index"])
        elif message["type"] == "RequestVote":
            self.on_request_vote(sender, message)
        elif message["type"] == "Vote":
            if message["granted"]:
                self.on_vote(sender)
        elif message["type"] == "AppendEntries":
            self.on_append_entries(sender, message)
        elif message["type"] == "Accepted":
            self.on_accepted(sender, message["matched"])
        else:
            self.on_rejected(sender, message["next"])

    def request(self, request: Request) -> None:
        """Reads go through the log too, since a leader may have been deposed without knowing it (§8)."""
        if self.role != "leader":
            self.io.not_applied(request["id"], self.leader)
            return

        self.put_entry(len(self.log) + 1, Entry(term=self.term, request=request))
        self.io.sync("log")

        self.proposals.setdefault(len(self.log), []).append((self.term, request["id"]))
        self.broadcast()
        self.advance_commit()

    def status(self) -> Status:
        terms = [entry["term"] for entry in self.log]
        return Status(term=self.term, role=self.role, commit=self.commit, log=terms, snapshot=0)

    # ---- Elections (§5.2) ----

    def become_follower(self, term: int) -> None:
        """Enters a later term. Proposals keep waiting, since the next leader may still commit them."""
        if self.role == "leader":
            self.ticks_left = self.election_timeout()
        self.role, self.leader = "follower", None
        self.save_vote(term, None)

    def become_candidate(self) -> None:
        self.role, self.leader, self.votes = "candidate", None, set()
        self.ticks_left = self.election_timeout()
        self.save_vote(self.term + 1, self.io.id)

        term, index = self.last()
        message = RequestVote(type="RequestVote", term=self.term, last_term=term, last_index=index)
        for peer in self.io.peers:
            self.io.send(peer, message)
        self.on_vote(self.io.id)

    def on_request_vote(self, sender: int, message: RequestVote) -> None:
        is_free = self.voted_for in (None, sender)
        granted = is_free and (message["last_term"], message["last_index"]) >= self.last()
        if granted:
            self.save_vote(self.term, sender)
            self.ticks_left = self.election_timeout()
        self.io.send(sender, Vote(type="Vote", term=self.term, granted=granted))

    def on_vote(self, sender: int) -> None:
        if self.role != "candidate":
            return
        self.votes.add(sender)
        if len(self.votes) >= self.majority:
            self.become_leader()

    def become_leader(self) -> None:
        self.role = "leader"
        self.next = dict.fromkeys(self.io.peers, len(self.log) + 1)
        self.matched = dict.fromkeys(self.io.peers, 0)
        self.broadcast()

    def election_timeout(self) -> int:
        return self.io.random.randrange(self.ELECTION_TICKS // 2, self.ELECTION_TICKS)

    # ---- Replication (§5.3) ----

    def broadcast(self) -> None:
        self.ticks_left = HEARTBEAT_TICKS
        for peer in self.io.peers:
            self.send_entries(peer)

    def send_entries(self, to: int) -> None:
        prev = self.next[to] - 1
        message = AppendEntries(
            type="AppendEntries",
            term=self.term,
            prev_term=self.term_at(prev),
            prev_index=prev,
            commit=self.commit,
            entries=self.log[prev:],
        )
        self.io.send(to, message)

    def on_append_entries(self, sender: int, message: AppendEntries) -> None:
        self.role, self.leader = "follower", sender
        self.ticks_left = self.election_timeout()
        prev = message["prev_index"]
        if not self.has(message["prev_term"], prev):
            self.reject(sender, prev)
            return

        # Only a conflict removes entries. This message may be older than those that follow them.
        matched = prev + len(message["entries"])
        for index, entry in enumerate(message["entries"], prev + 1):
            if not self.has(entry["term"], index):
                self.put_entry(index, entry)
        self.io.sync("log")
        self.io.send(sender, Accepted(type="Accepted", term=self.term, matched=matched))

        self.commit_to(min(message["commit"], matched))

    def reject(self, to: int, prev: int) -> None:
        next = min(prev, len(self.log) + 1)
        self.io.send(to, Rejected(type="Rejected", term=self.term, next=next))

    def on_accepted(self, sender: int, matched: int) -> None:
        if self.role == "leader" and matched > self.matched[sender]:
            self.matched[sender], self.next[sender] = matched, matched + 1
            self.advance_commit()

    def on_rejected(self, sender: int, next: int) -> None:
        if self.role == "leader" and self.matched[sender] < next < self.next[sender]:
            self.next[sender] = next
            self.send_entries(sender)

    def advance_commit(self) -> None:
        """Commits what a majority has, but only by an entry of this term (§5.4.2)."""
        index = sorted([*self.matched.values(), len(self.log)])[-self.majority]
        if self.term_at(index) == self.term:
            self.commit_to(index)

    def has(self, term: int, index: int) -> bool:
        return index <= len(self.log) and self.term_at(index) == term

    def last(self) -> tuple[int, int]:
        """Returns the term and index of the last entry. The greater pair is more up to date (§5.4.1)."""
        return self.term_at(len(self.log)), len(self.log)

    def term_at(self, index: int) -> int:
        return self.log[index - 1]["term"] if index > 0 else 0

    # ---- The state machine and its clients (§8) ----

    def commit_to(self, index: int) -> None:
        while self.commit < index:
            self.commit += 1
            entry = self.log[self.commit - 1]
            result = self.store.execute(entry["request"])

            # Another leader may have put its own entry at the index of a proposal.
            for term, id in self.proposals.pop(self.commit, []):
                if term == entry["term"]:
                    self.io.done(id, result)
                else:
                    self.io.not_applied(id)

    # ---- The disk ----

    def save_vote(self, term: int, voted_for: int | None) -> None:
        self.term, self.voted_for = term, voted_for
        self.io.write("vote", json.dumps([term, voted_for]).encode())
        self.io.sync("vote")

    def put_entry(self, index: int, entry: Entry) -> None:
        """Replaces the log from `index` on with one entry. The caller has to sync the file."""
        self.io.append("log", json.dumps([index, entry]).encode() + b"\n")
        self.log[index - 1 :] = [entry]


if __name__ == "__main__":
    serve(Raft)
