# shellcheck shell=bash
# The steps that boot Linux in QEMU. They mount nothing on this machine, and only add files below `target`.

guest_tools=$tools/guest

# Cuts the power on each file system. SEED repeats the random choices of an earlier run.
power() {
    local system seed=${SEED:-$SRANDOM}
    may_fetch "$guest_tools" || return 0
    fetch_guest_tools
    build_release
    in_guest power.py "$target/release/raftkv" ext4 --seed "$seed" --control
    for system in ext4 xfs btrfs; do
        in_guest power.py "$target/release/raftkv" $system --seed "$seed"
    done
}

# Runs the Debian package under systemd, and upgrades from the package of the last release.
service() {
    local package=$notes/raftkv.deb debian=$guest_tools/debian.img
    [ -f "$debian" ] || [ "$(id -u)" = 0 ] || { skip "only root can create the guest's Debian"; return; }
    may_fetch "$debian" && has_last_release "$(last_program).deb" || return 0
    command -v dpkg-shlibdeps || packages dpkg-dev || return 0
    fetch_guest_tools
    [ -f "$debian" ] || fetch_debian "$debian"

    build_release
    kv/package/deb --no-build --output "$package"
    package_last_release
    in_guest service.py "$debian" "$package" "$(last_program).deb"
}

# Fails, with a note, unless the path exists or can be downloaded now.
may_fetch() { # PATH
    if [ -e "$1" ]; then
        return
    elif [ "$(uname -m)" != x86_64 ] || ! grep -qsx ID=debian /etc/os-release; then
        skip "this needs Debian on x86-64, whose packages make up the guest"
    elif [ "$may_install" != true ]; then
        skip "to enable this, run: .ci/run --install $current"
    elif command -v python3 >/dev/null || packages python3; then
        outside 'sudo apt-get update -qq' && return
    fi
    return 1
}

# The packages are only unpacked. Installing QEMU can remove others, and a kernel would change how this machine boots.
fetch_guest_tools() (
    [ ! -d "$guest_tools" ] || return 0
    mkdir -p "$tools" "$notes/debs"
    cd "$notes/debs" || return
    {
        apt-get install --simulate --no-install-recommends qemu-system-x86 e2fsprogs xfsprogs btrfs-progs xz-utils wget |
            awk '$1 == "Inst" { print $2 }'
        apt-cache depends linux-image-cloud-amd64 | awk '$1 == "Depends:" { print $2 }'
    } | xargs apt-get download -qq busybox-static debootstrap
    for package in *.deb; do dpkg-deb -x "$package" unpacked; done
    mv unpacked "$guest_tools"
)

with_guest_tools() { # COMMAND...
    local libraries=$guest_tools/usr/lib/x86_64-linux-gnu
    GUEST_TOOLS=$guest_tools QEMU_MODULE_DIR=$libraries/qemu DEBOOTSTRAP_DIR=$guest_tools/usr/share/debootstrap \
        LD_LIBRARY_PATH=$libraries:$guest_tools/lib/x86_64-linux-gnu \
        PATH=$guest_tools/usr/bin:$guest_tools/usr/sbin:$guest_tools/sbin:$PATH:/usr/sbin:/sbin "$@"
}

in_guest() { with_guest_tools python3 -u "tests/guest/$1" "${@:2}"; }

# The guest gets this machine's release of Debian, since the program needs its C library.
fetch_debian() { # IMAGE
    local release mirror
    release=$(sed -n 's/^VERSION_CODENAME=//p' /etc/os-release)
    mirror=$(apt-get indextargets --format '$(REPO_URI)' 'Label: Debian' "Codename: $release" | sed -n 1p)
    with_guest_tools debootstrap --foreign --variant=minbase --include=systemd-sysv,libnss-systemd,udev,redis-tools \
        "$release" "$notes/debian" "$mirror" >/dev/null
    with_guest_tools mkfs.ext4 -q -d "$notes/debian" "$notes/debian.img" 2G
    in_guest second_stage.py "$notes/debian.img"
    mv "$notes/debian.img" "$1"
}
