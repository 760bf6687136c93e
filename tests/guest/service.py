"""Runs the Debian package under systemd, as "As a service" in docs/server/installation.md says.

Each scenario boots a fresh copy of Debian, with an empty volume as its second disk.
"""

import argparse
import re
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from guest import HANG_SECONDS, SHELL, Guest, boot, drive

DATA = "/var/lib/raftkv"
FOUNDER = "--id 1 --peers 1=127.0.0.1:8001"
ACCESS = "--password-file /etc/raftkv/password --tls /etc/raftkv/tls"

# What `DynamicUser` implies. A unit with a system user has to ask for each of them.
HARDENING = "RemoveIPC,PrivateTmp,NoNewPrivileges,RestrictSUIDSGID,ProtectSystem,ProtectHome"

FUNCTIONS = f"""
ask() {{ REDISCLI_AUTH=$(cat /etc/raftkv/password) redis-cli -p 7001 --raw \
    --tls --cacert /etc/raftkv/tls/ca.pem "$@"; }}
await() {{ local end=$((SECONDS + {HANG_SECONDS // 3})); \
    until eval "$1" >/dev/null 2>&1 || ((SECONDS > end)); do sleep 0.5; done; eval "$1"; }}
show() {{ systemctl show raftkv --value -p "$1"; }}
state() {{ echo "$(show SubState), code $(show ExecMainStatus), $(show NRestarts) restarts"; }}
journal() {{ journalctl --sync; journalctl -u raftkv -o cat --cursor-file /run/cursor; }}
page() {{ (exec 3<>/dev/tcp/127.0.0.1/7901; printf 'GET %s HTTP/1.0\\r\\n\\r\\n' $1 >&3; cat <&3); }}
"""

BOOT_FILES = {
    "console": SHELL,
    "default.target": "[Unit]\nWants=console.service multi-user.target",
    "console.service": "[Service]\nExecStart=bash /opt/console\nStandardInput=tty\n"
    "TTYPath=/dev/ttyS0\nTTYReset=no\nEnvironment=TERM=dumb SYSTEMD_PAGER=",
}

BOOT = """
mount /dev/vda /mnt; cd /bin
cp -n console new.deb old.deb /mnt/opt; cp default.target console.service /mnt/etc/systemd/system
cd /; exec switch_root /mnt /sbin/init
"""

SYSTEMD_OPTIONS = (
    "systemd.show_status=0 systemd.firstboot=0 systemd.mask=getty.target systemd.mask=timers.target "
    f"systemd.default_timeout_start_sec={HANG_SECONDS}"
)


class Machine:
    """A guest with systemd, and the checks that have failed on it."""

    def __init__(self, guest: Guest) -> None:
        self.guest = guest
        self.failures = 0
        guest.run(FUNCTIONS)

    def check(self, name: str, script: str, expected: str) -> None:
        """Runs the script, whose output must match the pattern."""
        _, output = self.guest.attempt(script)
        if re.search(expected, output, re.DOTALL):
            print(f"  {name}: ok")
        else:
            self.failures += 1
            journal = self.guest.run("journal | tail -n 15")
            print(f"  {name}: FAILED. Expected {expected!r} in:\n{output}\nJournal:\n{journal}")

    def install(self, package: str) -> None:
        """Installs a package, and configures a single founder with a password and TLS."""
        self.guest.run(f"dpkg -i /opt/{package}.deb")
        self.guest.run("(umask 077; echo first >/etc/raftkv/password)")
        self.guest.run("raftkv cert /etc/raftkv/tls 127.0.0.1")
        self.guest.run("sed -i -E 's/^#(RAFTKV_(TLS|METRICS)=)/\\1/' /etc/default/raftkv")
        options = "LISTEN=127.0.0.1:7001 ID=1 PEERS=1=127.0.0.1:8001 ELECTION_TIMEOUT=5s"
        self.guest.run(f"printf 'RAFTKV_%s\\n' {options} >>/etc/default/raftkv")

    def add_volume(self, path: str) -> None:
        """Mounts the volume. With `nofail`, a boot only waits for it if the service asks for that."""
        entry = f"/dev/vdb {path} ext4 nofail,x-systemd.device-timeout=0"
        self.guest.run(f"echo {entry} >>/etc/fstab; systemctl daemon-reload")
        self.guest.run(f"mkdir -p {path} && mount {path}")

    def reboot(self) -> None:
        self.guest.input.write(b"systemctl reboot\n")
        self.guest.read("READY")
        self.guest.run(FUNCTIONS)
        self.guest.attempt("systemctl is-system-running --wait")


