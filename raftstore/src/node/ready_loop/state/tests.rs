//! The loop's decisions, on stores with simulated disks.

mod cleaning;

use super::*;
use crate::applier::Applier;
use crate::codec::message::PeerMessage;
use crate::command::{self, CommandKind};
use crate::disk::SimDisk;
use crate::identity::ClusterId;
use crate::region::{Epoch, Region, RegionId, StoreId};
use crate::start::start;
use crate::store::StoreConfig;
use crate::testing::{Answers, Toy, ToyCheckpoint};
use crate::wal::{Wal, WalError, WalOptions};

const TICK: u64 = 50_000;
const SYNC: u64 = 1000;

struct Scene {
    state: LoopState<Toy>,
    store: Store<Toy>,
    applier: Applier<Toy>,
    disk: SimDisk,
    wal: Wal,
    answers: Answers,
    /// The messages for the other store, if there is one.
    sent: Vec<PeerMessage>,
    proposed: u64,
    now: u64,
}

impl Scene {
    fn member(store: StoreId, voters: &[StoreId], read_mode: ReadMode) -> Scene {
        let disk = SimDisk::new(0);
        let claim = Arc::new(Claim::new(disk.mount(), store, ClusterId(1), voters).unwrap());
        let options = WalOptions { segment_bytes: 16 << 10 };
        let (wal, log) = Wal::open(disk.mount(), claim.identity(), options).unwrap();
        let config = StoreConfig { read_mode, ..StoreConfig::new(store) };
        let (toy, first) = (Toy::open(&ToyCheckpoint::default(), 0), Region::first(voters));
        let (store, applier) =
            start(config.clone(), toy, first, &log.groups, &wal.reader()).unwrap();

        let config = NodeConfig { round_bytes_max: 1000, ..NodeConfig::new(config) };
        let state = LoopState::new(config, claim, TICK);
        let (answers, sent) = Default::default();
        Scene { state, store, applier, disk, wal, answers, sent, proposed: 0, now: 0 }
    }

    /// Returns an idle sole voter that has timed some syncs, shortly before its first tick.
    fn new(read_mode: ReadMode) -> Scene {
        let mut scene = Scene::member(StoreId(1), &[StoreId(1)], read_mode);
        (0..40).for_each(|_| scene.store.tick());
        for _ in 0..30 {
            scene.settle();
            scene.propose(1);
        }
        scene.settle();
        scene
    }

    /// Proposes commands of 100 bytes each.
    fn propose(&mut self, count: usize) {
        let (region, epoch) = (RegionId::FIRST, Epoch { version: 1, conf_ver: 1 });
        let encode = |body: &[u8]| command::encode(region, epoch, CommandKind::Application, body);
        let data = encode(&[b'x'; 100][encode(b"").len()..]);
        for _ in 0..count {
            self.proposed += 1;
            let (data, callback) = (data.clone(), self.answers.asker(self.proposed));
            self.state.step(&mut self.store, Input::Propose { region, epoch, data, callback });
        }
    }

    fn round(&mut self) {
        self.state.end_round(&mut self.store, self.now);
        while self.store.has_ready() {
            let mut ready = StoreReady::default();
            self.store.ready(&mut ready);
            self.sent.extend(ready.messages.drain().flat_map(|(_, messages)| messages));
            self.state.queue(&mut self.store, &mut ready, self.now);
        }
    }

    fn begin(&mut self) -> Option<Work<Toy>> {
        self.round();
        self.state.begin_work(&self.store)
    }

    fn end(&mut self, mut work: Work<Toy>) {
        self.apply(mem::take(&mut work.tasks));
        let time = if work.must_sync() { SYNC } else { 0 };
        self.now += time;
        work.append(&mut self.wal, |_, _| {}).unwrap();
        let synced = work.sync(&mut self.wal, &self.state.claim).unwrap();
        self.state.end_work(&mut self.store, synced, time);
    }

    fn apply(&mut self, tasks: Vec<Task<Toy>>) {
        let mut reports = Vec::new();
        for task in tasks {
            self.applier.run(task, &mut reports);
        }
        self.state.step(&mut self.store, Input::Applied(reports));
    }

    fn settle(&mut self) {
        for _ in 0..10 {
            let Some(work) = self.begin() else { return };
            self.end(work);
        }
        panic!("the work never ends");
    }

    /// Lets another store finish its work, and steps its messages.
    fn hear(&mut self, other: &mut Scene) {
        other.settle();
        let input = Input::Raft(other.store.config().store, mem::take(&mut other.sent));
        self.state.step(&mut self.store, input);
    }

