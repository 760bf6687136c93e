"""Connects a Raft to raftcheck: subclass Node, and pass your class to serve().

Copy this file next to your own. It needs Python 3.10 or later, and nothing else. figure_2.py is a
whole Raft that uses it, and docs/testing/raftcheck.md is the manual.
"""

import faulthandler
import json
import random
import sys
import traceback
from abc import ABC, abstractmethod
from base64 import b64decode, b64encode
from typing import Generic, Literal, TypedDict, TypeVar

Role = Literal["follower", "pre_candidate", "candidate", "leader"]

# A call with more effects is in an endless loop.
EFFECTS_MAX = 100_000

# What nodes send to each other: anything that json.dumps takes.
Message = TypeVar("Message")


class Request(TypedDict):
    """One attempt of a client. A retry has a new id, but the same client and number."""

    id: int
    client: int
    number: int
    op: Literal["get", "put", "delete", "append"]
    key: str
    value: str | None


class Status(TypedDict):
    """A node's state in memory. `log` has the term of each entry after the index `snapshot`."""

    term: int
    role: Role
    commit: int
    log: list[int]
    snapshot: int


class Io(Generic[Message]):
    """All that a node can do. The power can fail between any two of these calls."""

    def __init__(
        self, id: int, peers: list[int], seed: int, log_limit: int | None, files: dict[str, bytes]
    ) -> None:
        self.id = id
        self.peers = peers
        # The only source of randomness that lets a seed repeat its run.
        self.random = random.Random(seed)
        # In tests of snapshots, how many applied entries the log should keep at most.
        self.log_limit = log_limit
        # What the disk had when the node started.
        self.files = files
        # Each is encoded at once, since the node may change its message afterwards.
        self.effects: list[str] = []

    def send(self, to: int, message: Message) -> None:
        """Sends a message at once, without waiting for any sync."""
        self._do("send", to=to, message=message)

    def write(self, file: str, data: bytes) -> None:
        """Creates or replaces a file, atomically."""
        self._do("write", file=file, data=b64encode(data).decode())

    def append(self, file: str, data: bytes) -> None:
        """Creates or extends a file, atomically."""
        self._do("append", file=file, data=b64encode(data).decode())

    def remove(self, file: str) -> None:
        self._do("remove", file=file)

    def sync(self, file: str) -> None:
        """Makes all earlier changes of this one file durable."""
        self._do("sync", file=file)

    def done(self, id: int, result: str | None) -> None:
        """Answers that a request has taken effect, exactly once."""
        self._do("done", id=id, result=result)

    def not_applied(self, id: int, leader: int | None = None) -> None:
        """Answers that this attempt has had no effect, and never will."""
        self._do("not_applied", id=id, leader=leader)

    def unknown(self, id: int) -> None:
        """Answers that this attempt may or may not take effect."""
        self._do("unknown", id=id)

    def _do(self, effect: str, **fields: object) -> None:
        if len(self.effects) == EFFECTS_MAX:
            raise RuntimeError("one call has effects without end")
        self.effects.append(json.dumps({effect: fields}))


class Node(ABC, Generic[Message]):
    """One server. It is created from `io.files` at each start, and keeps nothing outside of `self`."""

    # The longest election timeout.
    ELECTION_TICKS = 20
    # Whether safety depends on clocks, as with leases.
    TRUSTS_CLOCKS = False
    # A node without a disk is never restarted.
    HAS_DISK = True
    # Whether the node obeys `io.log_limit`.
    SNAPSHOTS = False

    def __init__(self, io: Io[Message]) -> None:
        self.io = io

    @abstractmethod
    def tick(self) -> None:
        """Advances the node's clock by 10 ms."""

    @abstractmethod
    def receive(self, sender: int, message: Message) -> None:
        """Handles a message, which may be late, out of order or a duplicate."""

    @abstractmethod
    def request(self, request: Request) -> None:
        """Takes a client's request, to be answered now or later through `io`."""

    def status(self) -> Status | None:
        """Describes the node, so that Figure 3 can be checked after every call."""
        return None

    def idle_ticks(self) -> int:
        """Returns how many of the next ticks will only count down. This makes the tests faster."""
        return 0


class Store:
    """The state machine: the keys, and each client's last number and result (§8)."""

    def __init__(self) -> None:
        self.data: dict[str, str] = {}
        self.sessions: dict[int, tuple[int, str | None]] = {}

    def execute(self, request: Request) -> str | None:
        """Executes a request, unless it is a retry. Returns the last result of its client."""
        number, result = self.sessions.get(request["client"], (0, None))
        if request["number"] <= number:
            return result

        op, key, value = request["op"], request["key"], request["value"] or ""
        if op == "put":
            self.data[key] = value
        elif op == "append":
            self.data[key] = self.data.get(key, "") + value
        elif op == "delete":
            self.data.pop(key, None)

        result = self.data.get(key) if op in ("get", "append") else None
        self.sessions[request["client"]] = (request["number"], result)
        return result


def serve(kind: type[Node[Message]]) -> None:
    """Answers the calls on standard input until it ends. Print your own output to standard error."""
    faulthandler.enable()
    sys.stdin.readline()
    hello = {
        "protocol": 1,
        "election_ticks": kind.ELECTION_TICKS,
        "trusts_clocks": kind.TRUSTS_CLOCKS,
        "has_disk": kind.HAS_DISK,
        "snapshots": kind.SNAPSHOTS,
    }
    _reply(json.dumps(hello))

    node: Node[Message] | None = None
    for line in sys.stdin:
        try:
            node = _call(kind, node, line)
            effects, status = ",".join(node.io.effects), json.dumps(node.status())
            idle = max(0, node.idle_ticks())
            node.io.effects.clear()
        except (Exception, SystemExit):  # noqa: BLE001, since the suite reports any mistake of the node
            _reply(json.dumps({"error": traceback.format_exc()}))
        else:
            _reply(f'{{"effects":[{effects}],"status":{status},"idle":{idle}}}')


def _call(kind: type[Node[Message]], node: Node[Message] | None, line: str) -> Node[Message]:
    """Passes a call to the node, and returns the node that runs afterwards."""
    call = json.loads(line)
    name = call.pop("call")
    if node is None or name == "start":
        files = {file: b64decode(data) for file, data in call["files"].items()}
        return kind(Io(call["id"], call["peers"], call["seed"], call["log_limit"], files))

    for _ in range(call.pop("skipped", 0)):
        node.tick()
    if name == "tick":
        node.tick()
    elif name == "receive":
        node.receive(call["from"], call["message"])
    else:
        node.request(call)
    return node


def _reply(line: str) -> None:
    sys.stdout.write(line + "\n")
    sys.stdout.flush()