def volume(machine: Machine) -> None:
    """A new store has a volume of its own."""
    check = machine.check
    machine.install("new")
    machine.add_volume(DATA)
    check(
        "the first start",
        f"raftkv init {DATA} {FOUNDER} && systemctl enable --now raftkv && ask set k kept",
        "OK$",
    )
    check("the data is on the volume", f"stat -c '%U %m' {DATA}/store", f"^raftkv {DATA}$")
    check(
        "the start mounts the volume",
        f"systemctl stop raftkv; umount {DATA}; systemctl start raftkv; ask get k",
        "^kept$",
    )
    check(
        "no start without the volume",
        f"""systemctl stop raftkv; umount {DATA}; sed -i s/ext4/xfs/ /etc/fstab
        systemctl daemon-reload; systemctl start raftkv; echo "code $?, files: $(ls -A {DATA})"
        sed -i s/xfs/ext4/ /etc/fstab; systemctl daemon-reload""",
        "dependency job.*code 1, files:$",
    )
    machine.reboot()
    check("a reboot", "ask get k", "^kept$")

    machine.guest.run(f"systemctl stop raftkv; rm {DATA}/*; chown root: {DATA}; umount {DATA}")
    machine.guest.run("sed -i /vdb/d /etc/fstab; echo RAFTKV_DATA=/srv >>/etc/default/raftkv")
    machine.guest.run("mkdir /etc/systemd/system/raftkv.service.d && cd $_")
    machine.guest.run(r"printf '[Service]\nReadWritePaths=/srv\n' >override.conf; cd /")
    machine.add_volume("/srv")
    check(
        "with the volume elsewhere, the error's advice works",
        f"""raftkv init /srv {FOUNDER}; systemctl start raftkv; journal | grep -o 'chown -R'
        chown -R raftkv: /srv && systemctl start raftkv && ask set k v""",
        "chown -R\nOK$",
    )


