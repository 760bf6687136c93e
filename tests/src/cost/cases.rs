//! The loads and conditions whose costs are simulated, and the options that choose them.
//!
//! `benches` includes this file, so that `cargo compare` refuses a wrong option before it builds.

use std::fmt;
use std::ops::RangeInclusive;

use clap::{Parser, value_parser};

/// The rows of the default table.
const DEFAULT_CASES: [&str; 14] = [
    "--clients 1,64,512 --rate 5000",
    "--clients 1,64 --follower",
    "--clients 1 --rate 5000 --reads",
    "--clients 1 --rate 5000 --reads --follower",
    "--clients 4 --payload 300000",
    "--clients 64 --regions 8",
    "--clients 64 --disk 0.1",
    "--rate 5000 --disk 0.1",
    "--clients 64 --disk 10",
    "--rate 2000 --stalls 50",
    "--clients 64 --round-trip 40",
    "--rate 2000 --round-trip 40",
    "--rate 2000 --round-trip 2:40",
    "--clients 64 --bandwidth 20",
];

const PAYLOAD: u64 = 256;
const SYNC: Micros = Micros(1000);
const ROUND_TRIP: Micros = Micros(500);
const STORES: usize = 3;

/// Each disk stalls once in this many microseconds.
pub(crate) const STALL_PERIOD: u64 = 2_000_000;

/// The simulator keeps all entries in memory, and takes about a minute for this much.
const REQUESTS_MAX: u64 = 500_000;
const BYTES_MAX: u64 = 512 << 20;

/// One's own loads and conditions. Lists give a row for each combination.
#[derive(Clone, Debug, Default, PartialEq, Parser)]
#[command(about = None, long_about = None, next_help_heading = "Loads and conditions of cost")]
pub struct CostOptions {
    /// Requests in flight: each answer starts the next one [default: 1,64,512 without --rate]
    #[arg(long, value_name = "N", value_delimiter = ',')]
    #[arg(value_parser = value_parser!(u64).range(1..=4096))]
    clients: Vec<u64>,
    /// Requests per second, which start at random times
    #[arg(long, value_name = "N", value_delimiter = ',')]
    #[arg(value_parser = value_parser!(u64).range(10..=1_000_000))]
    rate: Vec<u64>,
    /// Send linearizable reads instead of writes
    #[arg(long, conflicts_with = "stalls")]
    reads: bool,
    /// Send the requests to store 2, instead of to store 1, which leads
    #[arg(long)]
    follower: bool,
    /// Sizes of the values [default: 256]
    #[arg(long, value_name = "BYTES", value_delimiter = ',')]
    #[arg(value_parser = value_parser!(u64).range(..=4 << 20))]
    payload: Vec<u64>,
    /// Split the keys into this many regions, whose leaders are spread over the stores
    #[arg(long, value_name = "N", value_parser = value_parser!(u64).range(1..=64))]
    regions: Option<u64>,
    /// Number of stores, all of which vote [default: 3, or as --round-trip lists them]
    #[arg(long, value_name = "N", value_parser = value_parser!(u64).range(2..=7))]
    stores: Option<u64>,
    /// Milliseconds for a sync, on a disk for each store [default: 1]
    #[arg(long, value_name = "MS", value_delimiter = ',')]
    #[arg(value_parser = |text: &str| Micros::parse(text, 0.05..=100.0))]
    disk: Vec<Micros>,
    /// Let each disk stall for this many milliseconds once in two seconds, one disk at a time
    #[arg(long, value_name = "MS", value_parser = |text: &str| Micros::parse(text, 1.0..=250.0))]
    stalls: Option<Micros>,
    /// Milliseconds for a round trip between the stores [default: 0.5]
    ///
    /// A value such as 1:20:20:20 gives each follower its own round trip to store 1. Between two
    /// followers, the longer one applies.
    #[arg(long, value_name = "MS", value_delimiter = ',', value_parser = RoundTrips::parse)]
    round_trip: Vec<RoundTrips>,
    /// Megabits per second from each store to each other one [default: unlimited]
    #[arg(long, value_name = "MBIT", value_parser = value_parser!(u64).range(1..=1_000_000))]
    bandwidth: Option<u64>,
    /// Draw other times for ticks and syncs. A difference that another seed removes is chance [default: 0]
    #[arg(long)]
    seed: Option<u64>,
}

