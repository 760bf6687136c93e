//! Simulates a leader whose state is slow. Time passes within `apply`, while clients keep proposing.

use std::cell::RefCell;

use raft::LogId;

use super::*;
use crate::StoreChange;

const BUSY: Outcome = Err(ReplicaError::Refused(Refusal::Busy));
const TIMEOUT_MS: u64 = TIMEOUT.as_millis() as u64;

thread_local! {
    static CLIENTS: RefCell<Option<Clients>> = const { RefCell::new(None) };
}

/// When a command was sent, and how long it took unless it was refused.
type Timed = (u64, Option<u64>);

/// All times are in milliseconds.
struct Clients {
    seen: Arc<Mutex<Seen>>,
    service: Arc<StateService<Lengths>>,
    now: u64,
    /// The number of commands that arrive at a time, and how long one takes to apply then.
    load: Box<dyn Fn(u64) -> (u64, u64)>,
    outcomes: Arc<Mutex<Vec<Timed>>>,
    batch_end: u64,
}

impl Clients {
    fn pass_millisecond(&mut self) {
        self.now += 1;
        self.seen.lock().now = Duration::from_millis(self.now);
        for _ in 0..(self.load)(self.now).0 {
            let (sent, seen, outcomes) = (self.now, self.seen.clone(), self.outcomes.clone());
            self.service.propose(
                b"",
                Proposer::new(move |outcome| {
                    let took = seen.now().as_millis() as u64 - sent;
                    outcomes.lock().push((sent, (outcome != BUSY).then_some(took)));
                }),
            );
        }

        if self.now.is_multiple_of(50) {
            let waiting = self.seen.lock().proposed.len() as u64;
            self.seen.lock().commit = self.batch_end + waiting;
            self.service.tick();
        }
    }
}

/// Lets the time of one command pass, if a simulation runs on this thread.
pub(super) fn take_time() {
    with_clients(|clients| {
        (0..(clients.load)(clients.now).1).for_each(|_| clients.pass_millisecond());
    });
}

fn with_clients(change: impl FnOnce(&mut Clients)) {
    CLIENTS.with_borrow_mut(|clients| clients.as_mut().map(change));
}

/// Counts the commands that were sent in some time.
#[derive(Debug, Default)]
struct Counts {
    in_time: u64,
    late: u64,
    refused: u64,
}

/// Runs until the end of `counted`.
fn simulate(
    counted: std::ops::Range<u64>,
    load: impl Fn(u64) -> (u64, u64) + 'static,
) -> (Scene, Counts) {
    let (mut scene, outcomes) = (Scene::new(Some(ME)), Arc::default());
    let (seen, service, load) = (scene.seen.clone(), scene.service.clone(), Box::new(load));
    CLIENTS.set(Some(Clients {
        seen,
        service,
        now: 0,
        load,
        outcomes: Arc::clone(&outcomes),
        batch_end: 0,
    }));

    while scene.seen.now() < Duration::from_millis(counted.end) {
        let first = scene.machine.view().last.index + 1;
        let batch = std::mem::take(&mut scene.seen.lock().proposed);
        with_clients(|clients| {
            clients.batch_end += batch.len() as u64;
            clients.pass_millisecond();
        });

        let mut entries = Vec::new();
        for (Proposal { region, epoch, body, callback }, index) in batch.into_iter().zip(first..) {
            scene.machine.proposed(region, LogId::new(1, index), callback);
            entries.push(Entry::normal(encode(region, epoch, CommandKind::Application, &body)));
        }
        if let Some(run) = Run::new(1, first, entries) {
            scene.machine.apply(RegionId::FIRST, &run.into());
            scene.seen.lock().applied = scene.machine.view().last.index;
        }
    }
    CLIENTS.take();

    let mut counts = Counts::default();
    for (_, took) in outcomes.lock().iter().filter(|(sent, _)| counted.contains(sent)) {
        match took {
            Some(..=TIMEOUT_MS) => counts.in_time += 1,
            Some(_) => counts.late += 1,
            None => counts.refused += 1,
        }
    }
    (scene, counts)
}

fn every(period: u64, now: u64) -> u64 {
    now.is_multiple_of(period).into()
}

#[test]
fn beyond_its_capacity_a_leader_refuses_the_excess_and_serves_the_rest_in_time() {
    // The state applies 50 commands per second, and gets from 1.1 to 10 times as many.
    for period in [18, 10, 2] {
        let (_, counts) = simulate(100_000..130_000, move |now| (every(period, now), 20));
        assert!(counts.late == 0 && counts.in_time > 30 * 45, "{period}: {counts:?}");
    }
}

#[test]
fn commands_of_uneven_cost_are_served_in_time_too() {
    for (seed, (one_in, cost)) in [(50, 750), (10, 150), (20, 600)].into_iter().enumerate() {
        let is_costly =
            move |now| fastrand::Rng::with_seed(now << 8 | seed as u64).u32(..one_in) == 0;
        let load = move |now| (every(8, now), if is_costly(now) { cost } else { 1 });
        let (_, counts) = simulate(60_000..240_000, load);

        let capacity = 180_000 / (1 + cost / u64::from(one_in));
        assert!(counts.late * 200 < counts.in_time, "one in {one_in}: {counts:?}");
        assert!(counts.in_time > capacity / 2, "one in {one_in}: {counts:?}");
    }
}

#[test]
fn bursts_that_finish_in_time_are_not_refused_even_after_an_overload() {
    let burst = |now| 140 * every(TIMEOUT_MS, now);
    let (_, counts) = simulate(0..30_000, move |now| (burst(now), 20));
    assert!(counts.refused == 0 && counts.late == 0 && counts.in_time > 1000, "{counts:?}");

    let (_, counts) = simulate(30_000..60_000, move |now| match now {
        ..20_000 => (every(10, now), 20),
        20_000..30_000 => (0, 20),
        _ => (burst(now), 20),
    });
    assert!(counts.refused == 0 && counts.in_time > 1000, "{counts:?}");
}

#[test]
fn one_long_pause_causes_no_refusal() {
    let cost = |now| if (5000..5100).contains(&now) { 3 * TIMEOUT_MS } else { 2 };
    let (_, counts) = simulate(0..30_000, move |now| (every(10, now), cost(now)));
    assert!(counts.refused == 0 && counts.late > 0, "{counts:?}");
}

#[test]
fn an_overload_is_not_retried_by_any_store_and_spares_changes_of_members() {
    let (leader, _) = simulate(0..30_000, |now| (every(10, now), 20));
    let writes: Vec<_> = (0..100).map(|_| leader.write()).collect();
    assert_eq!(writes[99].try_recv(), Ok(BUSY));

    let follower = Scene::new(Some(TWO));
    let (write, (_, id, body)) = (follower.write(), follower.request());
    leader.service.on_request(ME, id, body);
    follower.service.on_reply(TWO, id, leader.seen.lock().replies[0].2.clone());
    assert_eq!(write.try_recv(), Ok(BUSY));

    let proposed = leader.seen.lock().proposed.len();
    leader.service.change_stores(&StoreChange::Leave(THREE), Proposer::new(drop));
    assert_eq!(leader.seen.lock().proposed.len(), proposed + 1);

    // As a follower, it still refuses what its own state can't apply in time.
    leader.seen.lock().leader = Some(TWO);
    assert_eq!(leader.write().try_recv(), Ok(BUSY));
}
