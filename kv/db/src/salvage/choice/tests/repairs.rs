//! The choice between the histories that repairs leave behind.

use super::*;
use crate::directory::{Header, Row, Standing};

/// The last entry of a region after one repair, and after two.
const ONCE: (u64, u64) = (1 << 20, 7);
const TWICE: (u64, u64) = (2 << 20, 7);

fn after_repair<const N: usize>(stores: [(&[u64], Vec<Replica>); N]) -> Salvaged {
    combine(candidates(stores))
}

/// Returns a replica whose only voter is on this store, with the offset that goes with its term.
fn alone_on(store: u64, mut replica: Replica) -> Replica {
    replica.committed = Arc::new(replica.committed.with_founders(&[StoreId(store)]));
    replica.state.region = Arc::clone(&replica.committed);
    let repairs = replica.state.applied.term >> 20;
    changed(replica, |batch| ledger::set_offset(batch, repairs << 40))
}

fn lost() -> (&'static [u64], Vec<Replica>) {
    (&[], vec![left((2, 9), "lost"), right((2, 9), "lost")])
}

fn merged(last: (u64, u64), value: &str) -> Replica {
    replica(2, 5, ["\0", ""], last, value)
}

#[test]
fn stores_that_were_given_up_only_replace_a_region_that_does_not_go_on() {
    let child_of_repaired = alone_on(1, replica(5, 2, ["\0", ""], (2, 7), "new"));
    for (own, expected) in [
        (alone_on(1, unsplit(ONCE, "new")), "a=new n=new z=new"),
        (child_of_repaired, "a=new n=new z=new"),
        (unsplit((2, 5), "old"), "a=lost n=lost z=lost"),
        (right((2, 10), "new"), "a=lost n=new z=new"),
    ] {
        assert_eq!(pairs(&after_repair([(&[2, 3], vec![own]), lost(), lost()])), expected);
    }
}

#[test]
fn an_older_layer_always_warns_but_only_needs_consent_if_something_is_missing() {
    // Store 4 may have survived an earlier repair, and a log without data may be of a later split.
    for (fence, has_bare_log, needs_consent) in
        [(&[2, 3][..], false, false), (&[2, 3, 4], false, true), (&[2, 3], true, true)]
    {
        let mut all = candidates([(fence, vec![alone_on(1, left(ONCE, "new"))]), lost(), lost()]);
        let log = (RegionId(5), [(StoreId(1), LogId::new(2, 7))].into());
        all[0].logs.extend(has_bare_log.then_some(log));

        let salvaged = combine(all);
        assert!(salvaged.warnings.contains(&keys("m", "", Risk::BeforeRepair)));
        assert_eq!(salvaged.needs_consent(), needs_consent);
    }
    assert!(after_repair([(&[3], vec![]), (&[3], vec![]), (&[], vec![])]).needs_consent());
}

#[test]
fn a_majority_proves_nothing_if_a_repair_may_have_gone_on_without_it() {
    for fence in [&[1], &[3]] {
        let salvaged = after_repair([(fence, lost().1), lost()]);
        assert_eq!(salvaged.warnings, [keys("", "", Risk::BeforeRepair)]);
    }
    assert_eq!(after_repair([(&[3], lost().1), (&[3], lost().1)]).warnings, []);
}

#[test]
fn stores_that_have_given_each_other_up_are_refused() {
    let fences = [(1, 2), (2, 1)].map(|(by, store)| (StoreId(by), [StoreId(store)].into()));
    assert!(layers::sort(&fences.into()).is_err());
}

#[test]
fn a_survivor_without_a_quorum_gives_way_to_a_longer_log_but_not_to_a_higher_version() {
    for (last, expected) in [((2, 5), "a=lost n=lost z=lost"), (ONCE, "a=own n=own z=own")] {
        assert_eq!(pairs(&after_repair([(&[2], vec![unsplit(last, "own")]), lost()])), expected);
    }
}

#[test]
fn a_merge_that_the_survivors_have_replaced_hides_nothing() {
    let own = || (&[3][..], vec![left((3, 9), "new")]);
    let lost = vec![merged((2, 9), "replaced"), alone_on(3, right((2, 9), "lost"))];
    assert_eq!(pairs(&after_repair([own(), own(), (&[], lost)])), "a=new n=lost z=lost");
}

/// Returns a replica of a lost region, whose tail absorbs its neighbor.
fn with_merge_in_tail() -> Replica {
    let committed = alone_on(3, left((2, 8), "")).committed;
    Replica { committed, commit: LogId::new(2, 8), ..alone_on(3, merged((2, 9), "tail")) }
}

