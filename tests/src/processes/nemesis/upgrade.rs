//! Upgrades a split cluster of the previous release under load, and kills its stores on the way.
//!
//! | phase | stores that switch | cluster version |
//! |---|---|---|
//! | part of the way | all but one, to the new release; a further store joins | stays |
//! | back | these, to the old release; one store is replaced | stays |
//! | all the way | all, to the new release | becomes [`VERSION`] |
//!
//! Each event has its own clients, whose keys are in two regions, and is judged like any fault. While a
//! single store is down, each of the others must accept a write to both regions.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::path::Path;

use raftstore::VERSION;

use super::{FaultStep, Nemesis, NemesisOptions, PATIENCE};
use crate::processes::{LONG, Ports, ProcessCluster, RedisReply, wait_for};

const FOUNDERS: usize = 3;

/// The kills after each switch that leaves the cluster mixed.
const KILLS_BETWEEN: usize = 2;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Release {
    Old,
    New,
}

/// Something that happens to a store, or to all of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Event {
    /// Stops or kills the store, and starts it with this release.
    Switch(Release),
    Kill(Release),
    /// Makes the store lead all regions in which it votes, and kills it.
    KillLeader(Release),
    KillAll,
    /// Adds a store of the new release, and waits until a region has moved to it.
    Join,
    /// Replaces the store with an empty one of the same release.
    Replace,
    /// Starts the old release after the version has risen, and then the new one again.
    GoBackTooLate,
}

const KILLS: [Event; 5] = [
    Event::Kill(Release::Old),
    Event::Kill(Release::New),
    Event::KillLeader(Release::Old),
    Event::KillLeader(Release::New),
    Event::KillAll,
];

impl Event {
    fn kind(self) -> &'static str {
        match self {
            Event::Switch(Release::New) => "upgraded",
            Event::Switch(Release::Old) => "taken back",
            Event::Kill(Release::Old) => "old store killed",
            Event::Kill(Release::New) => "new store killed",
            Event::KillLeader(Release::Old) => "old leader killed",
            Event::KillLeader(Release::New) => "new leader killed",
            Event::KillAll => "all killed",
            Event::Join => "joined",
            Event::Replace => "replaced",
            Event::GoBackTooLate => "old release refused",
        }
    }
}

/// Starts the cluster with the previous release, and with metrics, which show its version.
pub(super) fn found(previous: &Path, options: &NemesisOptions) -> Result<ProcessCluster, String> {
    let mut stores = ProcessCluster::new(previous, FOUNDERS, options.reads)?;
    for store in 0..=FOUNDERS {
        let metrics = format!("RAFTKV_METRICS={}", metrics_address(&stores, store));
        stores.set_variables(store, vec![metrics]);
    }
    stores.found().map(|()| stores)
}

pub(super) struct Upgrade<'a> {
    nemesis: &'a mut Nemesis,
    say: &'a mut dyn FnMut(&str),
    old: &'a Path,
    new: &'a Path,
    /// The release of each store.
    releases: Vec<Release>,
    /// The cluster version of the old release.
    old_version: u32,
    /// The kills that are left before each has had its turn.
    deck: Vec<Event>,
    rng: fastrand::Rng,
}

