use std::sync::Arc;

use proptest::prelude::*;

use super::*;
use crate::command::admin::WallOffset;
use crate::command::step::{Home, Lock, OnConflict, Skips, Ticket};
use crate::command::{Cf, Op, Request};
use crate::directory::tests::Book;
use crate::engine::rows::ledger::Claim;
use crate::engine::{MemEngine, WriteBatch};
use crate::machine::execute::expiry::set_wall_offset;
use crate::machine::tests::rig::Rig;

/// Returns a replica of a region on the stores 1 to 3, whose keys all have the value `value`.
fn replica(
    id: u64,
    version: u64,
    [start, end]: [&str; 2],
    last: (u64, u64),
    value: &str,
) -> Replica {
    let region = Arc::new(Region {
        id: RegionId(id),
        start_key: start.into(),
        end_key: end.into(),
        epoch: Epoch { version, conf_ver: 1 },
        ..Region::first(&[1, 2, 3].map(StoreId))
    });
    let applied = LogId { term: last.0, index: last.1 };
    let state = RegionState { region: Arc::clone(&region), applied, time: 0 };
    let empty = Replica {
        store: StoreId(0),
        state,
        commit: applied,
        terms: Vec::new(),
        data: RegionData::default(),
        committed: region.clone(),
        heirs: Vec::new(),
    };

    changed(empty, |batch| {
        for key in ["a", "n", "z"].map(str::as_bytes).into_iter().filter(|key| region.contains(key))
        {
            batch.put(Cf::Default, key, value.as_bytes());
        }
    })
}

