//! What the rest of the crate expects of every platform.

use std::io::Write;
use std::net::{Shutdown, TcpListener, TcpStream};
use std::os::fd::AsFd;
use std::time::{Duration, Instant};

use rustix::event::{PollFd, Timespec, poll};
use rustix::io::Errno;
use rustix::net::send;

use super::*;

fn connection() -> (TcpStream, TcpStream) {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let near = TcpStream::connect(listener.local_addr().expect("bound")).expect("connects");
    give_up_after(near.as_fd(), Duration::from_secs(600)).expect("a TCP socket");
    (near, listener.accept().expect("connects").0)
}

#[test]
fn a_send_to_a_full_or_closed_connection_fails_without_waiting() {
    let (near, _far) = connection();
    let mut sends = std::iter::repeat_with(|| send(&near, &[0; 1 << 16], SEND_NOW));
    assert_eq!(sends.find_map(Result::err), Some(Errno::WOULDBLOCK));

    near.shutdown(Shutdown::Write).expect("connected");
    assert_eq!(send(&near, b"late", SEND_NOW), Err(Errno::PIPE));
}

#[test]
fn unread_data_neither_looks_like_a_close_nor_hides_one() {
    let (near, mut far) = connection();
    let is_closed = || poll(&mut [PollFd::new(&near, CLOSED)], Some(&Timespec::default())) == Ok(1);

    far.write_all(b"unread").expect("connected");
    near.peek(&mut [0]).expect("arrives");
    assert!(!is_closed());

    near.shutdown(Shutdown::Read).expect("connected");
    assert!(is_closed());
}

#[test]
fn the_boot_time_keeps_up_with_the_monotonic_clock() {
    let before = boot_time();
    let start = Instant::now();
    std::thread::sleep(Duration::from_millis(2));
    let inner = start.elapsed();

    // Each reading may be rounded.
    assert!(boot_time() - before + Duration::from_micros(1) >= inner);
}

#[test]
fn ignored_signals_are_recognized() {
    // Rust's runtime ignores the first, and nothing can ignore the second.
    assert!(is_ignored(libc::SIGPIPE));
    assert!(!is_ignored(libc::SIGKILL));
}
