"""Checks that stores start by themselves after a power cut, with all that they have promised.

Each scenario runs once, while the disk records it. The guest then mounts what cuts at some of its
moments would have left, and starts the stores again. The kernel and its file system are real. The
seed chooses the cuts, but the guest's timing makes each recording different.
"""

import argparse
import itertools
import random
import socket
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from disk import BLOCK, SIZE, Disk, Image, Recording
from guest import SHELL, TOOLS, Failure, boot
from stores import Refused, Stores, value

FOUNDER = "--id 1 --peers 1=127.0.0.1:8001"
FOUNDERS = "--peers 1=127.0.0.1:8001,2=127.0.0.1:8002,3=127.0.0.1:8003"

# How these files begin.
SEGMENT = b"rkvwal\r\n"
CHECKPOINT = b"raftkv checkpoint "
SNAPSHOT = b"raftkv snapshot "


def start_first(stores: Stores, moment: int) -> None:
    stores.start(1)


@dataclass(frozen=True)
class Plan:
    """Where to cut a scenario, and how its stores come back."""

    # The moments of each event. The cuts take turns among the events.
    events: dict[str, Sequence[int]]
    restart: Callable[[Stores, int], None] = start_first


Scenario = Callable[[Stores], Plan]


def writes(stores: Stores) -> Plan:
    """A single store fills segments of its log, and takes checkpoints."""
    recording = stores.disk.recording
    first = found(stores)
    stores.write(900)
    stores.write_until("a new segment", lambda: recording.moments_with(SEGMENT, first))
    stores.write_until("a checkpoint", lambda: recording.moments_with(CHECKPOINT, first))
    print_cost_of_small_writes(stores)
    return Plan(
        {
            "a new segment": around(recording, SEGMENT, first),
            "a checkpoint": around(recording, CHECKPOINT, first),
            "writes": since(recording, first),
        }
    )


def recovery(stores: Stores) -> Plan:
    """The file system and the store recover from a cut of `writes`, and the store goes on."""
    recording = stores.disk.recording
    stores.start(1)
    for fact in stores.read():
        stores.promise(fact)
    start = since(recording, 0)
    stores.write(150)
    return Plan({"the start": start, "writes": since(recording, start[-1])})


def snapshot(stores: Stores) -> Plan:
    """Store 3 installs a snapshot, and then has the only copy of new writes apart from store 1."""
    recording = stores.disk.recording
    for store in [1, 2, 3]:
        stores.start(store, options=f"--id {store} {FOUNDERS}")
    stores.serve()
    stores.write(30)
    stores.kill(3)
    stores.serve()

    missed = stores.metric(1, "raft_last_index") + 1
    stores.write_until("a short log", lambda: stores.metric(1, "raft_compacted_index") > missed)
    stores.kill(2)
    first = recording.now()
    stores.start(3)
    stores.serve()
    installation = since(recording, first)
    stores.write(30)
    if not stores.metric(3, "snapshot_installs_total"):
        raise Failure("store 3 has caught up without a snapshot")

    stores.write_until("a checkpoint", lambda: not stores.guest.attempt("ls /mnt/3/snapshot-*")[0])
    events = {
        "the snapshot's file": around(recording, SNAPSHOT, first),
        "the installation": installation,
        "writes after the snapshot": since(recording, installation[-1]),
    }
    return Plan(events, lambda stores, _: stores.start(2, 3))


def split(stores: Stores) -> Plan:
    """A store splits three times. Its writes then are transactions across regions."""
    recording = stores.disk.recording
    found(stores)
    splits = []
    for key in ["m", "value3", "5"]:
        stores.write(45)
        start = recording.now()
        stores.until("a split", partial(stores.call, "CTL", "SPLIT", key))
        stores.promise(f"split {key}")
        splits.append(since(recording, start))
    stores.write(45)
    events: dict[str, Sequence[int]] = {
        "the first split": splits[0],
        "a later split": [*splits[1], *splits[2]],
        "writes": since(recording, splits[0][-1]),
    }
    return Plan(events)


def restore(stores: Stores) -> Plan:
    """`restore` leaves a whole store, or a directory in which none starts."""
    recording = stores.disk.recording
    command = f"raftkv restore /mnt/backup /mnt/1 {FOUNDER}"
    found(stores)
    stores.write(210)
    stores.guest.run("raftkv backup /mnt/backup --address 127.0.0.1:7001")
    stores.kill(1)
    stores.guest.run("rm -r /mnt/1 && sync")

    first = recording.now()
    stores.guest.run(command)
    returned = recording.now()
    stores.start(1)
    stores.serve()

    def restart(stores: Stores, moment: int) -> None:
        stores.start(1)
        try:
            stores.read()
        except Failure:
            if moment >= returned or not stores.has_exited():
                raise
            stores.kill(1)
            stores.guest.run(f"rm -rf /mnt/1 && {command}")
            stores.start(1)

    events: dict[str, Sequence[int]] = {
        "the restore": range(first, returned),
        "its return": [returned],
        "the first start": since(recording, returned),
    }
    return Plan(events, restart)