    fn last_index(&self) -> u64 {
        self.store.status(RegionId::FIRST).unwrap().last
    }

    /// Returns a leader that has answered two clients, and holds the next proposal of one of them.
    fn holding() -> Scene {
        let mut scene = Scene::new(ReadMode::default());
        scene.propose(2);
        scene.settle();
        scene.propose(1);
        assert!(scene.begin().is_none());
        scene
    }

    fn finish(mut self) {
        self.settle();
        assert_eq!(self.answers.len() as u64, self.proposed);
    }
}

#[test]
fn only_a_lease_counts_missed_ticks_and_at_most_an_election_timeout() {
    // How late the loop is, the ticks that it gives, and the time until the next one.
    for (mode, late, ticks, next) in [
        (ReadMode::default(), 0, 1, TICK),
        (ReadMode::default(), 7, 1, TICK - 7),
        (ReadMode::default(), 3 * TICK + 7, 1, TICK),
        (ReadMode::Lease, TICK - 1, 1, 1),
        (ReadMode::Lease, 3 * TICK + 7, 4, TICK - 7),
        (ReadMode::Lease, 1000 * TICK + 7, 11, TICK),
    ] {
        // The age of a write shows the store's clock.
        let mut scene = Scene::new(mode);
        scene.propose(1);
        scene.round();

        let now = TICK + late;
        assert!(!scene.state.is_tick_due(TICK - 1) && scene.state.is_tick_due(now));
        scene.state.tick(&mut scene.store, now, false);
        assert_eq!(
            (scene.store.write_ticks(), scene.state.next_tick - now),
            (ticks, next),
            "{late}"
        );
        scene.finish();
    }
}

#[test]
fn a_round_is_full_at_its_limit_and_the_next_one_is_empty() {
    let mut scene = Scene::new(ReadMode::default());
    for _ in 0..2 {
        scene.propose(9);
        assert!(!scene.state.is_round_full());
        scene.propose(1);
        assert!(scene.state.is_round_full());
        scene.round();
    }
    scene.finish();
}

#[test]
fn a_held_proposal_waits_for_the_other_client_or_a_write_or_its_deadline() {
    let ends: [fn(&mut Scene); 3] = [
        |scene| scene.propose(1),
        |scene| scene.store.flush(),
        |scene| scene.now = scene.state.wake_at(scene.now),
    ];
    for end in ends {
        let mut scene = Scene::holding();
        let (last, wait) = (scene.last_index(), scene.state.wake_at(scene.now) - scene.now);
        assert!((SYNC / 2..SYNC).contains(&wait), "{wait}");

        end(&mut scene);
        scene.round();
        assert!(scene.last_index() > last && scene.state.holds_until().is_none());
        scene.finish();
    }
}

#[test]
fn the_loop_keeps_few_tasks_unless_they_would_overtake_others() {
    for (entries, is_idle, is_kept) in [(128, true, true), (129, true, false), (1, false, false)] {
        let mut scene = Scene::new(ReadMode::default());
        scene.propose(entries);
        let write = scene.begin().unwrap();
        scene.end(write);
        scene.round();

        let handed = scene.state.tasks_to_hand_over(is_idle);
        assert_eq!((handed.is_empty(), scene.state.tasks.is_empty()), (is_kept, !is_kept));
        scene.apply(handed);
        scene.finish();
    }
}

#[test]
fn the_stand_in_hands_over_its_tasks_and_leaves_its_batches_to_the_loop() {
    let mut scene = Scene::new(ReadMode::default());
    scene.propose(1);
    let write = scene.begin().unwrap();
    assert!(scene.state.is_writing(&scene.store));

    scene.now += 3 * SYNC;
    scene.propose(1);
    assert!(scene.begin().is_none());
    let handed = scene.state.tasks_to_hand_over(true);
    assert_eq!((handed.len(), scene.state.batches.len()), (1, 1));
    assert_eq!(scene.state.wake_at(scene.now), TICK);

    scene.end(write);
    assert!(!scene.state.is_writing(&scene.store));
    assert_eq!(scene.state.wake_at(scene.now), scene.now);
    scene.apply(handed);
    scene.finish();
}

