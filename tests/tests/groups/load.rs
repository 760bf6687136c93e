//! The clients of a hundred groups. A few groups are always busy, some are busy now and then, and
//! most are idle.

use std::collections::{BTreeMap, HashMap};

use bytes::Bytes;
use harness::cluster::key;
use harness::cluster::{Cluster, Ticket};
use harness::sim::ms;
use kv_db::{Answer, Error, Op, OpResult, Request};
use raftstore::command::{CommandKind, encode};
use raftstore::{Epoch, RegionId};

const EPOCH: Epoch = Epoch { version: 1, conf_ver: 1 };

/// Keys per group, written one after the other.
const KEYS: u64 = 4;

/// A slow group has a command in one of this many turns.
const SLOW: u32 = 30;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Pace {
    /// Always has a command in flight.
    Hot,
    /// Has an occasional command.
    Slow,
    /// Has a few commands at the beginning.
    Idle,
}

/// The outcome of a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CommandFate {
    Done,
    /// Certainly not applied, now or later.
    Refused,
    /// In flight, or the outcome is unknown.
    Open,
}

/// A command that waits for its answer.
#[derive(Clone, Copy, Debug)]
enum PendingCommand {
    Write(u64),
    /// A read, with the last successful write before it.
    Read(u64),
}

/// A region and its client. The client sends one command at a time.
#[derive(Debug)]
pub(crate) struct RegionClient {
    pub(crate) region: RegionId,
    pub(crate) pace: Pace,
    /// The outcome of each write, by number.
    pub(crate) fates: BTreeMap<u64, CommandFate>,
    /// The number of each write, by its data in the log.
    pub(crate) written: HashMap<Bytes, u64>,
    waiting: Option<(Ticket, PendingCommand)>,
}

impl RegionClient {
    /// The last successful write, or 0.
    pub(crate) fn done(&self) -> u64 {
        let done = self.fates.iter().rev().find(|(_, fate)| **fate == CommandFate::Done);
        done.map_or(0, |(number, _)| *number)
    }

    /// The key that contains the number of the last write.
    pub(crate) fn last_key(&self) -> Bytes {
        key(self.region, "last")
    }

    /// The write with this number. Its size and contents only depend on that.
    fn write(&self, number: u64) -> Request {
        let mut rng = fastrand::Rng::with_seed(self.region.0 << 32 | number);
        let mut ops = vec![Op::put(self.last_key(), number.to_string())];
        let at = key(self.region, &format!("key {}", number % KEYS));
        if number.is_multiple_of(7) {
            ops.push(Op::delete(at));
        } else {
            let mut value = vec![0; rng.usize(100..900)];
            rng.fill(&mut value);
            ops.push(Op::put(at, value));
        }
        Request::new(ops)
    }

    fn told(&mut self, asked: PendingCommand, answer: &Answer) {
        match (asked, answer) {
            (PendingCommand::Write(number), answer) => {
                let fate = match answer {
                    Ok(_) => CommandFate::Done,
                    Err(Error::Refused(_) | Error::StaleCommand) => CommandFate::Refused,
                    Err(_) => CommandFate::Open,
                };
                self.fates.insert(number, fate);
            }
            (PendingCommand::Read(done), Ok(response)) => {
                let [OpResult::Value(value)] = &response.results[..] else {
                    panic!("{:?}: a read gives {response:?}", self.region);
                };
                let last = value.as_ref().map_or(0, number_of);
                assert!(last >= done, "{:?}: reads {last} after {done} was done", self.region);
            }
            (PendingCommand::Read(_), Err(_)) => {}
        }
    }
}

/// Parses the number in a value.
pub(crate) fn number_of(value: &Bytes) -> u64 {
    let text = String::from_utf8_lossy(value);
    text.parse().unwrap_or_else(|_| panic!("{text:?} is no number"))
}

pub(crate) struct RegionLoad {
    pub(crate) groups: Vec<RegionClient>,
    rng: fastrand::Rng,
    pub(crate) done: u64,
}

impl RegionLoad {
    /// A fifth of the groups are busy, and half are idle.
    pub(crate) fn new(count: u64, seed: u64) -> RegionLoad {
        let group = |id| {
            let pace = match id % 10 {
                3 | 7 => Pace::Hot,
                // The first region is never idle: its leader also writes for the entire cluster.
                0 | 1 | 8 => Pace::Slow,
                _ => Pace::Idle,
            };
            let (fates, written) = (BTreeMap::new(), HashMap::new());
            RegionClient { region: RegionId(id), pace, fates, written, waiting: None }
        };
        let rng = fastrand::Rng::with_seed(seed);
        RegionLoad { groups: (1..=count).map(group).collect(), rng, done: 0 }
    }

    /// Does `writes` writes in each group, and waits for the results.
    pub(crate) fn begin(&mut self, cluster: &mut Cluster, writes: u64) {
        cluster.wait_for("the first writes of all groups", |cluster| {
            for at in 0..self.groups.len() {
                if self.groups[at].waiting.is_none() && self.groups[at].done() < writes {
                    self.ask(cluster, at, true);
                }
            }
            self.take_answers(cluster);
            self.groups.iter().all(|group| group.done() >= writes).then_some(())
        });
    }

    /// Sends commands to all groups whose turn it is, and processes responses.
    pub(crate) fn turn(&mut self, cluster: &mut Cluster) {
        for at in 0..self.groups.len() {
            let is_due = match self.groups[at].pace {
                Pace::Hot => true,
                Pace::Slow => self.rng.u32(..SLOW) == 0,
                Pace::Idle => false,
            };
            if is_due && self.groups[at].waiting.is_none() {
                let writes = self.rng.u8(..5) > 0;
                self.ask(cluster, at, writes);
            }
        }
        cluster.run_for(ms(2));
        self.take_answers(cluster);
    }

    /// Waits until there's no command in flight.
    pub(crate) fn rest(&mut self, cluster: &mut Cluster) {
        cluster.wait_for("all answers", |cluster| {
            self.take_answers(cluster);
            self.groups.iter().all(|group| group.waiting.is_none()).then_some(())
        });
    }

    fn ask(&mut self, cluster: &mut Cluster, at: usize, writes: bool) {
        let group = &mut self.groups[at];
        cluster.turn_to(group.region);
        let stores = cluster.stores();
        let anybody = stores[self.rng.usize(..stores.len())];
        let to = cluster.leader_of(group.region).unwrap_or(anybody);
        let (request, asked) = if writes {
            let number = group.fates.last_key_value().map_or(1, |(last, _)| last + 1);
            let request = group.write(number);
            let body = request.encode().expect("within the limits");
            let data = encode(group.region, EPOCH, CommandKind::Application, &body);
            group.written.insert(data, number);
            group.fates.insert(number, CommandFate::Open);
            (request, PendingCommand::Write(number))
        } else {
            (Op::get(group.last_key()).into(), PendingCommand::Read(group.done()))
        };
        group.waiting = Some((cluster.submit(to, request), asked));
    }

    fn take_answers(&mut self, cluster: &mut Cluster) {
        while let Some((ticket, answer)) = cluster.poll() {
            let of =
                |group: &&mut RegionClient| group.waiting.is_some_and(|(waits, _)| waits == ticket);
            let Some(group) = self.groups.iter_mut().find(of) else { continue };
            let Some((_, asked)) = group.waiting.take() else { continue };
            group.told(asked, &answer);
            self.done += u64::from(answer.is_ok() && matches!(asked, PendingCommand::Write(_)));
        }
    }
}