#[test]
fn a_merge_that_a_repair_has_undone_takes_no_keys_from_a_quorum() {
    let own = || (&[3][..], vec![right((2, 50), "new")]);
    let tail = || vec![with_merge_in_tail()];
    let salvaged = after_repair([own(), own(), (&[], tail()), (&[3], tail())]);
    assert_eq!(pairs(&salvaged), "a=tail n=new z=new");
    assert_eq!(
        salvaged.warnings,
        [keys("\0", "m", Risk::BeforeRepair), keys("\0", "m", Risk::Uncommitted)]
    );
}

#[test]
fn a_quorum_keeps_no_keys_from_a_merge_that_may_have_committed() {
    let known = || alone_on(3, merged((2, 9), "tail"));
    let waiting = locked_for(Home::Locked(HOME), Scope::Merge);
    for (neighbor, merged) in [(right((2, 5), "old"), known()), (waiting, with_merge_in_tail())] {
        let salvaged = choose([vec![neighbor.clone()], vec![neighbor], vec![], vec![merged]]);
        assert_eq!(pairs(&salvaged), "a=tail n=tail z=tail");
    }
}

#[test]
fn a_region_that_waits_for_a_merge_only_gives_way_to_a_lost_neighbor() {
    for (neighbor_on, expected) in [(2, "a=lost n=lost z=lost"), (4, "a=lost n=v z=v")] {
        let waiting = alone_on(1, locked_for(Home::Locked(HOME), Scope::Merge));
        let mut all = candidates([(&[2], vec![waiting]), (&[], vec![merged((2, 9), "lost")])]);
        let neighbor = Region::clone(&alone_on(neighbor_on, left(ONCE, "")).committed);
        let row = Row::new(neighbor, Standing::Live, RegionId::FIRST);
        all[0].directory = Directory::of(Header::default(), [row]);
        assert_eq!(pairs(&combine(all)), expected);
    }
}

#[test]
fn a_region_that_waits_for_a_merge_gives_way_to_its_successor_through_several_layers() {
    let (home, on_conflict) = (Home::Locked(HOME), OnConflict::Fail);
    let lock = Lock { time: 0, home, version: 3, scope: Scope::Merge, on_conflict, share: &[] };
    let waiting = changed(alone_on(1, right(ONCE, "stale")), |batch| {
        ledger::add_lock(batch, 5, &lock, &Claim::of_lock(&lock));
    });

    // On the lost stores, the merge has ended, and a later split has given the keys to region 6.
    let successor = || replica(6, 7, ["m", ""], (2, 9), "new");
    let oldest = vec![right((2, 9), "stale"), successor()];
    let mut all = candidates([(&[2, 3], vec![waiting]), (&[3], vec![successor()]), (&[], oldest)]);
    let row = Row::new(Region::clone(&successor().committed), Standing::Live, RegionId::FIRST);
    all[1].directory = Directory::of(Header { next_id: 7, ..Header::default() }, [row]);
    assert_eq!(pairs(&combine(all)), "n=new z=new");
}

#[test]
fn a_region_from_between_two_repairs_never_gives_way_to_the_stores_from_before_the_first() {
    // The second repair has given up store 2, whose directory is missing.
    for (id, expected) in [(100_004, "a=lost n=new z=new"), (4, "a=lost n=lost z=lost")] {
        let region = || replica(id, 3, ["m", ""], (2, 7), "new");
        let (home, on_conflict) = (Home::Locked(HOME), OnConflict::Fail);
        let lock = Lock { time: 0, home, version: 3, scope: Scope::Merge, on_conflict, share: &[] };
        let waiting = changed(alone_on(1, region()), |batch| {
            ledger::add_lock(batch, 5, &lock, &Claim::of_lock(&lock));
        });

        for own in [waiting, alone_on(2, region())] {
            let first = vec![alone_on(3, merged((2, 9), "lost"))];
            assert_eq!(pairs(&after_repair([(&[2, 3], vec![own]), (&[], first)])), expected);
        }
    }
}

#[test]
fn a_region_from_between_two_repairs_still_gives_way_to_the_one_that_has_absorbed_it() {
    let stale = alone_on(2, replica(100_004, 3, ["m", ""], (2, 7), "stale"));
    let own = vec![stale, alone_on(2, merged((2, 9), "new"))];
    let first = vec![alone_on(3, unsplit((2, 5), "lost"))];
    assert_eq!(pairs(&after_repair([(&[2, 3], own), (&[], first)])), "a=new n=new z=new");
}

