//! A cluster that continues from a backup gives out no session id of a lost history.

use harness::cluster::Cluster;
use harness::sim::{SimOptions, Time, ms};
use kv_db::{Answer, Error, KvCallback, Op, OpResult, RegionSnapshot, Request, Session};
use raftstore::StoreId;

use crate::repair::{lose, repair};

const S1: StoreId = StoreId(1);
const YEAR: i64 = 365 * 86_400 * 1_000_000;

/// Clusters that follow each other without a pause, and the ids that they have given out.
struct Line {
    cluster: Cluster,
    seed: u64,
    /// When the current cluster began.
    began: Time,
    ids: Vec<u64>,
}

impl Line {
    fn new(seed: u64) -> Line {
        let mut cluster = Cluster::sim(3, seed);
        cluster.ignore_history();
        cluster.must_put("ready", "yes");
        Line { cluster, seed, began: 0, ids: Vec::new() }
    }

    fn back_up(&mut self) -> RegionSnapshot {
        let (callback, answer) = KvCallback::pair();
        let mut load = Some(KvCallback::new(|backup: Answer<kv_db::service::Backup>| {
            backup.expect("all regions have leaders").load(callback);
        }));
        self.cluster.run_for(ms(1000));
        self.cluster.with_service(S1, &mut |it| it.backup(load.take().expect("one call")));
        self.cluster.wait_for("the backup", |_| answer.try_recv().ok()).expect("no store stops")
    }

    /// Replaces the cluster with one whose clocks have these errors.
    fn restore(&mut self, backup: &RegionSnapshot, errors: [i64; 3]) {
        self.began += self.cluster.now();
        let options = SimOptions::new(3, self.seed);
        let mut sim =
            harness::cluster::SimCluster::restored(options, backup.clone()).expect("it starts");
        for (store, error) in (1..).map(StoreId).zip(errors) {
            sim.world_mut().set_clock(store, self.began.cast_signed() + error);
        }
        self.cluster = Cluster::over(Box::new(sim));
        self.cluster.ignore_history();
    }

    /// Opens and uses some sessions, whose ids must be above all earlier ones.
    #[track_caller]
    fn open_sessions(&mut self) {
        for _ in 0..10 {
            let opened = self.cluster.request(Request::default().within(Session::Open));
            let [OpResult::Integer(id)] = opened.results[..] else { panic!("{opened:?}") };
            let id = id.cast_unsigned();
            assert!(self.ids.last() < Some(&id) && id < 1 << 53, "{id} after {:?}", self.ids);
            self.ids.push(id);
            self.cluster.request(increment(id, "z"));
        }
    }

    #[track_caller]
    fn must_refuse(&mut self, ids: &[u64]) {
        self.cluster.run_for(ms(1000));
        for request in ids.iter().flat_map(|id| ["a", "z"].map(|key| increment(*id, key))) {
            assert_eq!(
                self.cluster.route_within(S1, request, ms(5000)),
                Err(Error::SessionExpired)
            );
        }
    }

    fn repair(&mut self) {
        self.cluster.run_for(ms(1000));
        self.cluster.crash_server(S1);
        self.open_sessions();
        lose(&mut self.cluster, &[2, 3]);
        self.cluster.start_server(S1);
        repair(&mut self.cluster, S1, &[2, 3]);
        self.open_sessions();
    }
}

fn increment(id: u64, key: &'static str) -> Request {
    Request::from(Op::add(key, 1)).within(Session::Command { id, sequence: 1 })
}

#[test]
fn only_the_sessions_in_the_backup_outlive_a_restore_and_a_split() {
    for seed in 0..3 {
        let mut line = Line::new(seed);
        line.open_sessions();
        let (kept, backup) = (line.ids.len(), line.back_up());
        line.open_sessions();

        for splits_at_once in [false, true] {
            let lost = line.ids[kept..].to_vec();
            line.restore(&backup, [0; 3]);
            if !splits_at_once {
                line.open_sessions();
                line.must_refuse(&lost);
            }
            line.cluster.must_split("m");
            line.open_sessions();
            line.must_refuse(&lost);
            let retry = line.cluster.request(increment(line.ids[0], "z"));
            assert_eq!(retry.results, [OpResult::Integer(1)]);
        }
    }
}

#[test]
fn ids_rise_through_repairs_and_the_backups_of_repaired_and_restored_clusters() {
    for is_split in [false, true] {
        let mut line = Line::new(1);
        let first = line.back_up();
        for _ in 0..2 {
            if is_split {
                line.cluster.must_split("m");
            }
            line.repair();
            let backup = line.back_up();
            line.open_sessions();
            line.restore(&backup, [0; 3]);
            line.open_sessions();
        }

        let lost = line.ids.clone();
        line.restore(&first, [0; 3]);
        line.open_sessions();
        line.must_refuse(&lost);
    }
}

#[test]
fn one_wrong_clock_repeats_no_id() {
    let mut line = Line::new(1);
    let backup = line.back_up();
    for store in 0..3 {
        for error in [YEAR, -YEAR] {
            let mut errors = [0; 3];
            errors[store] = error;
            line.restore(&backup, errors);
            line.open_sessions();
        }
    }
}

#[test]
fn clocks_that_are_behind_the_backup_repeat_no_id() {
    let mut line = Line::new(1);
    let backup = line.back_up();
    line.restore(&backup, [YEAR; 3]);
    line.open_sessions();
    let backup = line.back_up();
    line.open_sessions();
    for _ in 0..2 {
        line.restore(&backup, [0; 3]);
        line.open_sessions();
    }
}
