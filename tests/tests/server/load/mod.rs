//! Three stores with little memory keep the manual's bounds under ordinary load.
//!
//! ```sh
//! .ci/run load                            # a random seed
//! LOAD_SEED=7 RAFTKV=other .ci/run load   # that seed, and another program
//! ```
//!
//! A seed draws the order of the phases, the sizes and the pipelines, but the timing differs in each
//! run. Only an optimized program gets enough load. The last line sums up what the clients have felt, to
//! compare two programs. Those times are only printed, since they depend on the machine.

mod clients;
mod readers;
mod slow;
mod usage;

use std::path::PathBuf;
use std::time::Duration;
use std::{env, thread};

use fastrand::Rng;
use harness::processes::{LONG, ProcessCluster, RedisClient, RedisReply, build_program, wait_for};
use kv::store::Reads;

use self::clients::{Change, Clients, Pair};
use self::readers::{Duty, Readers};
use self::usage::{Watcher, info};

const MIB: u64 = 1 << 20;
const LIMIT: u64 = 96 * MIB;

/// See `docs/server/limits.md`.
const MEMORY_MAX: u64 = LIMIT + LIMIT / 3;

/// Five times the data, and the three segments of any log. See `docs/server/storage.md`.
const DISK_MAX: u64 = 5 * LIMIT + 3 * 32 * MIB;

/// With less data, `OOM` is wrong. The rest is for requests and entries in flight.
const NEARLY_FULL: u64 = LIMIT / 100 * 90;

#[derive(Clone, Copy, Debug)]
enum Phase {
    Import,
    Overwrites,
    Appends,
    ShortLives,
    DeletesThenOtherSize,
    AbsentFollower,
    SlowBackup,
    Restarts,
    SlowCheckpointsWithGaps,
    SlowCheckpointWithAppends,
}

struct Run {
    stores: ProcessCluster,
    watcher: Watcher,
    readers: Readers,
    clients: Clients,
    summary: Summary,
    rng: Rng,
    /// Draws the keys. Their number depends on the timing, which must not change the other draws.
    key_rng: Rng,
    /// The first characters of all regions but the first.
    splits: &'static str,
    value_bytes: usize,
}

/// The figures of all phases. Syncs are those of the log, on all stores.
#[derive(Debug, Default)]
struct Summary {
    slowest_read: Duration,
    slowest_write: Duration,
    refusals: u64,
    syncs: u64,
    memory_mib: u64,
}

#[test]
#[ignore = "long"]
fn stores_keep_their_bounds() {
    use Phase::*;
    let seed =
        env::var("LOAD_SEED").map_or_else(|_| usage::random_seed(), |it| it.parse().unwrap());
    let mut run = Run::start(seed);

    let mut phases = [
        Import,
        Overwrites,
        Appends,
        ShortLives,
        DeletesThenOtherSize,
        AbsentFollower,
        SlowBackup,
        Restarts,
    ]
    .repeat(2);
    run.rng.shuffle(&mut phases[1..]);

    // The slow phases bring their own data. The first needs a store that leads no region.
    let (mut faults, can_trace) = (Vec::new(), run.can_trace());
    if can_trace {
        faults.extend(run.judge(SlowCheckpointWithAppends));
        run.make_room(0.0);
    }
    run.splits.chars().for_each(|key| run.must(&["CTL", "SPLIT", &key.to_string()]));
    if can_trace {
        faults.extend(run.judge(SlowCheckpointsWithGaps));
        run.make_room(0.0);
    } else {
        crate::report_missing("strace with the right to attach");
    }
    run.draw_value_size();
    faults.extend(phases.into_iter().flat_map(|phase| run.judge(phase)));

    (0..3).for_each(|store| run.count_syncs(store));
    println!("LOAD_SEED={seed}: {:.2?}", run.summary);
    (0..3).for_each(|store| run.clients.verify(run.stores.address(store)));
    assert!(faults.is_empty(), "LOAD_SEED={seed}: {faults:#?}");
}