def full_disk(stores: Stores) -> Plan:
    """Another file takes all free space, until the store has refused writes and restarted."""
    recording = stores.disk.recording
    # With copy-on-write, a full disk stops the store, and it only starts again with room.
    survives = stores.system != "btrfs"
    found(stores)
    stores.until("a write", lambda: stores.call("SET", "doomed", "yes"))
    stores.write(210)
    stores.guest.run(
        "for size in 64M 4M 256K 4K; do while fallocate -l $size $(mktemp /mnt/ballast.XXXXXX); "
        "do :; done; done 2>/dev/null; sync"
    )

    first = recording.now()
    try:
        stores.until("a refusal", lambda: is_full(stores))
    except Failure:
        if survives or not stores.has_exited() or "No space left" not in stores.logs():
            raise
    events: dict[str, Sequence[int]] = {"the last writes": since(recording, first)}
    if survives:
        first = recording.now()
        stores.kill(1)
        stores.start(1)
        stores.until("a delete", lambda: stores.call("DEL", "doomed"))
        stores.promise("delete")
        events["a start on the full disk"] = since(recording, first)

    first = recording.now()
    stores.guest.run("rm /mnt/ballast.*")
    if not survives:
        stores.kill(1)
        stores.start(1)
    stores.serve()
    stores.write(60)
    events["the return of space"] = since(recording, first)

    def restart(stores: Stores, moment: int) -> None:
        if not survives:
            stores.guest.run("rm -f /mnt/ballast.*; sync")
        stores.start(1)

    return Plan(events, restart)


def small_writes(stores: Stores) -> Plan:
    """For the control. No later segment or checkpoint tells the store that its log is too short."""
    first = found(stores)
    stores.numbers = (number for number in stores.numbers if len(value(number)) < BLOCK)
    with stores.connect() as connection:
        for _ in range(300):
            stores.write_one(connection)
    return Plan({"writes": since(stores.disk.recording, first)})


def is_full(stores: Stores) -> bool:
    """Writes until an error. Returns true if the store has refused for lack of space."""
    try:
        with stores.connect() as connection:
            while True:
                stores.write_one(connection)
    except Refused as error:
        return str(error).startswith("OOM")


def found(stores: Stores) -> int:
    """Creates a cluster of store 1, and returns the moment from which it serves."""
    stores.guest.run(f"raftkv init /mnt/1 {FOUNDER}")
    stores.start(1)
    stores.serve()
    return stores.disk.recording.now()


def since(recording: Recording, first: int) -> range:
    return range(first, recording.now() + 1)


def around(recording: Recording, mark: bytes, first: int) -> list[int]:
    """Returns the moments at which a file of this kind was begun, and the next few."""
    starts = recording.moments_with(mark, first)
    return [moment for start in starts for moment in since(recording, start)[:5]]


def print_cost_of_small_writes(stores: Stores) -> None:
    """Prints the median of what reaches the disk, which leaves out work in the background."""
    recording = stores.disk.recording
    sizes = []
    with stores.connect() as connection:
        for _ in range(101):
            first = recording.now()
            connection.call("SET", "small", bytes(256))
            sizes.append(sum(map(recording.size, range(first, recording.now()))))
    print(f"  a SET of 256 bytes writes {sorted(sizes)[50] / 1024:g} KiB to the disk")


SCENARIOS: dict[str, Scenario] = {
    scenario.__name__: scenario
    for scenario in [writes, recovery, snapshot, split, restore, full_disk]
}


@dataclass(frozen=True)
class Cut:
    event: str
    moment: int
    image: Image
    promises: set[str]


def cuts(stores: Stores, recording: Recording, plan: Plan, rng: random.Random) -> Iterator[Cut]:
    """Yields cuts for ever. The first one comes last in time, and loses all unflushed writes."""
    promises = dict(stores.promises)

    def cut(event: str, moment: int, share: float) -> Cut:
        image = recording.cut(moment, share, rng.choice([512, BLOCK, SIZE]), rng)
        return Cut(event, moment, image, {fact for fact, at in promises.items() if at <= moment})

    yield cut("the end", recording.now(), 0)
    for event, moments in itertools.cycle(plan.events.items()):
        # Larger writes can tear in more ways.
        weights = [1 + min(recording.size(moment), 32768) for moment in moments]
        yield cut(event, rng.choices(moments, weights)[0], rng.choice([0, 0.5, 0.5, 0.9, 0.99, 1]))


def record(stores: Stores, scenario: Scenario, start: Cut) -> tuple[Recording, Plan]:
    """Runs a scenario, and returns what the disk has seen by its end."""
    stores.promises = dict.fromkeys(start.promises, 0)
    with stores.mounted(start.image):
        plan = scenario(stores)
        recording = Recording(start.image)
        recording.writes = [list(writes) for writes in stores.disk.recording.writes]
    return recording, plan


