//! Each fault has the same effect on all three backends.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use harness::cluster::ThreadOptions;
use harness::filter::{
    Affected, Delay, Drop, Duplicate, Lossy, MessageFilter, MessageKind, Partition, Passage, Which,
};
use harness::script::Play;
use harness::time::Time;
use harness::{Cf, Cluster, Op, RegionId, SimOptions, StoreId, ms};
use raftstore::codec::message::PeerMessage;
use raftstore::disk;
use raftstore::store::Counters;

use crate::reports::{Failed, panic_of};

const LATE: Time = ms(200);

/// Gets three stores on which `k` is `old`, and one of the followers.
type Effect = fn(Cluster, StoreId);

const EFFECTS: &[(&str, Effect)] = &[
    ("a partition", |mut cluster, store| {
        cluster.partition(&[store], &cluster.others(store));
        must_not_forward(&mut cluster, store);
        must_miss_a_write(&mut cluster, store);
    }),
    ("an isolation, with a later store as the leader", |mut cluster, store| {
        cluster.isolate(store);
        let new = StoreId(4);
        cluster.must_add_peer(RegionId::FIRST, new);
        cluster.transfer_leader(new);
        must_miss_a_write(&mut cluster, store);
    }),
    ("dropped messages and requests", |mut cluster, store| {
        cluster.add_filter(Drop(Which::all().from(store)));
        must_not_forward(&mut cluster, store);
        cluster.add_filter(Drop(Which::all().to(store)));
        must_miss_a_write(&mut cluster, store);
    }),
    ("lost requests", |mut cluster, store| {
        cluster.add_filter(Drop(Which::all().from(store).when(|_| true)));
        cluster.add_filter(OnlyPackets(Lossy::new(100, 1)));
        must_not_forward(&mut cluster, store);
    }),
    ("lost messages", |mut cluster, _| {
        let leader = cluster.wait_leader();
        cluster.add_filter(Lossy::new(100, 1));
        must_not_forward(&mut cluster, leader);
    }),
    ("a closure", |mut cluster, store| {
        cluster.add_filter(move |_: StoreId, to: StoreId, _: &PeerMessage| to != store);
        must_miss_a_write(&mut cluster, store);
    }),
    ("delayed messages", |mut cluster, store| {
        let since = cluster.now();
        cluster.add_filter(Delay::new(Which::all().to(store), LATE..LATE, 1));
        cluster.must_put("k", "new");
        must_arrive_late(&mut cluster, store, since);
    }),
    ("delayed requests", |mut cluster, store| {
        let since = cluster.now();
        cluster.add_filter(Delay::new(Which::all().from(store), LATE..LATE, 1));
        cluster.wait_for("a write", |it| {
            it.route_within(store, Op::put("k", "new").into(), ms(5000)).ok()
        });
        must_arrive_late(&mut cluster, store, since);
    }),
    ("copies of all but requests", |mut cluster, store| {
        cluster.add_filter(Duplicate::new(Which::all(), 0..1, 1));
        // The check of the history finds an addition that counts twice.
        for _ in 0..3 {
            cluster.wait_for("a sum", |it| {
                it.route_within(store, Op::add("n", 1).into(), ms(5000)).ok()
            });
        }
        cluster.wait_for("far more messages to arrive than were sent", |it| {
            (2 * sum(it, |c| c.messages_in) > 3 * sum(it, |c| c.messages_out)).then_some(())
        });
    }),
    ("dropped snapshots", |mut cluster, store| {
        restart_behind(&mut cluster, store, Drop(snapshots()));
        cluster.wait_for("two attempts", |it| (sum(it, |c| c.snapshots_failed) > 1).then_some(()));
        must_miss_a_write(&mut cluster, store);
    }),
    ("losses during a snapshot", |mut cluster, store| {
        must_break_a_snapshot(&mut cluster, store, Lossy::new(100, 1));
    }),
    ("a closure during a snapshot", |mut cluster, store| {
        let filter = |from, to, it: &PeerMessage| !snapshots().picks(from, to, it);
        must_break_a_snapshot(&mut cluster, store, filter);
    }),
    ("a partition during a snapshot", |mut cluster, store| {
        let partition = Partition { one: vec![store], other: cluster.others(store) };
        must_break_a_snapshot(&mut cluster, store, partition);
    }),
    ("a lost confirmation", |mut cluster, store| {
        must_not_confirm(&mut cluster, store, Drop(Which::all().from(store)));
    }),
    ("an endless delay of a confirmation", |mut cluster, store| {
        let delay = Delay::new(Which::all().from(store), Time::MAX..Time::MAX, 1);
        must_not_confirm(&mut cluster, store, delay);
    }),
    ("a delayed snapshot", |mut cluster, store| {
        let since = restart_behind(&mut cluster, store, Delay::new(snapshots(), LATE..LATE, 1));
        must_arrive_late(&mut cluster, store, since);
    }),
    ("an endless delay of a snapshot whose sender restarts", |mut cluster, store| {
        restart_behind(&mut cluster, store, Delay::new(snapshots(), Time::MAX..Time::MAX, 1));
        cluster.run_for(LATE);
        assert_ne!(cluster.peek(store, Cf::Default, b"k"), Some("new".into()));

        cluster.heal();
        for other in cluster.others(store) {
            cluster.stop_server(other);
            cluster.start_server(other);
        }
        cluster.must_get_on(store, "k", "new");
    }),
    ("a copy of a snapshot", |mut cluster, store| {
        restart_behind(&mut cluster, store, Duplicate::new(snapshots(), ms(50)..ms(50), 1));
        cluster.wait_for("a snapshot that isn't needed", |it| {
            (it.counters(store)?.snapshots_refused > 0).then_some(())
        });
    }),
    ("the counts of filters", |mut cluster, store| {
        let beats = |count| Which::kind(MessageKind::Heartbeat).times(count);
        let filters = [
            cluster.add_counted_filter(Drop(beats(1))),
            cluster.add_counted_filter(Delay::new(beats(2), 1..2, 1)),
            cluster.add_counted_filter(Duplicate::new(beats(3), 1..2, 1)),
            cluster.add_counted_filter(OnlyPackets(Drop(Which::all().times(1)))),
            cluster.add_counted_filter(Lossy::new(0, 1)),
        ];
        let counts = || filters.each_ref().map(Affected::count);
        cluster.wait_for("the faults", |it| {
            _ = it.route_within(store, Op::put("other", "v").into(), ms(50));
            (counts() == [1, 2, 3, 1, 0]).then_some(())
        });

        cluster.must_put("k", "new");
        cluster.heal();
        assert_eq!(counts(), [1, 2, 3, 1, 0]);
    }),
    ("a late delete", |mut cluster, store| {
        cluster.add_filter(Delay::new(Which::all().to(store), ms(30)..ms(30), 1));
        cluster.must_delete("k");
        cluster.must_get_none_on(store, "k");
    }),
    ("a second start, and a second stop", |mut cluster, store| {
        cluster.start_server(store);
        assert_eq!(cluster.peek(store, Cf::Default, b"k"), Some("old".into()));
        cluster.stop_server(store);
        cluster.crash_server(store);
        assert!(!cluster.is_running(store));
        cluster.start_server(store);
        cluster.must_get_on(store, "k", "old");
    }),
    ("a removal", |mut cluster, store| {
        cluster.must_remove_peer(RegionId::FIRST, store);
        cluster.wait_for("its end", |it| (!it.is_running(store)).then_some(()));
        cluster.must_get_on(store, "k", "old");
        cluster.must_put("later", "v");
        cluster.must_get_none_on(store, "later");
        let (report, _) = panic_of(|| cluster.must_get_none_on(store, "k"));
        Failed::of(report).says(&["has left but keeps its data"]);
    }),
    ("a panic of a store", |mut cluster, store| {
        let has_panicked = Arc::new(AtomicBool::new(false));
        let flag = Arc::clone(&has_panicked);
        cluster.add_filter(move |from: StoreId, _: StoreId, _: &PeerMessage| {
            assert!(from != store || flag.swap(true, Ordering::SeqCst), "the filter has panicked");
            true
        });
        // Nothing but the drop of the cluster checks the stores.
        let (report, _) = panic_of(move || {
            while !has_panicked.load(Ordering::SeqCst) {
                cluster.advance(Time::MAX);
            }
        });
        assert!(report.matches(" is down").count() <= 1, "{report}");
        Failed::of(report).says(&["panicked"]);
    }),
];