impl Run {
    fn start(seed: u64) -> Run {
        let program = env::var_os("RAFTKV").map_or_else(|| build_program().unwrap(), PathBuf::from);
        let stores = ProcessCluster::start(&program, 3, Reads::default()).unwrap();
        let mut rng = Rng::with_seed(seed);
        let (key_bytes, splits) =
            (rng.choice([16, 64]).unwrap(), rng.choice(["", "", "48c"]).unwrap());
        println!("LOAD_SEED={seed}: keys of {key_bytes} B in {} regions", splits.len() + 1);

        let (watcher, clients) = (Watcher::start(&stores), Clients::new(key_bytes));
        let (readers, summary) = (Readers::start(stores.addresses()), Summary::default());
        let key_rng = rng.fork();
        let mut run = Run {
            stores,
            watcher,
            readers,
            clients,
            summary,
            key_rng,
            rng,
            splits,
            value_bytes: 0,
        };
        run.must(&["DEL", "nothing"]);
        for store in 0..3 {
            run.stores.set_variables(store, vec![format!("RAFTKV_MAX_MEMORY={LIMIT}")]);
            run.stores.stop(store).unwrap();
            run.start_store(store);
        }
        (0..3).for_each(|store| run.readers.expect(store, Duty::Returning));
        run
    }

    /// Runs a phase, and returns the bounds that it has broken.
    fn judge(&mut self, phase: Phase) -> Vec<String> {
        self.clients.draw_shape(&mut self.rng, self.stores.addresses());
        wait_for("ready stores", LONG, || self.readers.are_all_ready().then_some(())).unwrap();
        self.run(phase);
        let (used, peaks) = (self.settled_memory(), self.watcher.take_peaks());
        self.stores.check().unwrap();

        let (tally, reads) = (std::mem::take(&mut self.clients.tally), self.readers.take_reads());
        let [data, memory, disk] = [used, peaks.memory, peaks.disk].map(|bytes| bytes / MIB);
        println!(
            "{phase:?}, {} B, {}: {data} MiB of data, {memory} of memory, {disk} on disk; {tally:.2?}; \
             {} reads, the slowest in {:.2?}",
            self.value_bytes, self.clients, reads.answered, reads.slowest
        );

        let summary = &mut self.summary;
        summary.slowest_read = summary.slowest_read.max(reads.slowest);
        summary.slowest_write = summary.slowest_write.max(tally.slowest);
        summary.refusals += tally.memory_held + tally.other_retries;
        summary.memory_mib = summary.memory_mib.max(memory);

        let faults = [
            (peaks.memory > MEMORY_MAX, format!("{memory} MiB of anonymous memory")),
            (!reads.failures.is_empty(), format!("failed reads: {:?}", reads.failures)),
            (peaks.disk > DISK_MAX, format!("{disk} MiB on disk")),
            (tally.out_of_memory > 0 && used < NEARLY_FULL, format!("OOM with {data} MiB of data")),
        ];
        faults.into_iter().filter(|it| it.0).map(|(_, what)| format!("{phase:?}: {what}")).collect()
    }

    fn run(&mut self, phase: Phase) {
        // Each phase begins with some room, so that it has no excuse for `OOM`.
        self.make_room(0.7);

        match phase {
            Phase::Import => self.import(),
            Phase::Overwrites => (0..3).for_each(|_| self.overwrite()),
            Phase::Appends => {
                let pairs = self.clients.sample(&mut self.key_rng, 0.3);
                self.clients
                    .send(pairs.into_iter().map(|old| Change::Append(old, old.len / 3 + 1)));
            }
            Phase::ShortLives => {
                let count = 3 * LIMIT as usize / (self.value_bytes + 400);
                let pairs = self.new_pairs(count);
                self.clients.send(pairs.into_iter().map(Change::SetBriefly));
            }
            Phase::DeletesThenOtherSize => {
                self.delete(0.6);
                self.draw_value_size();
                self.import();
            }
            Phase::AbsentFollower => self.overwrite_without_a_follower(),
            Phase::SlowBackup => self.overwrite_during_a_backup(),
            Phase::Restarts => {
                (0..3).for_each(|store| self.readers.expect(store, Duty::Excused));
                for store in 0..3 {
                    self.count_syncs(store);
                    let end =
                        if self.rng.bool() { ProcessCluster::kill } else { ProcessCluster::stop };
                    end(&mut self.stores, store).unwrap();
                    self.start_store(store);
                }
                (0..3).for_each(|store| self.readers.expect(store, Duty::Returning));
            }
            Phase::SlowCheckpointsWithGaps => self.fill_gaps_during_slow_checkpoints(),
            Phase::SlowCheckpointWithAppends => self.append_during_a_slow_checkpoint(),
        }
    }

    /// Deletes keys until the data takes at most this share of the limit.
    fn make_room(&mut self, share: f64) {
        let used = self.settled_memory();
        self.delete(1.0 - share * LIMIT as f64 / used as f64);
        if used > NEARLY_FULL {
            // With several regions, the leaders only learn of that room from the next beats.
            self.settled_memory();
            thread::sleep(Duration::from_secs(1));
        }
    }