/// A row of the table. Its name mentions what differs from the defaults.
#[derive(Clone, Debug)]
pub(crate) struct Case {
    pub(crate) load: Load,
    pub(crate) is_read: bool,
    pub(crate) is_at_follower: bool,
    pub(crate) payload: u64,
    pub(crate) regions: u64,
    pub(crate) sync: Micros,
    pub(crate) stall: Option<Micros>,
    /// Between store 1 and each of the others.
    pub(crate) round_trips: Vec<Micros>,
    pub(crate) megabits: Option<u64>,
    pub(crate) seed: u64,
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum Load {
    InFlight(u64),
    PerSecond(u64),
}

/// A part of a run, which ends when it has reached both numbers.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Length {
    pub(crate) requests: u64,
    pub(crate) micros: u64,
}

/// A time, which is written in milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Micros(pub(crate) u64);

/// One for all followers, or one for each.
#[derive(Clone, Debug, PartialEq)]
struct RoundTrips(Vec<Micros>);

impl CostOptions {
    /// Returns the rows that the options ask for, or without any, those of the default table.
    pub(crate) fn cases(&self) -> Result<Vec<Case>, String> {
        if *self != (CostOptions { seed: self.seed, ..CostOptions::default() }) {
            return self.combinations();
        }

        let mut cases = Vec::new();
        for line in DEFAULT_CASES {
            let options = CostOptions::parse_from(["cost"].into_iter().chain(line.split(' ')));
            cases.extend(CostOptions { seed: self.seed, ..options }.combinations()?);
        }
        Ok(cases)
    }

    fn combinations(&self) -> Result<Vec<Case>, String> {
        let clients = or(&self.clients, if self.rate.is_empty() { &[1, 64, 512] } else { &[] });
        let rates = self.rate.iter().copied().map(Load::PerSecond);
        let loads: Vec<_> = clients.iter().copied().map(Load::InFlight).chain(rates).collect();

        let mut cases = Vec::new();
        for round_trips in or(&self.round_trip, &[RoundTrips(vec![ROUND_TRIP])]) {
            let round_trips = round_trips.of_each_follower(self.stores)?;
            for &sync in or(&self.disk, &[SYNC]) {
                for &payload in or(&self.payload, &[PAYLOAD]) {
                    cases.extend(loads.iter().map(|&load| Case {
                        load,
                        is_read: self.reads,
                        is_at_follower: self.follower,
                        payload,
                        regions: self.regions.unwrap_or(1),
                        sync,
                        stall: self.stalls,
                        round_trips: round_trips.clone(),
                        megabits: self.bandwidth,
                        seed: self.seed.unwrap_or(0),
                    }));
                }
            }
        }
        cases.iter().try_for_each(Case::check_size)?;
        Ok(cases)
    }
}

fn or<'a, T>(given: &'a [T], default: &'a [T]) -> &'a [T] {
    if given.is_empty() { default } else { given }
}

impl Case {
    /// Returns the length of the warm-up, and that of the part which is measured.
    pub(crate) fn lengths(&self) -> [Length; 2] {
        let (batch, enough) = match self.load {
            // Random starts take longer to even out, and so do regions that share a log.
            Load::InFlight(clients) => (clients, if self.regions > 1 { 16_000 } else { 2048 }),
            Load::PerSecond(_) => (1, 4000),
        };
        let requests = enough.min((16 << 20) / self.payload.max(1)).max(16 * batch);
        let micros = 16 * self.cycle();

        let stalls = if self.stall.is_some() { 2 * STALL_PERIOD } else { 0 };
        [
            Length { requests: requests / 4, micros: micros / 4 },
            Length { requests, micros: micros.max(stalls) },
        ]
    }

    /// Returns the microseconds of a sync and the longest round trip.
    pub(crate) fn cycle(&self) -> u64 {
        self.sync.0 + self.round_trips.iter().map(|it| it.0).max().unwrap_or(0)
    }

    /// Returns the requests in flight beyond which a backlog keeps growing, so that the latencies would
    /// only tell the length of the run.
    pub(crate) fn in_flight_max(&self) -> u64 {
        let micros = 16 * self.cycle() + 2 * self.stall.map_or(0, |stall| stall.0);
        match self.load {
            Load::InFlight(clients) => clients,
            Load::PerSecond(rate) => 64 + rate * micros / 1_000_000,
        }
    }