fn check_effects(new: fn() -> Cluster) {
    for (name, effect) in EFFECTS {
        println!("{name}");
        let mut cluster = new();
        cluster.must_put("k", "old");
        cluster.must_agree();
        let leader = cluster.wait_leader();
        let follower = cluster.others(leader)[1];
        effect(cluster, follower);
    }
}

fn thread_options() -> ThreadOptions {
    ThreadOptions { log_gc_count_limit: 10, checkpoint_bytes: 64, ..ThreadOptions::new(3) }
}

fn simulated() -> Cluster {
    Cluster::simulated(SimOptions {
        log_gc_count_limit: 10,
        checkpoint_bytes: 64,
        ..SimOptions::new(3, 1)
    })
}

#[test]
fn in_a_simulation() {
    check_effects(simulated);
}

#[test]
fn on_threads() {
    check_effects(|| Cluster::threaded(thread_options()));
}

#[test]
fn on_threads_and_simulated_disks() {
    check_effects(|| Cluster::threaded_on_sim_disks(thread_options()));
}

#[test]
fn a_power_loss_also_hits_a_store_that_was_killed() {
    for mut cluster in [simulated(), Cluster::threaded_on_sim_disks(thread_options())] {
        let (store, unsynced) = (StoreId(1), vec![7; 64 << 10]);
        cluster.stop_server(store);
        cluster.disk(store).unwrap().create("note").unwrap().write_at(0, &unsynced).unwrap();

        cluster.crash_server(store);
        assert!(disk::read(&*cluster.disk(store).unwrap(), "note").unwrap() != Some(unsynced));
    }
}

