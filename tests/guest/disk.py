"""A disk for the guest that records each write and flush, and what a power cut leaves of them.

It is a model of a drive with a volatile cache. A flush makes all earlier writes durable. Any sectors
of the writes since then may be lost, and a sector is either old or new.
"""

import random
import socket
import struct
import subprocess
import threading
import time
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

SIZE = 1 << 30
BLOCK = 4096
ZEROS = bytes(BLOCK)

READ, WRITE, FLUSH = 0, 1, 3


@dataclass(frozen=True)
class Write:
    offset: int
    data: bytes


class Image:
    """The content of a disk. Copies share their blocks."""

    def __init__(self, blocks: dict[int, bytes]) -> None:
        self.blocks = blocks

    @staticmethod
    def formatted(system: str, scratch: Path) -> "Image":
        """Returns an empty file system."""
        path = scratch / "empty.img"
        with path.open("wb") as file:
            file.truncate(SIZE)
        # Without a reserve for root, a full disk is full for the store too.
        options = ["-m0", "-Elazy_itable_init=0"] if system == "ext4" else []
        subprocess.run([f"mkfs.{system}", "-q", *options, path], check=True, stdout=subprocess.PIPE)
        with path.open("rb") as file:
            blocks = enumerate(iter(lambda: file.read(BLOCK), b""))
            return Image({number: block for number, block in blocks if block != ZEROS})

    def copy(self) -> "Image":
        return Image(dict(self.blocks))

    def read(self, offset: int, size: int) -> bytes:
        first, skip = divmod(offset, BLOCK)
        numbers = range(first, (offset + size + BLOCK - 1) // BLOCK)
        return b"".join(self.blocks.get(number, ZEROS) for number in numbers)[skip : skip + size]

    def write(self, offset: int, data: bytes) -> None:
        done = 0
        while done < len(data):
            number, skip = divmod(offset + done, BLOCK)
            piece = data[done : done + BLOCK - skip]
            old = self.blocks.get(number, ZEROS)
            self.blocks[number] = old[:skip] + piece + old[skip + len(piece) :]
            done += len(piece)

    def save(self, path: Path) -> None:
        with path.open("wb") as file:
            file.truncate(SIZE)
            for number, block in self.blocks.items():
                file.seek(number * BLOCK)
                file.write(block)


class Recording:
    """What was written to an image. A moment is the number of flushes that have completed."""

    def __init__(self, start: Image) -> None:
        self.start = start
        # The writes of each moment.
        self.writes: list[list[Write]] = [[]]

    def now(self) -> int:
        return len(self.writes) - 1

    def size(self, moment: int) -> int:
        return sum(len(write.data) for write in self.writes[moment])

    def moments_with(self, mark: bytes, first: int) -> list[int]:
        """Returns the moments from `first` on at which these bytes were written."""
        moments = range(first, len(self.writes))
        return [at for at in moments if any(mark in write.data for write in self.writes[at])]

    def cut(self, moment: int, share: float, unit: int, rng: random.Random) -> Image:
        """Returns the disk after a cut that keeps a share of the moment's writes, in such units."""
        image = self.start.copy()
        for writes in self.writes[:moment]:
            for write in writes:
                image.write(write.offset, write.data)

        for write in self.writes[moment]:
            for skip in range(0, len(write.data), unit):
                if rng.random() < share:
                    image.write(write.offset + skip, write.data[skip : skip + unit])
        return image


class Disk:
    """Serves an image to QEMU over a Unix socket, in the old style of the NBD protocol."""

    def __init__(self, path: Path) -> None:
        self.options = ["-drive", f"file=nbd:unix:{path},format=raw,if=virtio"]
        self.insert(Image({}))
        listener = socket.create_server(str(path), family=socket.AF_UNIX)
        threading.Thread(target=self.serve, args=[listener], daemon=True).start()

    def insert(self, image: Image) -> None:
        """Replaces the content, which the guest must not have mounted, and starts a new recording."""
        self.image = image.copy()
        self.recording = Recording(image)

    def serve(self, listener: socket.socket) -> None:
        link = listener.accept()[0]
        can_flush = 0b101
        link.sendall(struct.pack(">8sQQI124x", b"NBDMAGIC", 0x420281861253, SIZE, can_flush))
        requests = link.makefile("rb")
        with suppress(ConnectionError):
            while len(header := requests.read(28)) == 28:
                kind, handle, offset, size = struct.unpack(">6xHQQI", header)
                reply = struct.pack(">IIQ", 0x67446698, 0, handle)
                if kind == READ:
                    reply += self.image.read(offset, size)
                elif kind == WRITE:
                    data = requests.read(size)
                    self.recording.writes[-1].append(Write(offset, data))
                    self.image.write(offset, data)
                elif kind == FLUSH:
                    # Lets an acknowledgement that doesn't wait for the flush arrive first.
                    time.sleep(0.002)
                    self.recording.writes.append([])
                link.sendall(reply)
