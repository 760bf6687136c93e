//! A client thread that keeps a constant number of requests in flight through the routers of a
//! cluster, as the server does for its connections.

use std::time::{Duration, Instant};

use bytes::Bytes;
use crossbeam::channel::unbounded;
use kv_db::node::cluster::LocalStore;
use kv_db::node::spread::spread_key;
use kv_db::{Answer, KvCallback, Op, Request};

use crate::measure::cells::{Latencies, noise};

/// The size of all values.
pub const PAYLOAD: usize = 256;

/// What each request does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Shape {
    /// Writes this many random keys. The server makes such a request of a pipeline.
    Puts(usize),
    /// Writes a key in each half of the key space, like `MSET`.
    Pair,
    /// Moves an amount between the halves, like `DECR` and `INCR` in `MULTI`.
    Transfer,
    /// Writes the next key that doesn't exist yet.
    Fill,
}

/// Makes requests, and sends them.
#[derive(Debug)]
pub struct Load {
    rng: fastrand::Rng,
    value: Bytes,
    /// Random writes choose among this many keys.
    keys: u64,
    filled: u64,
}

/// The requests of a run.
#[derive(Debug)]
#[non_exhaustive]
pub struct Run {
    /// When each successful request was sent, and how long it took.
    pub done: Vec<(Instant, Duration)>,
    /// The number of requests that have failed.
    pub failed: u64,
    /// The time until the last answer.
    pub elapsed: Duration,
}

impl Load {
    /// Creates a load on this many keys.
    #[must_use]
    pub fn new(keys: u64) -> Load {
        let value = noise(PAYLOAD, 1).into();
        Load { rng: fastrand::Rng::with_seed(1), value, keys: keys.max(2), filled: 0 }
    }

    /// Keeps `window` requests in flight, spread over `stores`, for as long as `goes_on` returns
    /// true for the number of requests sent. Then waits for the rest.
    ///
    /// The stores are `kv_db::node::KvNode`s or `kv::store::RunningStore`s.
    pub fn drive(
        &mut self,
        stores: &[impl LocalStore],
        shape: Shape,
        window: usize,
        mut goes_on: impl FnMut(u64) -> bool,
    ) -> Run {
        let (sender, answers) = unbounded();
        let mut run = Run { done: Vec::new(), failed: 0, elapsed: Duration::ZERO };
        let mut free = vec![0; stores.len()];
        (0..window).for_each(|client| free[client % stores.len()] += 1);

        let (start, mut sent) = (Instant::now(), 0);
        loop {
            for (at, store) in stores.iter().enumerate() {
                let (now, mut batch) = (Instant::now(), Vec::new());
                while free[at] > 0 && goes_on(sent) {
                    let sender = sender.clone();
                    let callback = KvCallback::new(move |answer: Answer| {
                        let _ = sender.send((at, now, answer.is_ok()));
                    });
                    batch.push((self.request(shape), callback));
                    (free[at], sent) = (free[at] - 1, sent + 1);
                }
                store.service().execute(batch);
            }
            if free.iter().sum::<usize>() == window {
                return Run { elapsed: start.elapsed(), ..run };
            }

            let first = answers.recv().expect("the client holds a sender");
            let arrived: Vec<_> = std::iter::once(first).chain(answers.try_iter()).collect();
            let now = Instant::now();
            for (at, sent, is_ok) in arrived {
                free[at] += 1;
                match is_ok {
                    true => run.done.push((sent, now - sent)),
                    false => run.failed += 1,
                }
            }
        }
    }

    /// Like [`Load::drive`], for a given time.
    pub fn during(
        &mut self,
        stores: &[impl LocalStore],
        shape: Shape,
        window: usize,
        time: Duration,
    ) -> Run {
        let end = Instant::now() + time;
        self.drive(stores, shape, window, |sent| sent == 0 || Instant::now() < end)
    }

    /// Writes each key once.
    pub fn fill(&mut self, stores: &[impl LocalStore]) {
        let keys = self.keys;
        self.drive(stores, Shape::Fill, 512, |sent| sent < keys);
    }

    fn request(&mut self, shape: Shape) -> Request {
        // The top bit of the place decides which half a key is in.
        let low = self.rng.u16(..1 << 15);
        let halves = |name| [low, low | 1 << 15].map(|place| spread_key(place, name));

        Request::new(match shape {
            Shape::Puts(count) => {
                let put = |_| Op::put(key(self.rng.u64(..self.keys)), self.value.clone());
                (0..count).map(put).collect()
            }
            Shape::Pair => halves("pair").map(|key| Op::put(key, self.value.clone())).into(),
            Shape::Transfer => {
                let [from, to] = halves("account");
                vec![Op::add(from, -1), Op::add(to, 1)]
            }
            Shape::Fill => {
                self.filled += 1;
                vec![Op::put(key(self.filled - 1), self.value.clone())]
            }
        })
    }
}

impl Run {
    /// Returns the latencies of the requests that were sent before `end`.
    #[must_use]
    pub fn latencies_before(&self, end: Instant) -> Latencies {
        let mut latencies = Latencies::default();
        let early = self.done.iter().filter(|(sent, _)| *sent < end);
        early.for_each(|(_, latency)| latencies.push(*latency));
        latencies
    }
}

/// Returns the key with this number. Consecutive ones are far apart, since the factor is 2^16
/// divided by the golden ratio.
fn key(number: u64) -> Bytes {
    spread_key((number as u16).wrapping_mul(40_503), number)
}