def operation(machine: Machine) -> None:
    """An operator restarts, repairs and replaces a store, and makes mistakes."""
    check = machine.check
    machine.install("new")
    check(
        "the first start",
        f"""raftkv init {DATA} {FOUNDER} && systemctl enable --now raftkv
        await 'ask set k kept | grep OK'""",
        "OK$",
    )
    check(
        "the journal's advice suits a service",
        "journal",
        "^(?!.*Ctrl-C).*--cacert /etc/raftkv/tls/ca.pem",
    )
    check("a restart returns once it serves", "systemctl restart raftkv; page /ready", "200 OK")
    check(
        "a new password and certificate",
        """echo second >/etc/raftkv/password; raftkv cert /etc/raftkv/tls
        systemctl restart raftkv; await 'ask get k | grep kept'""",
        "kept$",
    )
    check(
        "a reload",
        "systemctl reload raftkv; await 'journalctl -u raftkv | grep \"password stays the same\"'",
        "/run/credentials/raftkv.service/password still has the old one",
    )
    check(
        "a restart after a crash",
        """systemctl kill -s KILL raftkv; await 'state | grep "running.*1 restarts"'
        await 'ask get k | grep kept'""",
        "1 restarts\nkept$",
    )
    check(
        "backup, wal and recover",
        f"""raftkv backup /backup --address 127.0.0.1:7001 {ACCESS} && systemctl stop raftkv && \
        raftkv wal verify {DATA} && raftkv recover {DATA} --yes && systemctl start raftkv && \
        await 'ask get k | grep kept'""",
        "kept$",
    )

    machine.guest.run("systemctl stop raftkv")
    failed_start = """systemctl reset-failed; journal >/dev/null
        systemctl start raftkv; echo "start: $?"; await 'state | grep failed'; journal"""
    for file in ["password", "tls/ca.pem", "tls/store.pem", "tls/store-key.pem"]:
        path = f"/etc/raftkv/{file}"
        check(
            f"a start without {path} fails, and names it",
            f"mv {path} /opt/aside; {failed_start}; mv /opt/aside {path}",
            f"start: 1\nfailed, code 2, 0 restarts.*raftkv: {path} is missing",
        )
    check(
        "an unusable key is named",
        f"""key=/etc/raftkv/tls/store-key.pem; mv $key /opt/aside; echo junk >$key
        {failed_start}; mv /opt/aside $key""",
        "start: 1\nfailed, code 2.*raftkv: /etc/raftkv/tls/store-key.pem: there is no private key",
    )
    check(
        "a start without data fails",
        f"mkdir /opt/first; mv {DATA}/* /opt/first; {failed_start}",
        "start: 1\nfailed, code 2, 0 restarts.*there is no data",
    )

    # The first store is now started by hand, and the service plays others.
    start_first = f"""raftkv server --data /opt/first {ACCESS} --unset metrics \
        --listen 127.0.0.1:$port >/dev/null 2>&1 &"""
    check(
        "a start on a busy port fails, and is repeated",
        f"""raftkv restore /backup {DATA} {FOUNDER}; port=7001; {start_first}
        await 'ask ping | grep PONG'; systemctl start raftkv; echo "start: $?"; kill $!; wait
        await 'state | grep running'; await 'ask get k | grep kept'""",
        "start: 1\n.*running.*kept$",
    )
    machine.guest.run(f"systemctl stop raftkv; rm {DATA}/*")
    joins = "-e /^RAFTKV_ID/d -e s/^RAFTKV_PEERS.*/RAFTKV_JOIN=127.0.0.1:7002/"
    machine.guest.run(f"sed -i {joins} /etc/default/raftkv")
    waits = """journal >/dev/null; systemctl start --no-block raftkv
        await 'journal | grep "still trying to join"'"""
    check(
        "a store that is stopped while it waits to join stays stopped",
        f"{waits}; kill $(show MainPID); await '! state | grep -E \"^(start|running)\"'; state",
        "(failed|dead), code 0, 0 restarts$",
    )
    check(
        "a join has no time limit",
        f"{waits}; state; show TimeoutStartUSec",
        "start, code 0, 0 restarts\ninfinity$",
    )
    check(
        "a start returns after the join",
        f"port=7002; {start_first}\nsystemctl start raftkv; ask get k",
        "^kept$",
    )


def upgrade(machine: Machine) -> None:
    """A running store is upgraded from the last release's package."""
    check = machine.check
    start_old(machine)
    hardening = machine.guest.run(f"systemctl show raftkv -p {HARDENING}")
    check("the upgrade", f"{install_over('new')} && ask get k", "\nkept$")
    check(
        "the new program runs as a system user",
        """process=/proc/$(show MainPID); readlink $process/exe
        grep -o "^raftkv:x:$(stat -c %u $process):" /etc/passwd""",
        r"^/usr/bin/raftkv\nraftkv:x:\d{3}:$",
    )
    check("the data has moved", f"stat -c '%F %U %a' {DATA}", "^directory raftkv 700$")
    check("the hardening stays", f"systemctl show raftkv -p {HARDENING}", f"^{hardening}$")
    # The data has the new cluster version by now, which the last release may refuse to serve.
    check(
        "the last release's package, and the new one again",
        f"""journal >/dev/null; {install_over("old")} && \
        await 'journal >>/run/old; grep "^raftkv[: ]" /run/old' && \
        {install_over("new")} && systemctl restart raftkv && ask get k""",
        "\nkept$",
    )
    check(
        "a purge leaves the data, and its owner",
        f"dpkg --purge raftkv; stat -c %U {DATA}/store; ls -1 /etc/raftkv",
        "\nraftkv\npassword\ntls$",
    )
    check(
        "the package creates its user while a copy of an old unit runs",
        """userdel raftkv; systemd-run -p Type=exec -p DynamicUser=yes -p User=raftkv sleep infinity
        dpkg -i /opt/new.deb; grep -c ^raftkv: /etc/passwd""",
        "Running as unit.*\n1$",
    )