#[test]
fn a_write_survives_a_lost_append_and_a_power_failure() {
    (0..10).for_each(lose_an_append_and_the_power);
}

/// The last chapter of the tour explains this.
fn lose_an_append_and_the_power(seed: u64) {
    let [n1, n2, n3] = [1, 2, 3].map(StoreId);
    let mut cluster = Cluster::sim(3, seed);
    cluster.transfer_leader(n1);

    let lost = cluster.add_counted_filter(Drop(Which::kind(MessageKind::Append).to(n2)));
    cluster.must_put("x", "1");
    assert!(lost.count() > 0);

    cluster.crash_server(n1);
    cluster.crash_server(n3);
    cluster.heal();
    cluster.start_server(n3);
    cluster.must_get_on(n2, "x", "1");
}

#[test]
fn a_snapshot_counts_as_one_message() {
    let mut cluster = simulated();
    restart_behind(&mut cluster, StoreId(3), Delay::new(snapshots().times(3), LATE..LATE, 1));
    cluster.must_get_on(StoreId(3), "k", "new");
    assert!(cluster.obstacles()[0].starts_with("2 more"), "{:?}", cluster.obstacles());
}

#[test]
fn a_delayed_attempt_does_not_undo_the_next_write() {
    for earlier in [Op::put("k", "old"), Op::DeleteAll] {
        let mut cluster = simulated();
        cluster.transfer_leader(StoreId(3));
        cluster.add_filter(Delay::new(Which::all().from(StoreId(1)), ms(900)..ms(900), 1));
        cluster.request(earlier);
        cluster.must_put("k", "new");
        cluster.run_for(ms(1000));
        cluster.must_get("k", "new");
    }
}

#[test]
fn a_script_holds_and_releases_snapshots_and_requests() {
    let writes = "set 1 a 1;".repeat(6);
    let snapshot = format!(
        "stores 3 compact=4;campaign 1;run 30ms;kill 3;{writes}run 300ms;hold 1->3 type=snapshot;start 3"
    );
    let request = "stores 3 services=on;campaign 1;run 900ms;mset 3 x 1;hold 3->1";

    for script in [&snapshot, request] {
        let mut play = Play::of("").unwrap();
        let mut last_entry_after = |commands: &str| {
            commands.split(';').for_each(|command| _ = play.run(command).unwrap());
            play.run("state")
                .unwrap()
                .split(' ')
                .rfind(|it| it.starts_with("last="))
                .unwrap()
                .to_owned()
        };
        let before = last_entry_after(script);
        assert_eq!(last_entry_after("run 200ms"), before, "{script}");
        assert_ne!(last_entry_after("release;run 30ms"), before, "{script}");
    }
}

/// Lets all messages of Raft pass, so that the cluster could commit a forwarded write.
pub(crate) struct OnlyPackets<F>(pub(crate) F);

