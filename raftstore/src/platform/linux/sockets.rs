//! Asks the kernel who owns a TCP socket, as `sock_diag(7)` describes.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::OwnedFd;

use parking_lot::Mutex;
use rustix::io::Errno;
use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType};
use rustix::net::{netlink, recv, send, socket_with};

const SOCK_DIAG_BY_FAMILY: u16 = 20;
const REQUEST_BYTES: u32 = 72;
const TCP_LISTEN: u8 = 10;

/// The offsets of an error's code, and of the fields of `inet_diag_msg`, behind the header of a reply.
const ERROR_AT: usize = 16;
const STATE_AT: usize = 17;
const UID_AT: usize = 80;
const INODE_AT: usize = 84;

/// Stays open, so that clients aren't refused while the process is short of descriptors.
static KERNEL: Mutex<Option<OwnedFd>> = Mutex::new(None);

/// Returns the user who has the socket at `local` that is connected to `remote`, or else the one that
/// listens there.
pub(crate) fn socket_owner(
    local: SocketAddr,
    remote: Option<SocketAddr>,
) -> io::Result<Option<u32>> {
    let reply = ask(&request(local, remote))?;
    let word = |at: usize| u32::from_ne_bytes([0, 1, 2, 3].map(|byte| reply[at + byte]));
    if reply[4..6] != SOCK_DIAG_BY_FAMILY.to_ne_bytes() {
        let error = Errno::from_raw_os_error(-word(ERROR_AT).cast_signed());
        return if error == Errno::NOENT { Ok(None) } else { Err(error.into()) };
    }

    // If there is no such connection, the kernel returns a listener instead. A socket that its
    // process has closed has no inode, and may show the user 0.
    let is_it = (reply[STATE_AT] == TCP_LISTEN) == remote.is_none() && word(INODE_AT) != 0;
    Ok(is_it.then(|| word(UID_AT)))
}

/// Returns an `nlmsghdr`, followed by an `inet_diag_req_v2`.
fn request(local: SocketAddr, remote: Option<SocketAddr>) -> Vec<u8> {
    let remote = remote.unwrap_or(SocketAddr::new(local.ip(), 0));
    let octets = |address: SocketAddr| match address.ip().to_canonical() {
        IpAddr::V4(ip) => [&ip.octets()[..], &[0; 12]].concat(),
        IpAddr::V6(ip) => ip.octets().to_vec(),
    };
    let family = if local.ip().to_canonical().is_ipv4() { libc::AF_INET } else { libc::AF_INET6 };
    let interface = if let SocketAddr::V6(local) = local { local.scope_id() } else { 0 };
    let (all_states, no_cookie) = ([0xff; 4], [0xff; 8]);
    [
        &REQUEST_BYTES.to_ne_bytes()[..],
        &SOCK_DIAG_BY_FAMILY.to_ne_bytes(),
        &(libc::NLM_F_REQUEST as u16).to_ne_bytes(),
        &[0; 8],
        &[family as u8, libc::IPPROTO_TCP as u8, 0, 0],
        &all_states,
        &local.port().to_be_bytes(),
        &remote.port().to_be_bytes(),
        &octets(local),
        &octets(remote),
        &interface.to_ne_bytes(),
        &no_cookie,
    ]
    .concat()
}

/// Returns the start of the reply, which the kernel has queued by the time that `send` returns.
fn ask(request: &[u8]) -> io::Result<[u8; INODE_AT + 4]> {
    let mut kept = KERNEL.lock();
    let open = || {
        socket_with(
            AddressFamily::NETLINK,
            SocketType::DGRAM,
            SocketFlags::CLOEXEC,
            Some(netlink::SOCK_DIAG),
        )
    };
    // After an error, the socket is closed, since it may hold a reply to this request.
    let kernel = kept.take().map_or_else(open, Ok)?;
    send(&kernel, request, SendFlags::empty())?;
    let mut reply = [0; INODE_AT + 4];
    recv(&kernel, &mut reply[..], RecvFlags::DONTWAIT)?;
    *kept = Some(kernel);
    Ok(reply)
}