#[test]
fn a_follower_writes_before_it_applies_but_its_tasks_only_wait_once() {
    let voters = [StoreId(1), StoreId(2)];
    let [mut leader, mut follower] =
        voters.map(|id| Scene::member(id, &voters, ReadMode::default()));
    leader.store.campaign(RegionId::FIRST);
    for _ in 0..5 {
        follower.hear(&mut leader);
        leader.hear(&mut follower);
    }

    // Each append brings an entry, and commits the one before it.
    let mut applies = Vec::new();
    for _ in 0..5 {
        leader.settle();
        leader.now += 3 * SYNC;
        leader.propose(1);
        follower.hear(&mut leader);
        let work = follower.begin().unwrap();
        assert!(work.must_sync());
        applies.push(!work.tasks.is_empty());
        // If the write hangs, the stand-in has to run for the tasks that wait.
        assert_eq!(follower.state.wake_at(follower.now) == follower.now, work.tasks.is_empty());

        follower.end(work);
        follower.round();
        leader.state.step(&mut leader.store, Input::Raft(voters[1], mem::take(&mut follower.sent)));
    }
    assert_eq!(applies, [false, true, false, true, false]);
    leader.finish();
}

#[test]
fn a_leader_answers_before_it_writes() {
    let mut scene = Scene::new(ReadMode::default());
    scene.propose(1);
    let write = scene.begin().unwrap();
    scene.end(write);

    // Tasks never wait twice in a row, so one write alone might pass for that reason.
    for _ in 0..2 {
        scene.round();
        scene.now += 3 * SYNC;
        scene.propose(1);
        let work = scene.begin().unwrap();
        assert!(work.must_sync() && work.tasks.iter().any(|task| task.entries() > 0));
        scene.end(work);
    }
    scene.finish();
}

#[test]
fn a_write_is_synced_and_the_log_is_cleaned_up_after_its_report() {
    let mut scene = Scene::new(ReadMode::default());
    for clients in [1, 2] {
        scene.propose(clients);
        let write = scene.begin().unwrap();
        assert!(write.must_sync() && !write.cleans_up);
        assert_eq!(write.is_reply_urgent, clients > 1);
        scene.end(write);
        assert_eq!(scene.state.claim.durable(), scene.wal.appended());

        let rest = scene.begin().unwrap();
        assert!(rest.cleans_up && !rest.must_sync() && !rest.is_reply_urgent);
        scene.end(rest);
        assert!(scene.begin().is_none());
    }

    // The commit index alone needs no sync, and no task follows it.
    scene.store.flush();
    let write = scene.begin().unwrap();
    assert!(!write.must_sync() && write.batches().len() == 1);
    scene.end(write);
    assert!(scene.begin().is_some_and(|work| work.cleans_up));
}

#[test]
fn one_batch_that_needs_a_sync_is_enough_wherever_it_is_in_the_work() {
    for needs in [[false, true], [true, false]] {
        // The report leaves a new commit index to flush.
        let mut scene = Scene::new(ReadMode::default());
        scene.propose(1);
        let mut earlier = scene.begin();
        for needs_sync in needs {
            scene.now += 3 * SYNC;
            if needs_sync {
                scene.propose(1);
            } else {
                scene.end(earlier.take().unwrap());
                scene.round();
                scene.store.flush();
            }
            scene.round();
        }

        let write = scene.begin().unwrap();
        let mut found: Vec<bool> = write.batches().iter().map(Batch::must_sync).collect();
        found.dedup();
        assert_eq!(found, needs);
        scene.end(write);
        assert_eq!(scene.wal.durable(), scene.wal.appended());
        scene.finish();
    }
}

#[test]
fn after_a_full_disk_each_batch_is_appended_exactly_once() {
    let mut scene = Scene::new(ReadMode::default());
    for _ in 0..100 {
        scene.now += 3 * SYNC;
        scene.propose(10);
        scene.round();
    }
    let (mut write, before) = (scene.begin().unwrap(), scene.wal.appended());
    let batches = write.batches().len() as u64;

    scene.disk.set_capacity(Some(scene.disk.used()));
    assert!(matches!(write.append(&mut scene.wal, |_, _| {}), Err(WalError::Full { .. })));
    assert!(scene.wal.appended() > before, "some batches have fitted");

    scene.disk.set_capacity(None);
    scene.end(write);
    assert_eq!(scene.wal.appended().0, before.0 + batches);
    scene.finish();
}

#[test]
fn a_stop_waits_for_forwarded_requests_even_with_rare_ticks() {
    let Scene { mut state, mut store, now, .. } = Scene::new(ReadMode::default());
    state.next_tick = u64::MAX;
    state.begin_stop(&mut store, now, true);

    assert!(!state.may_stop(&store, now, true));
    assert_eq!(state.wake_at(now), now + QUIET_MICROS);
    assert!(state.may_stop(&store, now + QUIET_MICROS, false));
}
