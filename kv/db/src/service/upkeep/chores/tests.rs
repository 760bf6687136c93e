use raftstore::StoreId;

use super::*;
use crate::command::step::{Scope, Skips};
use crate::command::{Op, Request};
use crate::machine::tests::rig::{FIRST, Rig};

const PATIENCE: u64 = 10;

fn step(upkeep: &mut Chores, rig: &Rig, id: RegionId, seconds: u64) -> Vec<Chore> {
    let [now, patience] = [seconds, PATIENCE].map(Duration::from_secs);
    upkeep.step(&rig.applied(id), &rig.directory(), now, (patience, 3 * patience))
}

/// Returns what a new leader would do at once.
fn chores(rig: &Rig, id: RegionId) -> Vec<Chore> {
    step(&mut Chores::default(), rig, id, 0)
}

#[test]
fn locks_and_records_are_left_to_their_coordinator_for_a_while() {
    let (mut rig, left, _) = Rig::halves();
    let mut upkeep = Chores::default();
    let home = rig.lock(None, Op::add("a", 1));
    let other = rig.lock(Some(home), Op::add("x", 1));
    assert!(rig.commit(home, &[other]));
    assert_eq!(step(&mut upkeep, &rig, left, 100), []);
    let lock = rig.lock(None, Op::get("b"));
    assert_eq!(step(&mut upkeep, &rig, left, 109), []);

    assert_eq!(step(&mut upkeep, &rig, left, 110), [Chore::Complete(home.index)]);
    assert_eq!(step(&mut upkeep, &rig, left, 119), [Chore::Resolve(lock.index)]);
    assert_eq!(step(&mut upkeep, &rig, left, 200), [], "both are running");
    upkeep.done(Kind::Lock(lock.index));
    assert_eq!(step(&mut upkeep, &rig, left, 200), [Chore::Resolve(lock.index)]);

    rig.settle();
    upkeep.done(Kind::Lock(lock.index));
    upkeep.done(Kind::Record(home.index));
    assert_eq!(step(&mut upkeep, &rig, left, 200), []);
    assert!(upkeep.is_idle());
}

#[test]
fn a_lock_on_a_whole_region_gets_three_times_as_long() {
    let (mut rig, left, _) = Rig::halves();
    let mut upkeep = Chores::default();
    let (lock, _) = rig.try_lock(left, None, Scope::Region, Request::default()).unwrap();
    for seconds in [0, 3 * PATIENCE - 1] {
        assert_eq!(step(&mut upkeep, &rig, left, seconds), []);
        assert!(!upkeep.is_idle());
    }
    assert_eq!(step(&mut upkeep, &rig, left, 3 * PATIENCE), [Chore::Resolve(lock.index)]);
}

#[test]
fn a_reserved_split_comes_before_a_new_plan_and_both_are_reported() {
    let (mut rig, left, _) = Rig::halves();
    let stores = vec![StoreId(1), StoreId(2)];
    rig.change(Change::Place { region: left, plan: 0, stores, is_by_hand: false }).unwrap();
    assert!(rig.reserve("f"));
    let child = rig.directory().reservation_of(left).unwrap().region.id;

    let split = Step::Split { at: b"f", child, epoch: rig.region(left).epoch }.encode();
    assert_eq!(chores(&rig, left), [Chore::Own(split.clone())]);
    rig.apply(left, &split).unwrap();
    assert_eq!(chores(&rig, child), [], "its row isn't live yet");

    let report = |rig: &Rig, plan| {
        let region = Box::new(rig.region(left));
        Chore::Directory(Change::Report { region, plan, last_child: child })
    };
    let peers = rig.directory().row(left).unwrap().peers.clone();
    let set_peers = Chore::Own(Step::SetPeers { plan: 1, peers }.encode());
    assert_eq!(chores(&rig, left), [report(&rig, 0), set_peers]);

    rig.keep_up(left, false);
    assert_eq!(chores(&rig, left), [report(&rig, 1)]);
    rig.keep_up(left, false);
    assert_eq!(chores(&rig, left), []);
}

#[test]
fn a_merge_is_reported_by_a_leader_whose_directory_is_older_than_its_region() {
    let (mut rig, left, right) = Rig::halves();
    let unknown = rig.directory();
    assert!(rig.reserve("f"));
    let reserved = rig.directory();
    let child = reserved.reservation_of(left).unwrap().region.id;
    rig.settle();
    rig.commit_merge(child, right).unwrap();

    let expected = chores(&rig, child);
    assert!(matches!(expected[..], [Chore::Directory(Change::Report { .. })]));
    for old in [unknown, reserved] {
        let [now, patience] = [0, PATIENCE].map(Duration::from_secs);
        let found = Chores::default().step(&rig.applied(child), &old, now, (patience, patience));
        assert_eq!(found, expected);
    }
}

#[test]
fn a_row_is_only_removed_once_it_is_merged_and_its_region_has_retired() {
    for retires_first in [false, true] {
        let (mut rig, left, right) = Rig::halves();
        let lock = rig.commit_merge(left, right).unwrap();
        for retires in [retires_first, !retires_first] {
            assert_eq!(chores(&rig, right), []);
            match retires {
                true => rig.finish(lock, Some(Skips::default())),
                false => assert!(rig.keep_up(left, false)),
            }
        }
        assert_eq!(chores(&rig, right), [Chore::Directory(Change::Remove(right))]);
    }
}

#[test]
fn regions_split_in_the_middle_until_none_is_too_large() {
    let mut rig = Rig::new();
    (0..64).for_each(|key| _ = rig.op(Op::put(format!("{key:02}"), vec![b'v'; 100])));
    let (pairs, bytes) = (rig.pairs(), rig.data(FIRST).client_bytes());
    for limit in [0, bytes] {
        rig.change(Change::SetRegionBytes(limit)).unwrap();
        assert_eq!(chores(&rig, FIRST), []);
    }

    rig.change(Change::SetRegionBytes(bytes / 8)).unwrap();
    rig.settle();
    let sizes = rig.ids().into_iter().skip(1).map(|id| rig.data(id).client_bytes());
    assert_eq!(sizes.collect::<Vec<_>>(), [bytes / 8; 8]);
    assert_eq!(rig.pairs(), pairs);
}

#[test]
fn a_region_that_no_bound_can_divide_stays_whole() {
    let (mut rig, left, right) = Rig::halves();
    let long = |first: &str, last: &str| first.repeat(BOUND_BYTES_MAX) + last;
    rig.change(Change::SetRegionBytes(1)).unwrap();
    rig.op(Op::put("a", "alone"));
    rig.op(Op::put(long("x", "1"), ""));
    rig.op(Op::put(long("x", "2"), ""));
    assert_eq!([chores(&rig, left), chores(&rig, right)], [[], []]);

    rig.op(Op::put(long("b", "1"), ""));
    rig.settle();
    assert_eq!(rig.region(left).end_key, long("b", "").as_bytes());
}
