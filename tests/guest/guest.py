"""Boots Debian's kernel in QEMU, and runs shell commands on its console.

The guest is emulated, so it needs no KVM, and it can't reach any network. `.ci/gate/guest.sh`
unpacks QEMU, the kernel and BusyBox into the folder that GUEST_TOOLS names.
"""

import os
import re
import select
import shutil
import subprocess
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

TOOLS = Path(os.environ["GUEST_TOOLS"])

# Every wait is for an event. This limit only ends a run that hangs.
HANG_SECONDS = 900

# The console must run this loop.
SHELL = 'stty -echo; echo READY; while read -r line; do eval "$line" </dev/null; status=$?; done'

# These spare an emulated CPU some work, and keep the kernel from taking its slowness for a fault.
KERNEL_OPTIONS = (
    "console=ttyS0 loglevel=1 no_timer_check mitigations=off cryptomgr.notests norandmaps "
    "tsc=reliable nowatchdog"
)


class Failure(Exception):
    """A check that doesn't hold."""


class Guest:
    """The console of a running guest."""

    def __init__(self, qemu: "subprocess.Popen[bytes]") -> None:
        assert qemu.stdin and qemu.stdout
        self.input = qemu.stdin
        self.output = qemu.stdout
        self.read("READY")
        assert not self.attempt("false")[0], "the console must report failures"

    def run(self, script: str) -> str:
        """Returns the output of a script, whose last command must succeed."""
        is_ok, output = self.attempt(script)
        if not is_ok:
            raise Failure(f"`{script}` has failed: {output}")
        return output

    def attempt(self, script: str) -> tuple[bool, str]:
        """Returns whether a script has succeeded, and its output. Each line is a whole command."""
        self.input.write(f"{script}\necho EXIT-$status\n".encode())
        output, status = self.read(r"EXIT-\d+")
        return status == "EXIT-0", output

    def read(self, pattern: str) -> tuple[str, str]:
        """Waits for a line that ends in the pattern. Returns the output before it, and the match."""
        text = ""
        while not (match := re.search(f"({pattern})\n", text)):
            is_readable = select.select([self.output], [], [], HANG_SECONDS)[0]
            more = self.output.read(65536) if is_readable else b""
            if not more:
                raise EOFError(f"the guest has ended or hangs, after this output: {text}")
            text += more.decode(errors="replace").replace("\r", "")
        return text[: match.start()].strip(), match[1]


@contextmanager
def boot(
    options: Sequence[str],
    script: str = SHELL,
    modules: Sequence[str] = (),
    files: Sequence[Path] = (),
    kernel_options: str = "",
) -> Iterator[Guest]:
    """Starts QEMU with these options. The guest loads the modules, and then runs the script."""
    with tempfile.TemporaryDirectory() as scratch:
        command = [
            *("qemu-system-x86_64", "-accel", "tcg", "-m", "2048", "-nodefaults"),
            *("-display", "none", "-serial", "stdio", *options),
            *("-L", f"{TOOLS}/usr/share/qemu", "-L", f"{TOOLS}/usr/share/seabios"),
            *("-kernel", str(next(TOOLS.glob("boot/vmlinuz*")))),
            *("-initrd", str(ram_disk(Path(scratch), script, modules, files))),
            *("-append", f"{KERNEL_OPTIONS} {kernel_options}"),
        ]
        pipe = subprocess.PIPE
        with subprocess.Popen(command, stdin=pipe, stdout=pipe, bufsize=0) as qemu:
            try:
                yield Guest(qemu)
            finally:
                qemu.kill()


def drive(image: Path) -> list[str]:
    """Returns QEMU's options for a disk in a file."""
    return ["-drive", f"file={image},format=raw,if=virtio,cache=unsafe"]


def ram_disk(scratch: Path, script: str, modules: Sequence[str], files: Sequence[Path]) -> Path:
    """Packs BusyBox and the files into /bin, with the libraries that they need."""
    root = scratch / "root"
    for name in ["bin", "dev", "proc", "sys", "mnt"]:
        (root / name).mkdir(parents=True)

    for file in [next(TOOLS.glob("**/bin/busybox")), *files]:
        shutil.copy(file, root / "bin")
        needs = subprocess.run(["ldd", file], capture_output=True, text=True, check=False)
        for library in re.findall(r"(/\S+) \(", needs.stdout):
            subprocess.run(["cp", "--parents", library, root], check=True)

    order: list[str] = []
    for name in ["virtio_pci", "virtio_blk", *modules]:
        add_module(root, name, order)
    (root / "init").write_text(
        "#!/bin/busybox sh\n"
        "/bin/busybox --install -s /bin\n"
        "mount -t devtmpfs dev /dev; mount -t proc proc /proc; mount -t sysfs sys /sys\n"
        f"for module in {' '.join(order)}; do insmod /$module.ko; done\n"
        f"{script}\n"
    )

    pack = "chmod 755 . init && find . | bin/busybox cpio -o -H newc >../initrd"
    subprocess.run(pack, shell=True, cwd=root, check=True, capture_output=True)
    return scratch / "initrd"


def add_module(root: Path, name: str, order: list[str]) -> None:
    """Copies a module after those that it depends on, unless it is built into the kernel."""
    name = name.replace("-", "_")
    found = next(TOOLS.glob(f"**/{name.replace('_', '[-_]')}.ko*"), None)
    if not found or name in order:
        return

    code = subprocess.check_output(["xz", "--decompress", "--stdout", "--force", found])
    (root / f"{name}.ko").write_bytes(code)
    for other in re.findall(rb"\0depends=([^\0]*)", code)[0].decode().split(","):
        if other:
            add_module(root, other, order)
    order.append(name)
