"""Completes the image of `debootstrap --foreign` in a guest, since that stage mounts file systems.

usage: second_stage.py IMAGE
"""

import sys
from pathlib import Path

from guest import boot, drive

with boot(drive(Path(sys.argv[1]))) as guest:
    guest.run("mount /dev/vda /mnt")
    guest.run("PATH=/usr/sbin:/usr/bin:/bin chroot /mnt /debootstrap/debootstrap --second-stage")
    guest.run("umount /mnt")
