//! The search for reachable states of a group.

use std::collections::{HashSet, VecDeque};
use std::fmt::{self, Write as _};
use std::hash::{DefaultHasher, Hash, Hasher};

use raft::Storage;

use crate::world::{Choice, Rules, World};

/// States to visit per group in `cargo test`.
const STATES: usize = 4_000;

/// The number of states to visit for each recovery check (a check takes about as long as that).
const RECOVERIES: usize = 100;

const WALK: usize = 80;

const RECOVER: &str = "Recover";

/// The states to visit first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Order {
    /// Those reached by the fewest events.
    Breadth,
    /// Those with the fewest mishaps. Without any faults, messages arrive in order, and all of
    /// them are delivered before the next event. With a few faults, the search gets much
    /// further this way.
    Mishaps,
}

/// A check that has failed, and the events that lead there.
pub(crate) struct Broken {
    pub(crate) what: String,
    way: Vec<Choice>,
}

/// One run of a search, from a new group. Its text is enough to [`repeat`] it.
pub(crate) enum Trip<'a> {
    Way(&'a [Choice]),
    /// A way, after which the group must recover.
    Recovery(&'a [Choice]),
    Random {
        seed: u64,
    },
}

impl fmt::Display for Trip<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Trip::Way(way) => way.iter().try_for_each(|choice| write!(f, "{choice:?};")),
            Trip::Recovery(way) => write!(f, "{}{RECOVER}", Trip::Way(way)),
            Trip::Random { seed } => write!(f, "{seed}"),
        }
    }
}

fn after(way: &[Choice]) -> impl FnOnce(String) -> Broken {
    |what| Broken { what, way: way.to_vec() }
}

/// Visits all reachable states, up to the limit. If a check fails, it panics with the shortest list
/// of events that leads there.
pub(crate) fn explore(name: &str, order: Order, rules: Rules) {
    let budget = std::env::var("EXPLORE_STATES").ok().and_then(|n| n.parse().ok());
    match search(order, rules, budget.unwrap_or(STATES), |_| {}) {
        Ok(summary) => println!("{name}: {summary}"),
        Err(broken) => fail(name, rules, &broken.way, &broken.what),
    }
}

/// Visits at most `budget` states, and returns a summary. Calls `begin` before each trip.
pub(crate) fn search(
    order: Order,
    rules: Rules,
    budget: usize,
    begin: impl Fn(Trip<'_>),
) -> Result<String, Broken> {
    let mut seen = HashSet::new();
    // Where to continue, by the number of mishaps.
    let mut ways: Vec<VecDeque<Vec<Choice>>> = vec![VecDeque::from([Vec::new()])];
    let (mut steps, mut deepest, mut mishaps) = (0u64, 0, 0);
    'search: while let Some(next) = ways.iter().position(|ways| !ways.is_empty()) {
        mishaps = next;
        while let Some(way) = ways[next].pop_front() {
            begin(Trip::Way(&way));
            let world = walk(rules, &way).map_err(after(&way))?;
            steps += way.len() as u64;
            if !seen.insert(hash(&world)) {
                continue;
            }
            deepest = deepest.max(way.len());
            let choices = world.choices();
            if order == Order::Mishaps && seen.len().is_multiple_of(RECOVERIES) {
                begin(Trip::Recovery(&way));
                walk(rules, &way).and_then(World::recover).map_err(after(&way))?;
            }
            for (choice, cost) in choices {
                let cost = if order == Order::Mishaps { cost as usize } else { 0 };
                let mut longer = way.clone();
                longer.push(choice);
                ways.resize_with(ways.len().max(next + cost + 1), VecDeque::new);
                ways[next + cost].push_back(longer);
            }
            if seen.len() >= budget {
                break 'search;
            }
        }
    }
    if order == Order::Mishaps {
        // A random walk takes as long as visiting about two states.
        for seed in 0..budget as u64 / 4 {
            begin(Trip::Random { seed });
            steps += wander(rules, seed)?;
        }
    }
    let states = seen.len();
    let rest = if ways.iter().all(VecDeque::is_empty) { "that is all" } else { "of more" };
    let near = if order == Order::Mishaps { format!(", {mishaps} mishaps") } else { String::new() };
    Ok(format!("{states} states, {rest}; {deepest} events deep{near}; {steps} steps"))
}

