"""Stores in the guest, and a client that notes what they have promised, and when."""

import itertools
import math
import random
import re
import socket
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress

from disk import Disk, Image
from guest import HANG_SECONDS, Failure, Guest

Reply = bytes | list["Reply"] | None

# The writes take turns to overwrite this many values.
SLOTS = 16


class Refused(Exception):
    """An error from a store."""


class Connection:
    def __init__(self, link: socket.socket) -> None:
        self.link = link
        self.replies = link.makefile("rb")

    def call(self, *words: bytes | str | int) -> Reply:
        encoded = [word if isinstance(word, bytes) else str(word).encode() for word in words]
        strings = [b"$%d\r\n%s\r\n" % (len(word), word) for word in encoded]
        self.link.sendall(b"*%d\r\n" % len(words) + b"".join(strings))
        return self.reply()

    def get(self, keys: list[str]) -> list[bytes | None]:
        values = self.call("MGET", *keys)
        assert isinstance(values, list)
        return [value if isinstance(value, bytes) else None for value in values]

    def reply(self) -> Reply:
        line = self.replies.readline().rstrip()
        match line[:1]:
            case b"":
                raise ConnectionError("the store has closed the connection")
            case b"-":
                raise Refused(line[1:].decode())
            case b"*":
                return [self.reply() for _ in range(int(line[1:]))]
            case b"$":
                size = int(line[1:])
                return None if size < 0 else self.replies.read(size + 2)[:-2]
            case _:
                return line[1:]


def value(number: int) -> bytes:
    """Sizes change in phases, since only a series of small records makes the log prepare pages."""
    rng = random.Random(number)
    size_max = [300, 300, 300, 30_000, 600_000][number // 40 % 5]
    return b"%d:" % number + rng.randbytes(rng.randrange(size_max))


def is_written_by(found: bytes, numbers: list[int]) -> bool:
    return any(found.startswith(b"%d:" % number) and found == value(number) for number in numbers)


class Stores:
    """The stores on the guest's disk. Store N has the folder /mnt/N, and the port 700N."""

    def __init__(self, guest: Guest, disk: Disk, system: str, ports: dict[int, int]) -> None:
        self.guest = guest
        self.disk = disk
        self.system = system
        # The port of this machine that leads to each store.
        self.ports = ports
        self.environment = ""
        self.running: list[int] = []
        self.numbers: Iterator[int] = itertools.count()
        # When each write was sent, and when it was acknowledged.
        self.sent: dict[int, float] = {}
        self.acknowledged: dict[int, float] = {}
        # What a client was told, each with the first moment at which a cut must not undo it.
        self.promises: dict[str, int] = {}

    @contextmanager
    def mounted(self, image: Image) -> Iterator[None]:
        """Mounts an image, as after a boot. Afterwards, the kernel remembers nothing of it."""
        self.disk.insert(image)
        self.guest.run(f"rm -f /*.log; mount -t {self.system} /dev/vda /mnt")
        try:
            yield
        finally:
            self.kill(*self.running)
            self.guest.run("umount /mnt && blockdev --flushbufs /dev/vda")
            if self.system == "btrfs":
                self.guest.run("rmmod btrfs && insmod /btrfs.ko")

    def start(self, *stores: int, options: str = "") -> None:
        for store in stores:
            self.guest.run(
                f"{self.environment} raftkv server --data /mnt/{store} --listen 0.0.0.0:700{store} "
                f"--metrics 127.0.0.1:790{store} --no-tls --no-password --election-timeout 2s "
                f"{options} >>/{store}.log 2>&1 & pid{store}=$!"
            )
            self.running.append(store)

    def kill(self, *stores: int) -> None:
        for store in stores:
            self.guest.attempt(f"kill -9 $pid{store}; wait $pid{store}")
            self.running.remove(store)

    def has_exited(self) -> bool:
        return not all(self.guest.attempt(f"kill -0 $pid{store}")[0] for store in self.running)

    def logs(self) -> str:
        return self.guest.attempt("tail -n 5 /*.log")[1]

    def metric(self, store: int, name: str) -> int:
        page = f"wget -qO - http://127.0.0.1:790{store}/metrics"
        return int(self.guest.run(f"{page} | grep ^raftkv_{name}").split()[1])

    @contextmanager
    def connect(self) -> Iterator[Connection]:
        address = ("127.0.0.1", self.ports[self.running[0]])
        with socket.create_connection(address, HANG_SECONDS) as link:
            connection = Connection(link)
            with connection.replies:
                yield connection

    def until(self, what: str, attempt: Callable[[], object]) -> None:
        """Repeats an attempt until it returns a true value. No store may exit in the meantime."""
        deadline = time.monotonic() + HANG_SECONDS
        while not self.has_exited() and time.monotonic() < deadline:
            with suppress(ConnectionError, Refused):
                if attempt():
                    return
            time.sleep(0.2)
        raise Failure(f"waited in vain for {what}:\n{self.logs()}")

    def call(self, *words: bytes | str | int) -> Reply:
        with self.connect() as connection:
            return connection.call(*words)

    def promise(self, fact: str) -> None:
        self.promises.setdefault(fact, self.disk.recording.now())

    def write_one(self, connection: Connection) -> None:
        """Adds a key of its own, and overwrites a value in the same transaction."""
        number = next(self.numbers)
        self.sent[number] = time.monotonic()
        connection.call("MSET", number, "", f"value{number % SLOTS}", value(number))
        self.acknowledged[number] = time.monotonic()
        self.promise(f"write {number}")

    def latest(self, numbers: list[int]) -> list[int]:
        """Returns those of these writes that may have come last, since clients run at once."""
        last = max((self.sent[number] for number in numbers), default=0)
        return [number for number in numbers if self.acknowledged.get(number, math.inf) >= last]

    def write(self, count: int) -> None:
        """Lets three clients try this many writes in all. A write that fails promises nothing."""

        def client(count: int) -> None:
            with self.connect() as connection:
                for _ in range(count):
                    with suppress(Refused):
                        self.write_one(connection)

        with ThreadPoolExecutor() as pool:
            list(pool.map(client, [count // 3] * 3))

    def write_until(self, what: str, is_done: Callable[[], object]) -> None:
        def attempt() -> object:
            self.write(30)
            return is_done()

        self.until(what, attempt)

    def serve(self) -> None:
        self.until("a write", lambda: self.call("SET", "probe", ""))

    def read(self) -> set[str]:
        """Waits until the stores serve reads, and returns the facts that hold."""
        numbers = range(next(self.numbers) + 1)
        facts: set[str] = set()

        def attempt() -> bool:
            with self.connect() as connection:
                keys = connection.get([str(number) for number in numbers])
                values = connection.get([f"value{slot}" for slot in range(SLOTS)])
                doomed = connection.get(["doomed"])[0]
                regions = str(connection.call("CTL", "REGIONS"))

            written = {number for number in numbers if keys[number] is not None}
            for slot, found in enumerate(values):
                writers = [number for number in written if number % SLOTS == slot]
                if not (is_written_by(found, self.latest(writers)) if found else not writers):
                    raise Failure(f"value{slot} is not what its last write has set")

            facts.update(f"write {number}" for number in written)
            facts.update(f"split {key}" for key in re.findall(r'start="(\w+)"', regions))
            facts.update([] if doomed else ["delete"])
            return True

        self.until("a read", attempt)
        return facts