impl<F: MessageFilter> MessageFilter for OnlyPackets<F> {
    fn passage(&self, _: StoreId, _: StoreId, _: &PeerMessage) -> Passage {
        Passage::default()
    }

    fn packet_passage(&self, from: StoreId, to: StoreId) -> Passage {
        self.0.packet_passage(from, to)
    }
}

/// Applies a filter once the beginning of a snapshot has passed.
struct DuringSnapshot<F> {
    filter: F,
    has_begun: Arc<AtomicBool>,
}

impl<F: MessageFilter> MessageFilter for DuringSnapshot<F> {
    fn passage(&self, from: StoreId, to: StoreId, message: &PeerMessage) -> Passage {
        match self.has_begun.fetch_or(snapshots().picks(from, to, message), Ordering::SeqCst) {
            true => self.filter.passage(from, to, message),
            false => Passage::default(),
        }
    }

    fn drops_piece(&self, from: StoreId, to: StoreId, snapshot: &PeerMessage) -> bool {
        self.filter.drops_piece(from, to, snapshot)
    }
}

fn snapshots() -> Which {
    Which::kind(MessageKind::Snapshot)
}

fn sum(cluster: &Cluster, count: fn(Counters) -> u64) -> u64 {
    cluster.stores().into_iter().filter_map(|store| cluster.counters(store)).map(count).sum()
}

/// Restarts a store so that only a snapshot can tell it that `k` is `new`. Returns the time of that.
fn restart_behind(
    cluster: &mut Cluster,
    store: StoreId,
    filter: impl MessageFilter + 'static,
) -> Time {
    leave_behind(cluster, store);
    let since = cluster.now();
    cluster.add_filter(filter);
    cluster.start_server(store);
    since
}

fn leave_behind(cluster: &mut Cluster, store: StoreId) {
    cluster.stop_server(store);
    cluster.must_put("k", "new");
    cluster.must_agree();
    let others = cluster.others(store);
    let missed = cluster.state(others[0], RegionId::FIRST).expect("it runs").0;
    cluster.wait_for("short logs", |it| {
        it.must_put("other", "v");
        others.iter().all(|id| it.status(*id).expect("it runs").compacted >= missed).then_some(())
    });
}

fn must_break_a_snapshot(
    cluster: &mut Cluster,
    store: StoreId,
    filter: impl MessageFilter + 'static,
) {
    let has_begun = Arc::new(AtomicBool::new(false));
    restart_behind(cluster, store, DuringSnapshot { filter, has_begun: Arc::clone(&has_begun) });
    cluster.wait_for("a snapshot", |_| has_begun.load(Ordering::SeqCst).then_some(()));
    cluster.run_for(ms(100));
    assert_ne!(cluster.peek(store, Cf::Default, b"k"), Some("new".into()));

    cluster.heal();
    cluster.must_get_on(store, "k", "new");
}

/// The snapshot arrives, but its sender counts it as failed.
fn must_not_confirm(cluster: &mut Cluster, store: StoreId, filter: impl MessageFilter + 'static) {
    leave_behind(cluster, store);
    let failed = sum(cluster, |c| c.snapshots_failed);
    cluster.add_filter(OnlyPackets(filter));
    cluster.start_server(store);

    cluster.must_get_on(store, "k", "new");
    cluster.wait_for("a failure", |it| (sum(it, |c| c.snapshots_failed) > failed).then_some(()));
}

fn must_not_forward(cluster: &mut Cluster, store: StoreId) {
    let answer = cluster.route_within(store, Op::put("forwarded", "v").into(), ms(100));
    assert!(answer.is_err(), "{answer:?}");
    for other in cluster.others(store) {
        cluster.must_get_none_on(other, "forwarded");
    }
}

fn must_miss_a_write(cluster: &mut Cluster, store: StoreId) {
    cluster.must_put("missed", "v");
    cluster.run_for(ms(100));
    cluster.must_get_none_on(store, "missed");
    cluster.heal();
    cluster.must_get_on(store, "missed", "v");
}

fn must_arrive_late(cluster: &mut Cluster, store: StoreId, since: Time) {
    cluster.must_get_on(store, "k", "new");
    assert!(cluster.now() >= since + LATE, "it has arrived after {} us", cluster.now() - since);
}