impl<'a> Upgrade<'a> {
    /// Takes a cluster from [`found`] through all phases.
    pub(super) fn run(
        nemesis: &'a mut Nemesis,
        [old, new]: [&'a Path; 2],
        say: &'a mut dyn FnMut(&str),
    ) -> Result<(), String> {
        // A leader raises the version before it accepts a write.
        nemesis.wait_for_service(0)?;
        let old_version = highest_version(&nemesis.stores)?;
        say(&format!("from cluster version {old_version} to {VERSION}"));

        let rng = fastrand::Rng::with_seed(nemesis.report.seed);
        let (releases, deck) = (vec![Release::Old; FOUNDERS], Vec::new());
        Upgrade { nemesis, say, old, new, releases, old_version, deck, rng }.pass_phases()
    }

    fn pass_phases(&mut self) -> Result<(), String> {
        for _ in 1..FOUNDERS {
            self.switch_one(Release::Old, Release::New)?;
        }
        self.suffer(Event::Join, FOUNDERS)?;

        self.switch_one(Release::New, Release::Old)?;
        let store = self.rng.usize(..self.releases.len());
        self.suffer(Event::Replace, store)?;
        while self.releases.contains(&Release::New) {
            self.switch_one(Release::New, Release::Old)?;
        }

        while self.releases.contains(&Release::Old) {
            self.switch_one(Release::Old, Release::New)?;
        }
        for store in 0..self.releases.len() {
            let what = format!("cluster version {VERSION} on store {}", store + 1);
            let has_it = || (version(&self.nemesis.stores, store)? == VERSION).then_some(());
            wait_for(&what, LONG, has_it)?;
        }
        if VERSION > self.old_version {
            let store = self.any_store(Release::New);
            self.suffer(Event::GoBackTooLate, store)?;
        }
        Ok(())
    }

    /// Switches a random store, and kills some if the cluster is mixed then.
    fn switch_one(&mut self, from: Release, to: Release) -> Result<(), String> {
        let store = self.any_store(from);
        self.suffer(Event::Switch(to), store)?;
        if !self.releases.contains(&from) {
            return Ok(());
        }

        for _ in 0..KILLS_BETWEEN {
            if self.deck.is_empty() {
                self.deck = KILLS.to_vec();
                self.rng.shuffle(&mut self.deck);
            }
            let kill = self.deck.remove(0);
            let store = match kill {
                Event::Kill(release) | Event::KillLeader(release) => self.any_store(release),
                _ => store,
            };
            self.suffer(kill, store)?;
        }
        Ok(())
    }

    fn any_store(&mut self, release: Release) -> usize {
        let stores = (0..self.releases.len()).filter(|&store| self.releases[store] == release);
        self.rng.choice(stores.collect::<Vec<_>>()).expect("a store runs this release")
    }

    /// Lets an event happen under load, and checks the results and the version.
    fn suffer(&mut self, event: Event, store: usize) -> Result<(), String> {
        let number = self.nemesis.rounds.len();
        let what = match event {
            Event::KillAll => event.kind().to_owned(),
            _ => format!("{}: store {}", event.kind(), store + 1),
        };
        let line =
            self.judge(event, store).map_err(|why| format!("fault {number}, {what}: {why}"))?;
        (self.say)(&format!("{number:>4}  {line}  {what}, now {:?}", self.releases));
        Ok(())
    }

    fn judge(&mut self, event: Event, store: usize) -> Result<String, String> {
        let mut workload = self.nemesis.workload(self.nemesis.rounds.len());
        (workload.mix.multi, workload.has_scripts) = (4, true);
        let boundary = format!("{}{}", workload.prefix, workload.keys / 2);
        // These keys are on both sides of the boundary, but outside of the range that clients scan.
        let name = workload.prefix.trim_end();
        let across = ["MSET", name, "x", &format!("{name}!"), "x"];

        let recorders = self.nemesis.start_clients(&workload)?;
        self.insist(0, &["CTL", "SPLIT", &boundary])?;
        self.carry_out(event, store, &across)?;
        let line = self.nemesis.judge_round(event.kind(), &workload, recorders)?;

        let version = highest_version(&self.nemesis.stores)?;
        if self.releases.contains(&Release::Old) && version != self.old_version {
            return Err(format!("the cluster version is {version}, although a store is old"));
        }
        Ok(line)
    }

    /// `write` is the command that shows whether a store serves.
    fn carry_out(&mut self, event: Event, store: usize, write: &[&str]) -> Result<(), String> {
        match event {
            Event::Switch(release) => {
                let end = if self.rng.bool() { FaultStep::Stop } else { FaultStep::Kill };
                self.install(store, release);
                self.restart(store, end, write)
            }
            Event::Kill(_) => self.restart(store, FaultStep::Kill, write),
            Event::KillLeader(_) => {
                self.lead(store)?;
                self.restart(store, FaultStep::Kill, write)
            }
            Event::KillAll => {
                let all = 0..self.releases.len();
                let mut steps = all.clone().map(FaultStep::Kill).chain(all.map(FaultStep::Start));
                steps.try_for_each(|step| self.nemesis.take(step, 0))
            }
            Event::Join => {
                self.releases.push(Release::New);
                self.install(store, Release::New);
                self.nemesis.stores.add()?;
                self.await_members()
            }
            Event::Replace => {
                self.nemesis.take(FaultStep::Replace(store), 0)?;
                self.insist(store, write)?;
                self.await_members()
            }
            Event::GoBackTooLate => {
                self.nemesis.take(FaultStep::Stop(store), 0)?;
                self.expect_refusal(store, write)?;
                self.install(store, Release::New);
                self.nemesis.take(FaultStep::Start(store), 0)?;
                // From now on, the answers come from the data that the old release has opened.
                self.lead(store)
            }
        }
    }

    /// Chooses the program for the next start of a store.
    fn install(&mut self, store: usize, release: Release) {
        self.releases[store] = release;
        let program = if release == Release::Old { self.old } else { self.new };
        self.nemesis.stores.set_program(store, program);
    }

    /// Ends a store, waits until all others serve without it, and starts it again.
    fn restart(
        &mut self,
        store: usize,
        end: fn(usize) -> FaultStep,
        write: &[&str],
    ) -> Result<(), String> {
        self.nemesis.take(end(store), 0)?;
        for other in (0..self.releases.len()).filter(|&other| other != store) {
            self.insist(other, write)?;
        }
        self.nemesis.take(FaultStep::Start(store), 0)
    }

    /// Repeats a command until the store says `OK`.
    fn insist(&mut self, store: usize, words: &[&str]) -> Result<(), String> {
        let what = format!("{words:?} on store {}", store + 1);
        self.wait(&what, |stores| stores.ask(store, words).is_some_and(|reply| reply.is_ok()))
    }

    /// Waits for a condition, but fails at once if a store has crashed.
    fn wait(&mut self, what: &str, is_met: impl Fn(&ProcessCluster) -> bool) -> Result<(), String> {
        let stores = &mut self.nemesis.stores;
        wait_for(what, LONG, || match stores.check() {
            Ok(()) => is_met(stores).then_some(Ok(())),
            crashed => Some(crashed),
        })?
    }

    /// Makes a store the leader of the regions in which it votes, of which there must be one.
    fn lead(&mut self, store: usize) -> Result<(), String> {
        let address = format!("address={}", self.nemesis.stores.peer_address(store));
        let transfer = |stores: &ProcessCluster| {
            let list = stores.ask(store, &["CTL", "STORES"])?.text();
            let id = field(list.lines().find(|line| line.contains(&address))?, "id=")?;
            let regions = stores.ask(store, &["CTL", "REGIONS"])?.text();
            let votes = |line: &&str| {
                field(line, "voters=").is_some_and(|all| all.split(',').any(|voter| voter == id))
            };
            let take = |line| stores.ask(store, &["CTL", "TRANSFER", field(line, "id=")?, id]);
            Some(regions.lines().filter(votes).filter_map(take).filter(RedisReply::is_ok).count())
        };
        let what = format!("the leadership of store {}", store + 1);
        self.wait(&what, |stores| transfer(stores).is_some_and(|regions| regions > 0))
    }

    /// Waits until the cluster consists of the running stores, and each of them votes in a region.
    fn await_members(&mut self) -> Result<(), String> {
        let votes = |line: &str| {
            field(line, "state=") == Some("up") && field(line, "votes=").is_some_and(|n| n != "0")
        };
        self.wait("the change of members", |stores| {
            let list = stores.ask(0, &["CTL", "STORES"]).map_or(String::new(), |list| list.text());
            list.lines().count() == stores.count() && list.lines().all(votes)
        })
    }

    /// Starts the old release, which must say that it is too old, and not serve.
    fn expect_refusal(&mut self, store: usize, write: &[&str]) -> Result<(), String> {
        self.install(store, Release::Old);
        let stores = &mut self.nemesis.stores;
        let known = stores.log(store).len();
        stores.start_one(store)?;

        // Its own data may tell it so, or else the other stores do.
        let needle = format!("only supports {}", self.old_version);
        let is_told = |log: &str| log.replace("supports version", "supports").contains(&needle);
        let refusal = wait_for("the refusal", LONG, || {
            if stores.ask(store, write).is_some_and(|reply| reply.is_ok()) {
                return Some(Err("the old release has acknowledged a write".to_owned()));
            }
            let crash = stores.check().err();
            is_told(&stores.log(store)[known..]).then_some(Ok(())).or(crash.map(Err))
        });
        refusal??;
        stores.kill(store)
    }
}

/// Returns the value after `name` in a line of `CTL STORES` or `CTL REGIONS`.
fn field<'a>(line: &'a str, name: &str) -> Option<&'a str> {
    line.split(' ').find_map(|word| word.strip_prefix(name))
}

/// With four stores, the second quarter of the ports is free.
fn metrics_address(stores: &ProcessCluster, store: usize) -> SocketAddr {
    (Ipv4Addr::LOCALHOST, stores.ports.at(Ports::COUNT / 4 + store as u16)).into()
}

/// Returns the cluster version that a store has applied.
fn version(stores: &ProcessCluster, store: usize) -> Option<u32> {
    let mut socket = TcpStream::connect(metrics_address(stores, store)).ok()?;
    socket.set_read_timeout(Some(PATIENCE)).ok()?;
    socket.write_all(b"GET /metrics HTTP/1.0\r\n\r\n").ok()?;
    let mut page = String::new();
    socket.read_to_string(&mut page).ok()?;

    let line = page.lines().find(|line| line.starts_with("raftkv_cluster_version"))?;
    line.rsplit(' ').next()?.parse().ok()
}

/// Returns the highest version that any store has applied, once each has applied one.
fn highest_version(stores: &ProcessCluster) -> Result<u32, String> {
    (0..stores.count()).try_fold(0, |highest, store| {
        let what = format!("the cluster version of store {}", store + 1);
        let applied = || version(stores, store).filter(|version| *version > 0);
        Ok(wait_for(&what, LONG, applied)?.max(highest))
    })
}