    /// Adds keys until the store is full.
    fn import(&mut self) {
        let pairs = self.new_pairs(LIMIT as usize / (self.value_bytes + 50));
        self.clients.send(pairs.into_iter().map(Change::Set));
        assert!(self.clients.tally.out_of_memory > 0, "the limit has no effect");
    }

    fn overwrite(&mut self) {
        let pairs = self.clients.sample(&mut self.key_rng, 1.0).into_iter();
        self.clients
            .send(pairs.map(|old| Change::Set(Pair { byte: old.byte.wrapping_add(1), ..old })));
    }

    fn delete(&mut self, share: f64) {
        let pairs = self.clients.sample(&mut self.key_rng, share);
        self.clients.send(pairs.into_iter().map(Change::Delete));
    }

    fn overwrite_without_a_follower(&mut self) {
        let absent = (self.leader() + 1) % 3;
        self.readers.expect(absent, Duty::Excused);
        self.count_syncs(absent);
        self.stores.stop(absent).unwrap();
        self.clients.addresses.remove(absent);
        (0..6).for_each(|_| self.overwrite());

        // It must catch up while the writes go on.
        self.start_store(absent);
        let commit = info(&self.stores, self.leader(), "commit");
        wait_for("the follower to catch up", LONG, || {
            self.overwrite();
            (info(&self.stores, absent, "applied") >= commit).then_some(())
        })
        .unwrap();
        self.readers.expect(absent, Duty::Returning);
    }

    fn overwrite_during_a_backup(&mut self) {
        let (store, leader) = (self.rng.usize(..3), self.leader());
        let mut client = RedisClient::open(self.stores.address(store), LONG).unwrap();
        let reader = thread::spawn(move || {
            let mut reply = client.ask("BACKUP");
            while matches!(&reply, RedisReply::Bulk(Some(piece)) if !piece.is_empty()) {
                thread::sleep(Duration::from_millis(5));
                reply = client.reply().unwrap();
            }
            reply.text()
        });
        (0..2).for_each(|_| self.overwrite());

        // Only a leader can make the writes wait for the backup.
        let error = reader.join().unwrap();
        let has_followed = store != leader || store != self.leader();
        assert!(error.is_empty() || (has_followed && error.contains("memory")), "{error}");
        self.clients.tally.failed_backups += u64::from(!error.is_empty());
    }

    fn draw_value_size(&mut self) {
        let mut sizes = vec![8, 40, 100, 300, 1200, 2000, 5000, 16_384];
        sizes.retain(|size| *size != self.value_bytes);
        self.value_bytes = self.rng.choice(sizes).unwrap();
    }

    fn new_pairs(&mut self, count: usize) -> Vec<Pair> {
        let rng = &mut self.key_rng;
        (0..count)
            .map(|_| Pair { id: rng.u64(..), len: self.value_bytes, byte: rng.u8(..) })
            .collect()
    }

    fn start_store(&mut self, store: usize) {
        self.stores.start_one(store).unwrap();
        self.watcher.watch(store, info(&self.stores, store, "process_id"));
        wait_for("the replay", LONG, || (info(&self.stores, store, "loading") == 0).then_some(()))
            .unwrap();
    }

    /// Call this once for each process, before it ends.
    fn count_syncs(&mut self, store: usize) {
        self.summary.syncs += info(&self.stores, store, "log_syncs");
    }

    fn leader(&self) -> usize {
        wait_for("a leader", LONG, || self.stores.leader()).unwrap()
    }

    fn must(&self, words: &[&str]) {
        wait_for(words[0], LONG, || self.stores.ask(0, words).filter(|it| !it.is_error("")))
            .unwrap();
    }

    /// Returns the most memory that a store uses once it has no backlog, expired keys or checkpoint.
    fn settled_memory(&self) -> u64 {
        let settled = |store| {
            let keys = format!("keys={},expires=0,", self.clients.keys());
            let has_keys = |it: RedisReply| it.text().contains(&keys) || self.clients.keys() == 0;
            let is_idle = self.stores.ask(store, &["DBSIZE"]).is_some_and(|it| !it.is_error(""))
                && self.stores.ask(store, &["INFO", "keyspace"]).is_some_and(has_keys)
                && !usage::is_saving(&self.stores.data(store));
            is_idle.then(|| info(&self.stores, store, "used_memory"))
        };
        (0..3)
            .map(|store| wait_for("an idle store", LONG, || settled(store)).unwrap())
            .max()
            .unwrap()
    }
}
