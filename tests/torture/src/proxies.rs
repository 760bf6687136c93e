//! Partitions between servers, without privileges. Each node reaches each other one through a
//! proxy of its own, so the port of a connection tells both of its ends.
//!
//! As in a real partition, a connection just falls silent. Afterwards, it either delivers the old
//! data or breaks.

use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, Shutdown, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use super::wires::Wires;
use crate::loopback::wait_for;

const POLL: Duration = Duration::from_millis(5);

/// Forwards one node's connections to another node, until it is dropped.
pub(super) struct PeerProxy {
    pub(super) port: u16,
    route: Arc<ProxyRoute>,
}

struct ProxyRoute {
    wires: Arc<Wires>,
    ends: [usize; 2],
    target: u16,
    is_closed: AtomicBool,
}

impl PeerProxy {
    pub(super) fn start(wires: Arc<Wires>, ends: [usize; 2], target: u16) -> io::Result<PeerProxy> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        let route = Arc::new(ProxyRoute { wires, ends, target, is_closed: AtomicBool::new(false) });
        let proxy = PeerProxy { port: listener.local_addr()?.port(), route: route.clone() };

        thread::spawn(move || {
            for stream in listener.incoming().take_while(|_| route.is_open()) {
                let route = route.clone();
                match stream {
                    Ok(stream) => drop(thread::spawn(move || route.connect(&stream))),
                    Err(_) => thread::sleep(POLL),
                }
            }
        });
        Ok(proxy)
    }
}

impl Drop for PeerProxy {
    fn drop(&mut self) {
        self.route.is_closed.store(true, Ordering::SeqCst);
        // Wakes up the listening thread.
        let _ = TcpStream::connect((Ipv4Addr::LOCALHOST, self.port));
    }
}

impl ProxyRoute {
    fn is_open(&self) -> bool {
        !self.is_closed.load(Ordering::SeqCst)
    }

    fn connect(&self, caller: &TcpStream) {
        // The caller believes that it is connected, so give a starting node time to listen.
        let dial = || match self.is_open() {
            true => TcpStream::connect((Ipv4Addr::LOCALHOST, self.target)).ok().map(Some),
            false => Some(None),
        };
        if self.survives_partition()
            && let Ok(Some(callee)) = wait_for("a node", Duration::from_secs(1), dial)
        {
            thread::scope(|scope| {
                scope.spawn(|| self.forward(&callee, caller));
                self.forward(caller, &callee);
            });
        }
    }

    fn forward(&self, from: &TcpStream, to: &TcpStream) {
        if self.copy(from, to).is_err() {
            // Ends the other direction too. Either socket may be closed already.
            let _ = from.shutdown(Shutdown::Both);
            let _ = to.shutdown(Shutdown::Both);
        }
    }

    fn copy(&self, mut from: &TcpStream, mut to: &TcpStream) -> io::Result<()> {
        to.set_nodelay(true)?;
        let mut buffer = [0; 1 << 14];
        loop {
            let count = from.read(&mut buffer)?;
            if !self.survives_partition() {
                return Err(io::ErrorKind::ConnectionReset.into());
            }
            if count == 0 {
                return to.shutdown(Shutdown::Write);
            }
            to.write_all(&buffer[..count])?;
        }
    }

    /// Waits while the two nodes are cut apart, and returns whether their connection goes on.
    fn survives_partition(&self) -> bool {
        let mut was_cut = false;
        while self.is_open() && self.wires.intercepts(self.ends) {
            was_cut = true;
            thread::sleep(POLL);
        }
        !was_cut || self.wires.rng.lock().bool()
    }
}