fn changed(replica: Replica, change: impl FnOnce(&mut WriteBatch<'_>)) -> Replica {
    let id = replica.state.region.id;
    let mut engine = MemEngine::new();
    engine.add_region(replica.state.clone(), replica.data.clone());
    engine.write(id, replica.state.applied, change);
    let (state, data) =
        engine.read(|state| (state.region(id).unwrap(), state.content().data(id).clone()));
    Replica { state, data, ..replica }
}

fn alone_on(store: u64, mut replica: Replica) -> Replica {
    replica.committed = Arc::new(replica.committed.with_founders(&[StoreId(store)]));
    replica.state.region = Arc::clone(&replica.committed);
    replica
}

fn left(last: (u64, u64), value: &str) -> Replica {
    replica(2, 3, ["\0", "m"], last, value)
}

fn right(last: (u64, u64), value: &str) -> Replica {
    replica(3, 3, ["m", ""], last, value)
}

fn unsplit(last: (u64, u64), value: &str) -> Replica {
    replica(2, 2, ["\0", ""], last, value)
}

/// Chooses from the replicas of the stores 1, 2 and so on.
fn choose<const N: usize>(stores: [Vec<Replica>; N]) -> Salvaged {
    choose_after_repair(stores.map(|replicas| (&[][..], replicas)))
}

/// The same, where each store knows that some are given up.
fn choose_after_repair<const N: usize>(stores: [(&[u64], Vec<Replica>); N]) -> Salvaged {
    candidates(stores).choose()
}

fn candidates<const N: usize>(stores: [(&[u64], Vec<Replica>); N]) -> Candidates {
    let fences = stores.iter().map(|(fence, _)| fence.iter().copied().map(StoreId).collect());
    let mut candidates = Candidates::new(Voters::new((1..).map(StoreId).zip(fences)));
    for ((_, mut replicas), store) in stores.into_iter().zip(1..) {
        replicas.push(replica(1, 2, ["", "\0"], (1, 9), ""));
        replicas.iter_mut().for_each(|it| it.store = StoreId(store));
        let logs = replicas.iter().map(|it| (it.state.region.id, it.state.applied)).collect();
        candidates.add(Survivor {
            store: StoreId(store),
            replicas,
            logs,
            flaw: None,
            end: None,
            has_other_founders: false,
        });
    }
    candidates
}

fn pairs(salvaged: &Salvaged) -> String {
    let parts = salvaged.parts.iter();
    let pairs = parts.flat_map(|it| it.data.pairs(Cf::Default, &it.range.start, &it.range.end));
    let pairs =
        pairs.map(|(key, value)| format!("{}={}", key.escape_ascii(), value.escape_ascii()));
    pairs.collect::<Vec<_>>().join(" ")
}

fn keys(start: &str, end: &str, loss: Risk) -> Warning {
    Warning::Keys(KeyRange { start: start.into(), end: end.into() }, loss)
}

#[test]
fn the_most_up_to_date_log_of_each_region_wins() {
    let one = vec![left((2, 50), "old"), right((2, 8), "new")];
    let two = vec![left((3, 40), "new"), right((2, 7), "old")];
    let salvaged = choose([one, two]);
    assert_eq!(pairs(&salvaged), "a=new n=new z=new");
    assert_eq!(salvaged.warnings, []);
}

#[test]
fn one_store_of_three_may_lack_writes() {
    let salvaged = choose([vec![left((2, 5), "v"), right((2, 5), "v")]]);
    assert_eq!(pairs(&salvaged), "a=v n=v z=v");
    assert_eq!(salvaged.warnings, [keys("", "", Risk::Possible)]);
}

#[test]
fn a_range_without_a_replica_is_missing() {
    let salvaged = choose([vec![left((2, 5), "v")], vec![]]);
    assert_eq!(pairs(&salvaged), "a=v");
    assert_eq!(salvaged.warnings, [keys("m", "", Risk::Missing)]);
}

#[test]
fn a_split_that_a_newer_log_has_replaced_is_ignored() {
    let split = || Replica { heirs: vec![right((1, 1), "old")], ..left((2, 6), "old") };
    let salvaged = choose([vec![split()], vec![unsplit((3, 6), "new")]]);
    assert_eq!((pairs(&salvaged), salvaged.warnings), ("a=new n=new z=new".into(), vec![]));

    let salvaged = choose([vec![split()], vec![unsplit((2, 5), "older")]]);
    assert_eq!((pairs(&salvaged), salvaged.warnings), ("a=old n=old z=old".into(), vec![]));
}

#[test]
fn a_replica_from_before_a_split_only_fills_gaps() {
    let salvaged = choose([vec![unsplit((2, 5), "old")], vec![right((2, 5), "new")]]);
    assert_eq!(pairs(&salvaged), "a=old n=new z=new");
    assert_eq!(salvaged.warnings, [keys("\0", "m", Risk::Outdated)]);

    let salvaged = choose([vec![unsplit((2, 5), "old")], vec![left((2, 9), "new")]]);
    assert_eq!(pairs(&salvaged), "a=new n=old z=old");
    assert_eq!(salvaged.warnings, [keys("m", "", Risk::Outdated)]);
}

#[test]
fn a_merged_region_gives_way() {
    let merged = replica(2, 4, ["\0", ""], (2, 9), "new");
    let salvaged = choose([vec![merged], vec![left((2, 5), "old"), right((7, 70), "old")]]);
    assert_eq!((pairs(&salvaged), salvaged.warnings), ("a=new n=new z=new".into(), vec![]));
}

#[test]
fn entries_of_a_later_term_never_replace_committed_ones() {
    // Figure 8: entry 5 of term 2 was committed by a leader of term 4.
    let stale = || Replica {
        commit: LogId::new(2, 4),
        terms: vec![LogId::new(2, 1), LogId::new(3, 5)],
        ..unsplit((3, 6), "refused")
    };
    let committed = |index| unsplit((2, index), "v");
    assert_eq!(pairs(&choose([vec![stale()], vec![committed(5)]])), "a=v n=v z=v");
    assert_eq!(pairs(&choose([vec![committed(5)], vec![stale()]])), "a=v n=v z=v");
    assert!(pairs(&choose([vec![committed(4)], vec![stale()]])).contains("refused"));

    let warnings = [keys("", "", Risk::Possible), keys("\0", "", Risk::Uncommitted)];
    assert_eq!(choose([vec![stale()]]).warnings, warnings);
}

#[test]
fn stores_that_were_given_up_only_replace_a_region_that_was_not_repaired() {
    let lost = || (&[][..], vec![left((2, 9), "lost"), right((2, 9), "lost")]);
    let repaired = alone_on(1, unsplit((1 << 20, 7), "new"));

    for (own, expected) in
        [(repaired, "a=new n=new z=new"), (unsplit((2, 5), "old"), "a=lost n=lost z=lost")]
    {
        let salvaged = choose_after_repair([(&[2, 3], vec![own]), lost(), lost()]);
        assert_eq!((pairs(&salvaged), salvaged.warnings), (expected.into(), vec![]));
    }
}

#[test]
fn a_store_that_has_joined_after_a_repair_shares_the_history_of_the_survivors() {
    let lost = || (&[][..], vec![left((2, 9), "lost"), right((2, 9), "lost")]);
    // A region that was split off the repaired one begins with a low term again.
    let repaired = || vec![alone_on(4, replica(5, 2, ["\0", ""], (2, 7), "new"))];

    let salvaged = choose_after_repair([(&[], repaired()), lost(), lost(), (&[2, 3], repaired())]);
    assert_eq!(pairs(&salvaged), "a=new n=new z=new");
}

#[test]
fn a_repaired_region_stays_newer_if_a_second_repair_has_left_it_out() {
    let lost = || (&[][..], vec![left((2, 9), "lost"), right((2, 9), "lost")]);
    let repaired = alone_on(4, unsplit((1 << 20, 7), "new"));
    let repaired = changed(repaired, |batch| ledger::set_offset(batch, 1 << 32));

    let salvaged = choose_after_repair([(&[2, 3, 4], vec![repaired]), lost(), lost()]);
    assert_eq!(pairs(&salvaged), "a=new n=new z=new");
}

#[test]
fn a_survivor_that_lags_gives_way_to_other_survivors_but_not_to_a_store_that_was_given_up() {
    let lagging = || (&[3][..], vec![unsplit((1 << 20, 7), "old")]);
    let lost = (&[][..], vec![replica(4, 3, ["\0", "b"], (2, 9), "lost")]);
    let salvaged = choose_after_repair([lagging(), (&[3], vec![right((2, 5), "new")]), lost]);
    assert_eq!(pairs(&salvaged), "a=old n=new z=new");

    let stuck = (&[3][..], vec![alone_on(3, right((2, 5), "new"))]);
    assert_eq!(pairs(&choose_after_repair([lagging(), stuck])), "a=old n=new z=new");
}

#[test]
fn a_majority_proves_nothing_once_one_of_it_knows_that_it_was_given_up() {
    let old = || vec![unsplit((2, 5), "old")];
    let salvaged = choose_after_repair([(&[1], old()), (&[], old())]);
    assert_eq!(salvaged.warnings, [keys("", "", Risk::BeforeRepair)]);
}

#[test]
fn a_store_that_was_given_up_may_have_survived_an_earlier_repair() {
    let survivor = || (&[2, 3, 4][..], vec![alone_on(1, left((2 << 20, 7), "new"))]);
    let lost = |fence| (fence, vec![right((2, 9), "lost")]);

    let salvaged = choose_after_repair([survivor(), lost(&[][..]), lost(&[])]);
    assert!(salvaged.warnings.contains(&keys("m", "", Risk::BeforeRepair)));

    // Store 4 can show what it has.
    let repaired = (&[2, 3][..], vec![alone_on(4, right((1 << 20, 7), "new"))]);
    let salvaged = choose_after_repair([survivor(), lost(&[]), lost(&[]), repaired]);
    assert_eq!((pairs(&salvaged), salvaged.warnings), ("a=new n=new z=new".into(), vec![]));

    // Or the voters have outlasted it.
    assert_eq!(choose_after_repair([survivor(), lost(&[4]), lost(&[4])]).warnings, []);
}

#[test]
fn the_survivors_of_each_repair_are_read_before_the_stores_that_it_gave_up() {
    // Store 1 was given up before store 2, and either may have heard of that.
    for (first, second) in [(&[][..], &[1][..]), (&[1], &[1]), (&[], &[1, 2])] {
        let voters = candidates([(first, vec![]), (second, vec![]), (&[1, 2], vec![])]).voters;
        let mut stores = [1, 2, 3];
        stores.sort_by_key(|it| voters.reading_order(StoreId(*it)));
        assert_eq!(stores, [3, 2, 1], "{first:?}, {second:?}");
    }
}

#[test]
fn no_directory_tells_what_is_gone_on_the_stores_that_it_has_given_up() {
    let mut book = Book::new(3);
    let id = book.split(b"m");
    book.merge(id);

    let mut all = candidates([(&[2, 3, 4], vec![]), (&[2, 3], vec![]), (&[], vec![])]);
    all.directories[1].1 = book.directory.clone();
    assert_eq!(
        [1, 2, 3, 4].map(|on| all.is_gone(id, StoreId(on), &book.directory)),
        [true, true, false, true]
    );
}

#[test]
fn a_repaired_cluster_does_not_need_the_stores_that_it_has_given_up() {
    let own = || vec![unsplit((1 << 20, 7), "new")];
    assert_eq!(choose_after_repair([(&[4, 5], own()), (&[], own()), (&[], own())]).warnings, []);
}

#[test]
fn former_members_prove_nothing_even_if_no_store_knows_of_the_repair() {
    let joined = (&[][..], vec![alone_on(1, unsplit((1 << 20, 7), "new"))]);
    let lost = || (&[][..], vec![left((2, 9), "lost"), right((2, 9), "lost")]);
    let mut candidates = candidates([joined, lost(), lost()]);
    let first = candidates.newest.get_mut(&RegionId::FIRST).unwrap();
    let alone = first.committed.with_founders(&[StoreId(1)]);
    first.committed = Arc::new(Region { next_store: 4, ..alone });
    first.state.region = Arc::clone(&first.committed);

    assert_eq!(candidates.choose().warnings, [keys("\0", "", Risk::Outdated)]);
}

#[test]
fn a_survivor_with_a_log_but_no_data_cannot_rule_out_a_repair() {
    for (last, is_lost) in [(LogId::ZERO, false), (LogId::new(2, 7), true)] {
        let survivor = (&[2, 3][..], vec![alone_on(1, left((1 << 20, 7), "new"))]);
        let lost = || (&[][..], vec![right((2, 9), "lost")]);
        let mut candidates = candidates([survivor, lost(), lost()]);
        candidates.logs.insert((RegionId(5), None), [(StoreId(1), last)].into());

        let warnings = candidates.choose().warnings;
        assert_eq!(warnings.contains(&keys("m", "", Risk::BeforeRepair)), is_lost);
    }
}

#[test]
fn the_log_of_an_abandoned_heir_causes_no_warning() {
    let repaired = alone_on(1, left((1 << 20, 7), "new"));
    let repaired = changed(repaired, |batch| ledger::set_offset(batch, 1 << 40));
    let lost = || {
        let heirs = vec![replica(5, 4, ["b", "m"], (2, 3), "lost")];
        let parent = Replica { heirs, ..replica(2, 4, ["\0", "b"], (2, 9), "lost") };
        (&[][..], vec![parent, right((2, 9), "lost")])
    };
    let mut candidates = candidates([(&[2, 3], vec![repaired]), lost(), lost()]);
    candidates.logs.insert((RegionId(5), None), [(StoreId(2), LogId::new(2, 3))].into());

    assert_eq!(candidates.choose().warnings, []);
}

const HOME: Ticket = Ticket { region: RegionId(2), index: 4 };
const OTHER: Ticket = Ticket { region: RegionId(3), index: 5 };

fn locked() -> Replica {
    locked_for(Home::Locked(HOME), Scope::Keys)
}

fn locked_for(home: Home, scope: Scope) -> Replica {
    with_lock(right((2, OTHER.index), "v"), home, scope)
}

fn with_lock(replica: Replica, home: Home, scope: Scope) -> Replica {
    let share =
        &Request::new(vec![Op::put("n", "written"), Op::put("z", "skipped")]).encode().unwrap();
    let lock = Lock { time: 0, home, version: 3, scope, on_conflict: OnConflict::Fail, share };
    changed(replica, |batch| {
        ledger::add_lock(batch, OTHER.index, &lock, &Claim::of_lock(&lock));
    })
}

fn committed(ticket: Ticket) -> Replica {
    let mut skips = Skips::default();
    skips.push(1);
    changed(left((2, 6), "v"), |batch| ledger::add_record(batch, HOME.index, &[(ticket, skips)]))
}

#[test]
fn a_lock_is_only_executed_if_a_record_names_it() {
    let earlier = Ticket { index: OTHER.index - 1, ..OTHER };
    for named in [Home::Locked(HOME), Home::In { region: HOME.region, generation: 0 }] {
        for (home, expected) in [
            (committed(OTHER), "a=v n=written z=v"),
            (committed(earlier), "a=v n=v z=v"),
            (left((2, 6), "v"), "a=v n=v z=v"),
        ] {
            let salvaged = choose([vec![home], vec![locked_for(named, Scope::Keys)]]);
            assert_eq!((pairs(&salvaged), salvaged.warnings), (expected.into(), vec![]));
        }
    }
}

/// Returns a replica that has gone on alone, after this many repairs.
fn repaired_on(store: u64, repairs: u64, replica: Replica) -> Replica {
    changed(alone_on(store, replica), |batch| ledger::set_offset(batch, repairs << 40))
}

#[test]
fn survivors_that_never_saw_a_merge_have_committed_nothing_after_it() {
    let doubt = || vec![keys("m", "", Risk::BeforeRepair)];
    // In the second case, a store is missing. In the third, the survivors have reached that version too.
    for (fence, version, warnings) in
        [(&[3][..], 3, vec![]), (&[3, 4], 3, doubt()), (&[3], 4, doubt())]
    {
        let repaired = repaired_on(1, 1, replica(2, version, ["\0", "m"], (1 << 20, 7), "new"));
        let merged = replica(2, 4, ["\0", ""], (2, 9), "lost");

        let salvaged =
            choose_after_repair([(fence, vec![repaired]), (fence, vec![]), (&[], vec![merged])]);
        assert_eq!((pairs(&salvaged), salvaged.warnings), ("a=new n=lost z=lost".into(), warnings));
    }
}

#[test]
fn each_key_comes_from_the_last_of_three_histories_that_has_it() {
    let until = |end, version, term, value| replica(2, version, ["\0", end], (term, 7), value);
    let salvaged = choose_after_repair([
        (&[2, 3], vec![repaired_on(1, 2, until("m", 3, 2 << 20, "last"))]),
        (&[3], vec![repaired_on(2, 1, until("t", 4, 1 << 20, "second"))]),
        (&[], vec![alone_on(3, until("", 5, 2, "first"))]),
    ]);
    assert_eq!((pairs(&salvaged), salvaged.warnings), ("a=last n=second z=first".into(), vec![]));
}

#[test]
fn a_child_of_the_second_history_beats_the_first_history_and_its_own_heir() {
    let heirs = vec![alone_on(4, right((1, 1), "heir"))];
    let parent = repaired_on(2, 1, left((1 << 20, 7), "second"));
    let salvaged = choose_after_repair([
        (&[2, 3, 4], vec![repaired_on(1, 2, left((2 << 20, 7), "last"))]),
        (&[3], vec![Replica { heirs, ..parent }]),
        (&[], vec![alone_on(3, replica(2, 5, ["\0", ""], (2, 9), "first"))]),
        (&[], vec![alone_on(4, right((2, 5), "child"))]),
    ]);
    assert_eq!(pairs(&salvaged), "a=last n=child z=child");
}

#[test]
fn a_lost_merge_does_not_silently_hide_a_store_that_has_joined_between_two_repairs() {
    let salvaged = choose_after_repair([
        (&[3, 4], vec![repaired_on(1, 1, left((1 << 20, 7), "new"))]),
        (&[3, 4], vec![]),
        (&[], vec![alone_on(3, replica(2, 4, ["\0", ""], (2, 9), "lost"))]),
        (&[], vec![repaired_on(4, 1, right((1 << 20, 7), "new"))]),
    ]);
    assert_eq!(salvaged.warnings, [keys("m", "", Risk::BeforeRepair)], "{}", pairs(&salvaged));
}

#[test]
fn a_lock_that_a_repair_has_left_out_follows_the_former_history_of_its_home() {
    let lost = || (&[][..], vec![committed(OTHER), locked()]);
    let repaired = |it| repaired_on(1, 1, it);
    let home = || repaired(left((1 << 20, 3), "new"));

    for (own, expected) in
        [(vec![home()], "a=new n=written z=v"), (vec![home(), repaired(locked())], "a=new n=v z=v")]
    {
        let salvaged = choose_after_repair([(&[2, 3], own), lost(), lost()]);
        assert_eq!((pairs(&salvaged), salvaged.warnings), (expected.into(), vec![]));
    }
}

#[test]
fn a_verdict_outlasts_two_repairs_of_its_home() {
    let lost = || (&[][..], vec![committed(OTHER), locked()]);
    let first = (&[2, 3][..], vec![repaired_on(4, 1, left((1 << 20, 3), "old"))]);
    let second = (&[2, 3, 4][..], vec![repaired_on(1, 2, left((2 << 20, 3), "new"))]);

    let salvaged = choose_after_repair([second, lost(), lost(), first]);
    assert_eq!((pairs(&salvaged), salvaged.warnings), ("a=new n=written z=v".into(), vec![]));
}

#[test]
fn a_second_repair_undoes_no_merge_for_a_neighbor_that_it_has_left_out() {
    let merged = changed(replica(2, 4, ["\0", ""], (1 << 20, 9), "merged"), |batch| {
        ledger::add_record(batch, HOME.index, &[(OTHER, Skips::default())]);
    });
    let neighbor = alone_on(4, locked_for(Home::Locked(HOME), Scope::Merge));
    let first = (&[2, 3][..], vec![alone_on(4, merged), neighbor]);
    let second = (&[2, 3, 4][..], vec![repaired_on(1, 2, left((2 << 20, 3), "new"))]);

    let salvaged = choose_after_repair([second, (&[], vec![]), (&[], vec![]), first]);
    assert_eq!(pairs(&salvaged), "a=new n=merged z=merged");
}

#[test]
fn half_a_transaction_is_reported() {
    let lock = Warning::Lock(OTHER.region, vec![b"n".to_vec(), b"z".to_vec()]);
    let salvaged = choose([vec![left((2, 3), "v"), locked()]]);
    assert_eq!(pairs(&salvaged), "a=v n=v z=v");
    assert_eq!(salvaged.warnings, [keys("", "", Risk::Possible), lock.clone()]);

    let salvaged = choose([vec![locked()], vec![]]);
    assert_eq!(salvaged.warnings, [keys("\0", "m", Risk::Missing), lock]);

    let salvaged = choose([vec![committed(OTHER), right((2, OTHER.index - 1), "v")]]);
    assert_eq!(
        salvaged.warnings[1..],
        [Warning::Share { home: HOME.region, region: OTHER.region }]
    );
}

#[test]
fn a_home_that_has_retired_on_the_lost_stores_may_have_committed_after_a_repair() {
    let retire = |batch: &mut WriteBatch<'_>| Facts::update(batch, |it| it.is_retired = true);
    let lost = || (&[][..], vec![changed(left((2, 3), "v"), retire)]);
    let lock = Warning::Lock(OTHER.region, vec![b"n".to_vec(), b"z".to_vec()]);

    for (fence, is_unknown) in [(&[2, 3][..], false), (&[2, 3, 4], true)] {
        let salvaged = choose_after_repair([(fence, vec![alone_on(1, locked())]), lost(), lost()]);
        assert_eq!(salvaged.warnings.contains(&lock), is_unknown);
    }
}

#[test]
fn a_home_that_the_survivors_have_merged_away_has_aborted_the_locks_that_are_left() {
    let (mut rig, left, right) = Rig::halves();
    let home = rig.split("f");
    let mut directory_without = |region| {
        let lock = rig.commit_merge(left, region).unwrap();
        rig.finish(lock, Some(Skips::default()));
        rig.settle();
        rig.directory()
    };
    let (without_home, without_both) = (directory_without(home), directory_without(right));
    let home = Home::In { region: home, generation: 0 };
    let locked = || with_lock(replica(right.0, 3, ["m", ""], (2, 5), "v"), home, Scope::Keys);
    let repaired = repaired_on(1, 1, replica(right.0, 3, ["m", ""], (1 << 20, 3), "new"));

    for (fence, own, directory, is_aborted) in [
        (&[2, 3][..], vec![], &without_home, true),
        (&[2, 3, 4], vec![], &without_home, false),
        (&[2, 3], vec![], &without_both, false),
        (&[2, 3], vec![repaired], &without_home, false),
    ] {
        let mut all = candidates([(fence, own), (&[], vec![locked()]), (&[], vec![locked()])]);
        all.voters.find_unseen(&all.newest[&RegionId::FIRST].committed, BTreeSet::new());

        let lost = all.abandoned_by(right).next().unwrap_or(&all.newest[&right]);
        let (_, outcome) = all.locks(lost, directory).next().unwrap();
        assert_eq!(matches!(outcome, Outcome::Aborted), is_aborted, "{fence:?}");
    }
}

#[test]
fn a_deadline_keeps_its_time_of_day_however_long_its_region_was_idle() {
    let at = |replica: Replica, key: &'static [u8], time, ms, deadline| {
        let region = Arc::clone(&replica.state.region);
        changed(replica, |batch| {
            batch.time = time;
            set_wall_offset(batch, &region, WallOffset { ms, ..WallOffset::NONE });
            batch.set_expiry(key, Some(deadline));
        })
    };
    let idle = at(left((2, 5), "v"), b"a", 1_000, 0, 60_000);
    let shifted = at(right((2, 5), "v"), b"n", 57_000, 7_000, 77_000);
    let shifted = at(shifted, b"z", 57_000, 7_000, 57_000);
    let Salvaged { head, parts, .. } = choose([vec![idle, shifted], vec![]]);

    let deadline = |part: &Part, key: &[u8]| {
        let row = part.data.value(Cf::Expiry, key).unwrap();
        u64::from_be_bytes(*head.convert(Cf::Expiry, row, part.time).first_chunk().unwrap())
    };
    assert_eq!([deadline(&parts[1], b"a"), deadline(&parts[2], b"n")], [60_000, 70_000]);
    assert_eq!(deadline(&parts[2], b"z"), 0, "it had expired");
}

proptest! {
    #[test]
    fn each_key_goes_to_the_first_range_that_has_it(bounds in prop::collection::vec((0..8_u8, 1..9_u8), 0..6)) {
        let key = |at: u8| if at.is_multiple_of(8) { Vec::new() } else { vec![at] };
        let has = |range: &KeyRange, at| range.start <= key(at) && is_before(&key(at), &range.end);
        let bounds = bounds.into_iter().filter(|(start, end)| start < end);
        let ranges: Vec<_> = bounds.map(|(start, end)| KeyRange { start: key(start), end: key(end) }).collect();

        let mut gaps = Gaps::all();
        let mut filled: Vec<Vec<KeyRange>> = ranges.iter().map(|range| gaps.fill(range)).collect();
        filled.push(gaps.rest().collect());

        for at in 0..8 {
            let first = ranges.iter().position(|range| has(range, at)).unwrap_or(ranges.len());
            let owners = filled.iter().enumerate().flat_map(|(n, parts)| parts.iter().map(move |it| (n, it)));
            let owners: Vec<usize> = owners.filter(|(_, part)| has(part, at)).map(|(n, _)| n).collect();
            prop_assert_eq!(owners, [first]);
        }
    }
}
