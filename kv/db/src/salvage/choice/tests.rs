mod repairs;

use std::sync::Arc;

use proptest::prelude::*;

use super::combine::combine;
use super::gaps::is_before;
use super::*;
use crate::command::admin::WallOffset;
use crate::command::step::{Home, Lock, OnConflict, Scope, Skips, Ticket};
use crate::command::{Cf, Op, Request};
use crate::engine::rows::ledger::Claim;
use crate::engine::{MemEngine, WriteBatch};
use crate::machine::execute::expiry::set_wall_offset;
use crate::salvage::layers;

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
        is_changing: false,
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
    combine(candidates(stores.map(|replicas| (&[][..], replicas))))
}

/// Returns the layers of the stores 1, 2 and so on. Each comes with the stores that it has fenced.
fn candidates<const N: usize>(stores: [(&[u64], Vec<Replica>); N]) -> Vec<Candidates> {
    let fences = stores.iter().map(|(fence, _)| fence.iter().copied().map(StoreId).collect());
    let layers = layers::sort(&(1..).map(StoreId).zip(fences).collect()).unwrap();
    let mut candidates = Vec::from_iter(layers.into_iter().map(Candidates::new));

    for ((_, mut replicas), store) in stores.into_iter().zip(1..) {
        replicas.push(replica(1, 2, ["", "\0"], (1, 9), ""));
        replicas.iter_mut().for_each(|it| it.store = StoreId(store));
        let logs = replicas.iter().map(|it| (it.state.region.id, it.state.applied)).collect();
        let own = candidates.iter_mut().find(|it| it.layer.stores.contains(&StoreId(store)));
        own.unwrap().add(Survivor {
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

const HOME: Ticket = Ticket { region: RegionId(2), index: 4 };
const OTHER: Ticket = Ticket { region: RegionId(3), index: 5 };

fn locked() -> Replica {
    locked_for(Home::Locked(HOME), Scope::Keys)
}

fn locked_for(home: Home, scope: Scope) -> Replica {
    let share =
        &Request::new(vec![Op::put("n", "written"), Op::put("z", "skipped")]).encode().unwrap();
    let lock = Lock { time: 0, home, version: 3, scope, on_conflict: OnConflict::Fail, share };
    changed(right((2, OTHER.index), "v"), |batch| {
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