    fn check_size(&self) -> Result<(), String> {
        let [_, Length { requests, micros }] = self.lengths();
        let nearest = self.round_trips.iter().map(|it| it.0).min().unwrap_or(0);
        let shortest = nearest + if self.is_read { 10 } else { self.sync.0 };
        let requests = requests.max(match self.load {
            Load::InFlight(clients) => clients * micros / shortest,
            Load::PerSecond(rate) => rate * micros / 1_000_000,
        });

        if requests > REQUESTS_MAX || requests * self.payload > BYTES_MAX {
            return Err(format!(
                "\"{self}\" would take {requests} requests, and a row may have {REQUESTS_MAX} with \
                 {} MiB in all. Lower --clients, --rate or --payload",
                BYTES_MAX >> 20
            ));
        }
        Ok(())
    }
}

impl fmt::Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = if self.is_read { "read" } else { "write" };
        let mut parts = vec![match self.load {
            Load::InFlight(1) => format!("1 {kind} in flight"),
            Load::InFlight(clients) => format!("{clients} {kind}s in flight"),
            Load::PerSecond(rate) => format!("{rate} {kind}s/s"),
        }];

        let mut round_trips: Vec<_> = self.round_trips.iter().map(Micros::to_string).collect();
        if round_trips.iter().all(|it| *it == round_trips[0]) {
            round_trips.truncate(1);
        }
        let (round_trip, stores) = (round_trips.join(":"), self.round_trips.len() + 1);

        parts.extend(self.is_at_follower.then(|| "at a follower".to_owned()));
        parts.extend((self.payload != PAYLOAD).then(|| format!("{} B", self.payload)));
        parts.extend((self.regions != 1).then(|| format!("{} regions", self.regions)));
        parts.extend((stores != STORES).then(|| format!("{stores} stores")));
        parts.extend((self.sync != SYNC).then(|| format!("syncs of {} ms", self.sync)));
        parts.extend(self.stall.map(|stall| format!("stalls of {stall} ms")));
        let is_usual = round_trip == ROUND_TRIP.to_string();
        parts.extend((!is_usual).then(|| format!("round trip {round_trip} ms")));
        parts.extend(self.megabits.map(|megabits| format!("{megabits} Mbit/s")));
        f.write_str(&parts.join(", "))
    }
}

/// Says what a row has unless its name differs.
pub(crate) fn usual_conditions() -> String {
    format!(
        "Unless a row says otherwise: {STORES} stores, values of {PAYLOAD} B, syncs of {SYNC} ms and a \
         round trip of {ROUND_TRIP} ms."
    )
}

impl Micros {
    fn parse(text: &str, range: RangeInclusive<f64>) -> Result<Micros, String> {
        match text.parse::<f64>() {
            Ok(millis) if range.contains(&millis) => Ok(Micros((millis * 1e3).round() as u64)),
            _ => Err(format!(
                "expected {} to {} milliseconds, without a unit",
                range.start(),
                range.end()
            )),
        }
    }
}

impl fmt::Display for Micros {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        (self.0 as f64 / 1e3).fmt(f)
    }
}

impl RoundTrips {
    fn parse(text: &str) -> Result<RoundTrips, String> {
        let times = text.split(':').map(|part| Micros::parse(part, 0.0..=300.0));
        match times.collect::<Result<Vec<_>, _>>()? {
            times if times.len() <= 6 => Ok(RoundTrips(times)),
            _ => Err("expected the round trips of at most 6 followers".to_owned()),
        }
    }

    fn of_each_follower(&self, stores: Option<u64>) -> Result<Vec<Micros>, String> {
        let stores = stores.map(|stores| stores as usize);
        match (&self.0[..], stores) {
            (&[all], _) => Ok(vec![all; stores.unwrap_or(STORES) - 1]),
            (each, Some(stores)) if stores != each.len() + 1 => Err(format!(
                "--round-trip lists {} followers, which doesn't fit --stores {stores}",
                each.len()
            )),
            (each, _) => Ok(each.to_vec()),
        }
    }
}
