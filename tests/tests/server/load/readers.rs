//! Reads from each store throughout, as a client would that has nothing to do with the load.

use std::net::SocketAddr;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use harness::processes::{LONG, RedisClient, RedisReply};
use parking_lot::Mutex;

/// Whether a store must answer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Duty {
    /// It is down, may lack a leader, or has views that hold much.
    #[default]
    Excused,
    /// It is ready as soon as it has answered once.
    Returning,
    Ready,
}

/// What the stores that were ready have answered.
#[derive(Debug, Default)]
pub(super) struct Reads {
    pub(super) answered: u64,
    pub(super) slowest: Duration,
    pub(super) failures: Vec<String>,
}

/// A thread for each store. They end when this is dropped.
pub(super) struct Readers(Arc<Mutex<([Duty; 3], Reads)>>);

impl Readers {
    pub(super) fn start(addresses: Vec<SocketAddr>) -> Readers {
        let readers = Readers(Arc::default());
        for (store, address) in addresses.into_iter().enumerate() {
            let (shared, mut client) = (Arc::downgrade(&readers.0), None);
            // With several regions, these keys are in different ones.
            let mut keys = ["0", "5", "9", "d"].into_iter().cycle();
            thread::spawn(move || {
                while let (Some(shared), Some(key)) = (shared.upgrade(), keys.next()) {
                    let (before, began) = (shared.lock().0[store], Instant::now());
                    let outcome = read(&mut client, address, key);

                    let (mut guard, took) = (shared.lock(), began.elapsed());
                    let (duties, reads) = &mut *guard;
                    match (before, duties[store], outcome) {
                        (Duty::Returning, Duty::Returning, Ok(())) => duties[store] = Duty::Ready,
                        (Duty::Ready, Duty::Ready, outcome) => {
                            reads.slowest = reads.slowest.max(took);
                            reads.answered += u64::from(outcome.is_ok());
                            reads.failures.extend(outcome.err());
                        }
                        _ => {}
                    }
                    drop(guard);
                    thread::sleep(Duration::from_millis(10));
                }
            });
        }
        readers
    }

    pub(super) fn expect(&self, store: usize, duty: Duty) {
        self.0.lock().0[store] = duty;
    }

    pub(super) fn are_all_ready(&self) -> bool {
        self.0.lock().0 == [Duty::Ready; 3]
    }

    pub(super) fn take_reads(&self) -> Reads {
        std::mem::take(&mut self.0.lock().1)
    }
}

/// Reads a key that doesn't exist. The connection is only kept after a success.
fn read(kept: &mut Option<RedisClient>, address: SocketAddr, key: &str) -> Result<(), String> {
    let client = kept.take().map_or_else(|| RedisClient::open(address, LONG), Ok);
    let mut client = client.map_err(|why| why.to_string())?;
    match client.call(&["GET", key]).map_err(|why| why.to_string())? {
        RedisReply::Bulk(None) => *kept = Some(client),
        other => return Err(other.text()),
    }
    Ok(())
}