#[test]
fn each_key_comes_from_the_last_of_three_histories_in_which_it_went_on() {
    let parent = alone_on(2, left(ONCE, "parent"));
    let parent = Replica { heirs: vec![alone_on(2, right((1, 1), "heir"))], ..parent };
    let waiting = alone_on(2, locked_for(Home::Locked(HOME), Scope::Merge));
    for (second, expected) in [
        (vec![alone_on(2, replica(2, 4, ["\0", "t"], ONCE, "2nd"))], "a=3rd n=2nd z=1st"),
        (vec![alone_on(2, right(ONCE, "2nd"))], "a=3rd n=2nd z=2nd"),
        (vec![parent, alone_on(2, right((2, 5), "2nd"))], "a=3rd n=2nd z=2nd"),
        (vec![alone_on(2, merged(ONCE, "2nd")), waiting], "a=3rd n=2nd z=2nd"),
        (vec![right((2, 5), "dropped by store 1")], "a=3rd n=1st z=1st"),
    ] {
        let salvaged = after_repair([
            (&[2, 3], vec![alone_on(1, left(TWICE, "3rd"))]),
            (&[3], second),
            (&[], vec![alone_on(3, merged((2, 9), "1st"))]),
        ]);
        assert_eq!((pairs(&salvaged), salvaged.needs_consent()), (expected.into(), false));
    }
}

#[test]
fn a_repaired_region_stays_newer_if_a_second_repair_has_left_it_out() {
    let repaired = || vec![alone_on(4, unsplit(ONCE, "new"))];
    let salvaged = after_repair([(&[2, 3, 4], repaired()), lost(), lost()]);
    assert_eq!(pairs(&salvaged), "a=new n=new z=new");

    let salvaged = after_repair([(&[2, 3, 4], repaired()), lost(), lost(), (&[2, 3], vec![])]);
    assert_eq!(pairs(&salvaged), "a=new n=new z=new");
}

#[test]
fn a_repaired_replica_that_lags_only_gives_way_to_its_own_layer() {
    let lagging = (&[3][..], vec![alone_on(1, unsplit(ONCE, "old"))]);
    let lost =
        vec![replica(2, 4, ["\0", "0"], (2, 9), ""), replica(4, 4, ["0", ""], (2, 9), "lost")];
    let salvaged = after_repair([lagging, (&[3], vec![right((2, 5), "new")]), (&[], lost)]);
    assert_eq!(pairs(&salvaged), "a=old n=new z=new");
}

#[test]
fn former_members_only_prove_something_in_a_layer_of_their_own() {
    for (fence, risk) in [(&[][..], Risk::Outdated), (&[2, 3], Risk::BeforeRepair)] {
        let mut all = candidates([(fence, vec![]), lost(), lost()]);
        let first = all[0].newest.get_mut(&RegionId::FIRST).unwrap();
        let alone = first.committed.with_founders(&[StoreId(1)]);
        first.committed = Arc::new(Region { next_store: 4, ..alone });
        first.state.applied.index += 1;

        let warnings = combine(all).warnings;
        assert!(matches!(warnings[0], Warning::Keys(_, it) if it == risk), "{warnings:?}");
    }
}

#[test]
fn a_lock_follows_the_home_that_the_backup_uses_or_is_named() {
    let named = Warning::Lock(OTHER.region, vec![b"n".to_vec(), b"z".to_vec()]);
    let home = || alone_on(1, left(ONCE, "new"));
    let shrunk = alone_on(1, replica(2, 4, ["\0", "f"], ONCE, "new"));
    let retired = changed(left((2, 3), "v"), |to| Facts::update(to, |it| it.is_retired = true));
    for (own, lost_home, expected, is_named) in [
        (vec![alone_on(1, locked())], committed(OTHER), "a=v n=written z=v", false),
        (vec![alone_on(1, locked())], retired, "a=v n=v z=v", true),
        (vec![alone_on(1, locked()), home()], committed(OTHER), "a=new n=v z=v", false),
        (vec![alone_on(1, locked()), shrunk], committed(OTHER), "a=new n=v z=v", false),
        (vec![home()], committed(OTHER), "a=new n=v z=v", true),
    ] {
        let lost = || (&[][..], vec![lost_home.clone(), locked()]);
        let salvaged = after_repair([(&[2, 3], own), lost(), lost()]);
        assert_eq!(pairs(&salvaged), expected);
        assert_eq!(salvaged.warnings.contains(&named), is_named, "{expected}");
    }
}
