use raftstore::{Region, StoreId};

use super::*;
use crate::command::Request;
use crate::directory::tests::damage;

fn changes(region: &Region) -> Vec<Change> {
    let (id, stores) = (RegionId(300), vec![StoreId(1), StoreId(200)]);
    vec![
        Change::Begin,
        Change::SplitFirst,
        Change::Reserve { parent: id, version: 4, at: b"key".to_vec(), is_by_hand: true },
        Change::Report { region: Box::new(region.clone()), plan: 5, last_child: id },
        Change::Place { region: id, plan: 6, stores, is_by_hand: true },
        Change::Remove(id),
        Change::SetRegionBytes(u64::MAX),
        Change::AutoRegionBytes,
        Change::FitRegionBytes(1 << 30),
    ]
}

#[test]
fn steps_survive_their_encoding_and_damage_is_harmless() {
    let request = Request::new(vec![Op::put("k", "v"), Op::count()]);
    let share = &request.within(Session::Command { id: 3, sequence: 4 }).encode().unwrap();
    let ticket = Ticket { region: RegionId(7), index: 1 << 40 };
    let skips = Skips(vec![0..2, 5..u32::MAX]);
    let mut region = Region::first(&[StoreId(1), StoreId(2)]);
    region.peers[1].is_leaving = true;

    let commit = Commit {
        time: 9,
        lock: 8,
        skips: skips.clone(),
        others: vec![(ticket, skips.clone()), (ticket, Skips::default())],
        response: Some(b"response"),
        merged: None,
    };
    let mut steps = vec![
        Step::Try { lock: 1, skips: skips.clone() },
        Step::Commit(Commit { response: None, merged: Some(b""), ..commit.clone() }),
        Step::Commit(commit),
        Step::Finish { lock: 2, verdict: None },
        Step::Finish { lock: 2, verdict: Some(skips) },
        Step::Resolve { lock: 3, asker: ticket },
        Step::ResolveGeneration { generation: 3, asker: ticket },
        Step::Forget(vec![4, 500]),
        Step::Split { at: b"key", child: RegionId(5), epoch: Epoch { version: 6, conf_ver: 7 } },
        Step::SetPeers { plan: 8, peers: region.peers.clone() },
    ];
    steps.extend(changes(&region).into_iter().map(Step::Directory));
    for (home, scope, on_conflict) in [
        (Home::Here { generation: 300 }, Scope::Keys, OnConflict::Fail),
        (Home::In { region: ticket.region, generation: 2 }, Scope::Keys, OnConflict::Fail),
        (Home::First, Scope::Keys, OnConflict::Wait),
        (Home::Locked(ticket), Scope::Region, OnConflict::Fail),
        (Home::Locked(ticket), Scope::Merge, OnConflict::WaitForKeys),
    ] {
        steps.push(Step::Lock(Lock { time: 1 << 41, home, version: 2, scope, on_conflict, share }));
    }

    for step in steps {
        let body = step.encode();
        let may_split = matches!(step, Step::Split { .. } | Step::Directory(_));
        assert_eq!(
            (Body::of(&body) == Some(Body::Step), Step::may_split(&body)),
            (true, may_split)
        );
        assert_eq!(Step::decode(&body), Ok(Some(step)));
        damage(&body, |bytes| matches!(Step::decode(bytes), Ok(Some(_))));
    }
    assert_eq!(Step::decode(share), Ok(None));
}

#[test]
fn a_step_with_invalid_content_is_refused() {
    let share = Request::from(Op::put("k", "v")).encode().unwrap();
    let (scope, on_conflict, share) = (Scope::Keys, OnConflict::Wait, &share[..share.len() - 1]);
    for step in [
        Step::Lock(Lock { time: 0, home: Home::First, version: 1, scope, on_conflict, share }),
        Step::Try { lock: 1, skips: Skips(vec![4..6, 1..2]) },
        Step::Split { at: &[1; BOUND_BYTES_MAX + 1], child: RegionId(2), epoch: Epoch::default() },
    ] {
        assert!(Step::decode(&step.encode()).is_err(), "{step:?}");
    }
}

#[test]
fn skips_contain_exactly_what_was_pushed() {
    for set in 0..256u32 {
        let is_in = |at: &u32| set >> at & 1 == 1;
        let mut skips = Skips::default();
        (0..8).filter(is_in).for_each(|at| skips.push(at));

        assert!((0..10).all(|at| skips.contains(at) == is_in(&at)), "{skips:?}");
        assert!(skips.0.windows(2).all(|pair| pair[0].end < pair[1].start), "{skips:?}");
    }
}