/// Repeats a [`Trip`]. The code may have changed, so events that are no longer possible are skipped.
#[allow(dead_code, reason = "for the grader of the course")]
pub(crate) fn repeat(rules: Rules, trip: &str) -> Result<(), String> {
    if let Ok(seed) = trip.parse() {
        return wander(rules, seed).map(drop).map_err(|broken| broken.what);
    }

    let mut world = World::new(rules);
    for event in trip.split(';') {
        let mut choices = world.choices().into_iter().map(|(choice, _)| choice);
        if let Some(choice) = choices.find(|choice| format!("{choice:?}") == event) {
            world.run(choice)?;
        }
    }
    if trip.ends_with(RECOVER) { world.recover() } else { Ok(()) }
}

/// Takes a random walk, in order to reach states with many mishaps. Half of the events are part
/// of normal operation.
fn wander(rules: Rules, seed: u64) -> Result<u64, Broken> {
    let mut random = fastrand::Rng::with_seed(seed);
    let (mut world, mut way) = (World::new(rules), Vec::new());
    while way.len() < WALK {
        let choices = world.choices();
        if choices.is_empty() {
            break;
        }
        let at = if random.bool() { 0 } else { random.usize(..choices.len()) };
        way.push(choices[at].0);
        world.run(choices[at].0).map_err(after(&way))?;
    }
    Ok(way.len() as u64)
}

fn walk(rules: Rules, way: &[Choice]) -> Result<World, String> {
    let mut world = World::new(rules);
    for choice in way {
        world.run(*choice)?;
    }
    Ok(world)
}

fn fail(name: &str, rules: Rules, way: &[Choice], broken: &str) -> ! {
    let mut story = String::new();
    let mut world = World::new(rules);
    for choice in way {
        let what = match choice {
            Choice::Deliver(at) | Choice::Repeat(at) | Choice::Lose(at) => {
                format!("{choice:?} {:?}", world.wire[*at])
            }
            _ => format!("{choice:?}"),
        };
        let _ = writeln!(story, "  {what}");
        let _ = world.run(*choice);
    }
    panic!("{name}: {broken}\n{story}");
}

struct Hashing(DefaultHasher);

impl fmt::Write for Hashing {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        self.0.write(text.as_bytes());
        Ok(())
    }
}

/// Hashes all state that can affect future events.
fn hash(world: &World) -> u64 {
    let mut out = Hashing(DefaultHasher::new());
    for node in world.nodes.values() {
        let status = node.raw.status();
        let disk = node.storage.initial_state().expect("in memory");
        let _ = write!(out, "{status:?}{disk:?}{:?}{:?}", node.digest, node.applies);
        for write in &node.writes {
            let _ = write!(out, "{:?}{:?}", write.hard_state(), write.snapshot());
            write.inspect(|part| {
                let _ = write!(out, "{part:?}");
            });
            write.entries().iter().for_each(|e| e.entry.data.hash(&mut out.0));
        }
        let (first, last) = (disk.compacted.index + 1, disk.last + 1);
        let stored = node.storage.entries(first..last, u64::MAX).unwrap_or_default();
        stored.iter().for_each(|e| e.entry.data.hash(&mut out.0));
    }
    // Messages can be delivered in any order, so it doesn't matter which order they're in.
    let mut wire: Vec<u64> = Vec::with_capacity(world.wire.len());
    for message in &world.wire {
        let mut one = Hashing(DefaultHasher::new());
        let _ = write!(one, "{message:?}");
        if let raft::Body::AppendEntries { entries, .. } = &message.body {
            entries.iter().for_each(|e| e.entry.data.hash(&mut one.0));
        }
        wire.push(one.0.finish());
    }
    wire.sort_unstable();
    wire.hash(&mut out.0);
    let checks = &world.checks;
    let history = (&checks.leaders, &checks.committed, &checks.asked, &world.arrived);
    let _ = write!(out, "{:?}{:?}{history:?}", world.left, world.changed);
    out.0.finish()
}