def upgrade_on_volume(machine: Machine) -> None:
    """So is a store whose volume is mounted where that release keeps its data."""
    start_old(machine)
    path = machine.guest.run(f"systemctl stop raftkv; realpath {DATA}")
    machine.guest.run(f"mkdir /opt/data && mv {path}/* /opt/data")
    machine.add_volume(path)
    machine.guest.run(f"mv /opt/data/* {path} && systemctl start raftkv")
    machine.guest.run("await 'ask set k moved | grep OK'")

    machine.check("the upgrade", f"{install_over('new')} && ask get k", "\nmoved$")
    machine.check(
        "the start mounts the volume",
        "systemctl stop raftkv && umount /dev/vdb && systemctl start raftkv && ask get k",
        "^moved$",
    )
    machine.reboot()
    machine.check("a reboot", f"ask get k; findmnt -no SOURCE -T {DATA}/", "^moved\n/dev/vdb$")


def install_over(package: str) -> str:
    """Returns the command that replaces the installed package, and keeps the options."""
    return f"dpkg -i --force-confold /opt/{package}.deb"


def start_old(machine: Machine) -> None:
    machine.install("old")
    machine.guest.run(f"raftkv init {DATA} {FOUNDER} && systemctl enable --now raftkv")
    machine.guest.run("await 'ask set k kept | grep OK'")


SCENARIOS: dict[str, Callable[[Machine], None]] = {
    scenario.__name__: scenario for scenario in [volume, operation, upgrade, upgrade_on_volume]
}


@contextmanager
def fresh_machine(debian: Path, new: Path, old: Path) -> Iterator[Machine]:
    with tempfile.TemporaryDirectory() as folder:
        scratch = Path(folder)
        for name, text in BOOT_FILES.items():
            (scratch / name).write_text(text + "\n")
        (scratch / "new.deb").symlink_to(new.resolve())
        (scratch / "old.deb").symlink_to(old.resolve())
        files = list(scratch.iterdir())

        root, volume = scratch / "root.img", scratch / "volume.img"
        subprocess.run(["cp", debian, root], check=True)
        subprocess.run(["mkfs.ext4", "-q", volume, "1G"], check=True, capture_output=True)
        options = ["-nic", "none", *drive(root), *drive(volume)]
        with boot(options, BOOT, files=files, kernel_options=SYSTEMD_OPTIONS) as guest:
            yield Machine(guest)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("debian", type=Path, help="the image of the guest's root")
    parser.add_argument("new", type=Path, help="the package to check")
    parser.add_argument("old", type=Path, help="the last release's package")
    parser.add_argument("--only", nargs="+", choices=SCENARIOS, default=SCENARIOS)
    args = parser.parse_args()

    failures = 0
    for name in args.only:
        with fresh_machine(args.debian, args.new, args.old) as machine:
            print(f"{name}, with {machine.guest.run('systemctl --version | sed -n 1p')}")
            SCENARIOS[name](machine)
            failures += machine.failures
    print(f"{failures} checks have failed")
    sys.exit(failures > 0)


if __name__ == "__main__":
    main()