def lost_by(stores: Stores, plan: Plan, cut: Cut) -> set[str]:
    """Starts the stores after a cut, and returns the promises that they have broken."""
    with stores.mounted(cut.image):
        plan.restart(stores, cut.moment)
        return cut.promises - stores.read()


def check(stores: Stores, empty: Cut, names: list[str], count: int, seed: int) -> bool:
    """Returns true if no cut of these scenarios loses anything."""
    torn = empty
    failures = 0
    for name in names:
        print(name)
        recording, plan = record(stores, SCENARIOS[name], torn if name == "recovery" else empty)
        rng = random.Random(f"{seed} {stores.system} {name}")
        for cut in itertools.islice(cuts(stores, recording, plan, rng), count):
            try:
                lost = lost_by(stores, plan, cut)
                verdict = f"LOST {len(lost)}, such as {min(lost)}" if lost else "ok"
            except Failure as failure:
                verdict = f"FAILED: {failure}"
            print(f"  {cut.event}, flush {cut.moment}, {len(cut.promises)} promises: {verdict}")

            if verdict != "ok":
                failures += 1
                path = TOOLS / f"failed-{stores.system}-{name}-{cut.moment}.img"
                cut.image.save(path)
                print(f"  The disk after that cut is in {path}")
            elif name == "writes":
                torn = cut
    print(f"{failures} of {count * len(names)} cuts have failed on {stores.system}, seed {seed}")
    return failures == 0


def control(stores: Stores, empty: Cut, seed: int) -> bool:
    """Returns true if stores without `msync` lose writes in silence. Else `check` proves nothing."""
    stores.environment = "LD_PRELOAD=/bin/skip_msync.so"
    # On a slow machine, the kernel would otherwise write the pages by itself.
    stores.guest.run("echo 0 >/proc/sys/vm/dirty_writeback_centisecs")
    recording, plan = record(stores, small_writes, empty)
    for cut in itertools.islice(cuts(stores, recording, plan, random.Random(seed)), 10):
        try:
            if lost := lost_by(stores, plan, cut):
                print(f"The control has lost {len(lost)} of {len(cut.promises)} writes, as it must")
                return True
        except Failure as failure:
            print(f"  {cut.event}, flush {cut.moment}: no silent loss, but {failure}")
    print("FAILED: the control has lost nothing in silence")
    return False


@contextmanager
def stores_in_guest(program: Path, system: str, scratch: Path) -> Iterator[Stores]:
    library = scratch / "skip_msync.so"
    source = Path(__file__).with_name("skip_msync.c")
    subprocess.run(
        ["cc", "-shared", "-fPIC", "-Wall", "-Werror", source, "-o", library], check=True
    )
    (scratch / "raftkv").symlink_to(program.resolve())

    with ExitStack() as stack:
        free = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(2)]
        ports = {store: port.getsockname()[1] for store, port in enumerate(free, 1)}
    forwards = [f"hostfwd=tcp:127.0.0.1:{port}-:700{store}" for store, port in ports.items()]
    network = ["-nic", ",".join(["user,model=virtio,restrict=on,ipv6=off", *forwards])]

    disk = Disk(scratch / "disk")
    # QEMU forwards ports to this address.
    script = f"ip link set lo up; ip link set eth0 up; ip addr add 10.0.2.15/24 dev eth0\n{SHELL}"
    modules = ["virtio_net", "crc32c_generic", system]
    with boot([*disk.options, *network], script, modules, [scratch / "raftkv", library]) as guest:
        yield Stores(guest, disk, system, ports)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("program", type=Path)
    parser.add_argument("system", choices=["ext4", "xfs", "btrfs"])
    parser.add_argument("--seed", type=int, default=random.getrandbits(32))
    parser.add_argument("--cuts", type=int, default=7, help="for each scenario")
    parser.add_argument("--only", nargs="+", choices=SCENARIOS, default=list(SCENARIOS))
    parser.add_argument("--control", action="store_true", help="skip `msync`, and expect a loss")
    args = parser.parse_args()
    if "recovery" in args.only and "writes" not in args.only[: args.only.index("recovery")]:
        parser.error("recovery must come after writes")

    with tempfile.TemporaryDirectory() as folder:
        empty = Cut("mkfs", 0, Image.formatted(args.system, Path(folder)), set())
        with stores_in_guest(args.program, args.system, Path(folder)) as stores:
            print(f"Linux {stores.guest.run('uname -r')}, {args.system}, seed {args.seed}")
            if args.control:
                holds = control(stores, empty, args.seed)
            else:
                holds = check(stores, empty, args.only, args.cuts, args.seed)
    sys.exit(not holds)


if __name__ == "__main__":
    main()
