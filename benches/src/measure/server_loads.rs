//! The loads of `figures servers`, and their names.
//!
//! `benches/peers` includes this file, and runs them. `figures` needs their names before it builds that.

use std::fmt;

/// Without `--keys`, this many are used.
pub(crate) const KEYS: u64 = 10_000;

/// The requests in flight of a web server with a rate limiter.
pub(crate) const LIMITER_IN_FLIGHT: usize = 50;

/// What happens to the leader with `--outages`.
pub(crate) const OUTAGES: [&str; 3] = ["killed", "frozen", "stopped"];

/// How a request of a rate limiter counts its hit.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Hit {
    Incr,
    Transaction,
    Script,
}

#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Kind {
    Set,
    Get,
    Limiter(Hit),
}

#[derive(Clone, Copy)]
pub(crate) struct ServerLoad {
    pub(crate) kind: Kind,
    pub(crate) payload: usize,
    pub(crate) in_flight: usize,
    /// The requests in a pipeline.
    pub(crate) depth: usize,
    /// `None` in a closed loop.
    pub(crate) rate: Option<usize>,
    /// The value of `--keys`.
    keys: Option<u64>,
}

/// The options that choose the loads. An empty list stands for the default.
pub(crate) struct Axes {
    pub(crate) payloads: Vec<usize>,
    pub(crate) clients: Vec<usize>,
    pub(crate) batches: Vec<usize>,
    pub(crate) rates: Vec<usize>,
    pub(crate) keys: Option<u64>,
}

impl Axes {
    /// Returns the loads of a system. Those that etcd has too come first, so that all sides take their
    /// turns on the same load.
    pub(crate) fn loads(&self, speaks_resp: bool) -> Vec<ServerLoad> {
        let or = |given: &[usize], default| {
            if given.is_empty() { vec![default] } else { given.to_vec() }
        };
        let mut depths = or(&self.batches, 64);
        depths.retain(|depth| *depth != 1 && speaks_resp);

        let (mut shared, mut others) = (Vec::new(), Vec::new());
        for payload in or(&self.payloads, 256) {
            let load = |kind, depth, rate| {
                move |in_flight| ServerLoad {
                    kind,
                    payload,
                    in_flight,
                    depth,
                    rate,
                    keys: self.keys,
                }
            };
            let counts = || or(&self.clients, 256).into_iter();
            if !self.rates.is_empty() {
                let depth = depths.first().copied().unwrap_or(1);
                shared.extend(
                    self.rates
                        .iter()
                        .flat_map(|&it| counts().map(load(Kind::Set, depth, Some(it)))),
                );
                continue;
            }

            shared.extend(
                [Kind::Set, Kind::Get]
                    .into_iter()
                    .flat_map(|kind| counts().map(load(kind, 1, None))),
            );
            for &depth in &depths {
                others.extend(counts().filter(|count| count % depth == 0).map(load(
                    Kind::Set,
                    depth,
                    None,
                )));
            }
            let hits =
                [Hit::Incr, Hit::Transaction, Hit::Script].into_iter().filter(|_| speaks_resp);
            others.extend(hits.map(|hit| load(Kind::Limiter(hit), 1, None)(LIMITER_IN_FLIGHT)));
        }
        [shared, others].concat()
    }
}

impl fmt::Display for ServerLoad {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = match self.kind {
            Kind::Set => "set",
            Kind::Get => "get",
            Kind::Limiter(Hit::Incr) => "limiter-incr",
            Kind::Limiter(Hit::Transaction) => "limiter-transaction",
            Kind::Limiter(Hit::Script) => "limiter-script",
        };
        write!(f, "{kind}/p{}/c{}", self.payload, self.in_flight)?;
        if self.depth > 1 && self.rate.is_none() {
            write!(f, "/d{}", self.depth)?;
        }
        self.keys.iter().try_for_each(|keys| write!(f, "/k{keys}"))?;
        self.rate.iter().try_for_each(|rate| write!(f, "/rate{rate}"))
    }
}
