use std::sync::Arc;

use super::super::messages::Inventory;
use super::*;
use crate::command::OpResult;
use crate::directory::tests::Book;

fn replica(region: &Region, store: u64) -> Replica {
    let (store, region) = (StoreId(store), Arc::new(region.clone()));
    let peer = region.peer_on(store).expect("a member").id;
    let report = Report { store, peer, term: 1, commit: 5, applied: 5, is_leader: false, region };
    Replica { is_open: true, ..Replica::unopened(report) }
}

/// Only its own crate can construct a tail, so this one is decoded.
fn tail(of: &Report, change: Option<LogId>) -> Tail {
    let zeros = bytes::Bytes::from(vec![0; 32]);
    let mut tail = Tail::read(&mut raftstore::codec::Reader::new(&zeros), of).expect("two ids");
    tail.change = change;
    tail
}

#[test]
fn unopened_data_is_listed_where_release_0_7_0_does_not_read() {
    let report = replica(&Book::new(3).first, 1).report;
    let replicas = vec![Replica::unopened(report.clone())];
    let mut response = Inventory { replicas, ..Inventory::default() }.wrap();

    let read = Inventory::of(response.clone()).unwrap().replicas.remove(0);
    assert_eq!((read.report, read.is_open), (report, false));
    response.results.retain(|it| matches!(it, OpResult::Value(_)));
    assert_eq!(response, Inventory::default().wrap());
}

#[test]
fn a_region_with_a_lost_peer_is_not_safe_while_its_members_change() {
    let book = Book::new(3);
    let (region, change) = (book.row(book.owner(b"k")).region, Some(LogId::new(1, 6)));

    for (lost, change, may) in [(3, change, true), (3, None, false), (4, change, false)] {
        let (mut leader, lost) = (replica(&region, 1), [StoreId(lost)].into());
        leader.report.is_leader = true;
        leader.tail = Some(tail(&leader.report, change));
        let damage = Damage::new(&book.directory, &lost, [leader].into_iter());
        assert_eq!(damage.may_become_lost(region.id), may);
    }
}

#[test]
fn no_region_is_forced_before_all_its_survivors_have_reported() {
    let (book, lost) = (Book::new(4), [3, 4].map(StoreId).into());
    let region = book.row(book.owner(b"k")).region;
    for (reporting, is_forced) in [(1..=1, false), (1..=2, true)] {
        let replicas = reporting.map(|store| replica(&region, store));
        let damage = Damage::new(&book.directory, &lost, replicas);
        assert_eq!(damage.force(region.id).is_some(), is_forced);
    }
}

/// In an election, that survivor could help to replace the tail.
#[test]
fn a_tail_that_waits_for_a_survivor_stops_the_repair_of_the_first_region() {
    let (book, lost) = (Book::new(5), [3, 4].map(StoreId).into());
    let [mut first, mut region] = [book.first.clone(), book.row(book.owner(b"k")).region];
    for Region { conf, .. } in [&mut first, &mut region] {
        conf.learners.extend(conf.voters.pop());
    }

    for (reporting, is_refused) in [(&[1, 2][..], true), (&[1, 2, 5], false)] {
        let mut replicas = Vec::from_iter(reporting.iter().map(|it| replica(&region, *it)));
        for own in &mut replicas {
            own.tail.insert(tail(&own.report, None)).last = LogId::new(1, 6);
        }
        replicas.push(replica(&first, 1));

        let fates = Damage::new(&book.directory, &lost, replicas.into_iter()).fates();
        assert_eq!(fates[0].1.map(Fate::is_refusal), Some(is_refused));
    }
}

#[test]
fn only_a_tail_that_changes_the_voters_makes_a_repair_wait_again() {
    let (book, lost) = (Book::new(4), [3, 4].map(StoreId).into());
    let mut region = book.row(book.owner(b"k")).region;
    let mut watch = super::super::Watch::default();
    let mut since = |region: &Region, second| {
        let mut own = replica(region, 1);
        own.tail = Some(tail(&own.report, None));
        let damage = Damage::new(&book.directory, &lost, [own].into_iter());
        watch.look(Vec::new(), &damage, Duration::from_secs(second));
        watch.regions[&region.id].1.as_secs()
    };
    assert_eq!(since(&region, 1), 1);

    region.epoch.version += 1;
    region.conf.learners.extend(raft::NodeId::new(9));
    assert_eq!(since(&region, 2), 1);
    region.conf.voters.pop();
    assert_eq!(since(&region, 3), 3);
}

#[test]
fn a_region_is_lost_although_its_survivor_has_missed_the_move_to_the_lost_stores() {
    let mut book = Book::new(5);
    let id = book.owner(b"k");
    let [before, _] = [[1, 2, 3], [3, 4, 5]].map(|stores| {
        book.place(id, &stores, true);
        book.settle(id);
        book.row(id).region
    });

    let mut repaired = before.clone();
    repaired.epoch.conf_ver += 2;

    for (own, lost, is_lost) in
        [(&before, 4..=5, true), (&before, 5..=5, false), (&repaired, 4..=5, false)]
    {
        let (lost, replicas) = (lost.map(StoreId).collect(), [replica(own, 3)]);
        assert_eq!(Damage::new(&book.directory, &lost, replicas.into_iter()).is_lost(id), is_lost);
    }
}

#[test]
fn a_survivor_that_has_missed_a_move_promises_no_write() {
    let (mut book, lost) = (Book::new(4), [2, 3, 4].map(StoreId).into());
    let (id, mut seen) = (book.owner(b"k"), None);

    for (stores, is_lossless) in [(&[1, 2][..], true), (&[1, 3, 4], false)] {
        book.place(id, stores, true);
        book.settle(id);
        let mut own = replica(seen.get_or_insert(book.row(id).region), 1);
        own.tail = Some(tail(&own.report, None));

        let damage = Damage::new(&book.directory, &lost, [own].into_iter());
        assert_eq!(damage.price(id).is_lossless, is_lossless);
    }
}

#[test]
fn a_reserved_region_only_stands_still_once_its_parent_has_split() {
    let (mut book, lost) = (Book::new(3), [StoreId(3)].into());
    let child = book.reserve(b"m", false);
    let reserved = book.directory.clone();
    book.deliver(child);

    let mut watch = super::super::Watch::default();
    for (second, directory) in [(1, &reserved), (2, &book.directory), (3, &book.directory)] {
        let damage = Damage::new(directory, &lost, std::iter::empty());
        watch.look(Vec::new(), &damage, Duration::from_secs(second));
    }
    assert_eq!(watch.regions[&child].1, Duration::from_secs(2));
}

/// Store 1 has missed a split, and store 2 has a tail. Only the lost stores may have the right half.
#[test]
fn no_tail_is_committed_while_a_lagging_replica_has_the_last_copy_of_a_key() {
    let (mut book, lost) = (Book::new(4), [3, 4].map(StoreId).into());
    let before = book.row(book.owner(b"k")).region;
    let child = book.reserve(b"m", false);
    book.deliver(child);
    let [left, right] = [before.id, child].map(|id| book.row(id).region);

    for (has_right, fate) in [(false, Fate::Outdated), (true, Fate::Continues(StoreId(2)))] {
        let mut replicas = vec![replica(&before, 1), replica(&left, 2)];
        replicas[0].report.commit -= 1;
        for own in &mut replicas {
            own.tail.insert(tail(&own.report, None)).last = LogId::new(1, own.report.commit + 1);
        }
        replicas.push(replica(&book.first, 1));
        replicas.extend(has_right.then(|| replica(&right, 2)));

        let damage = Damage::new(&book.directory, &lost, replicas.into_iter());
        assert_eq!(damage.commits().any(|(id, _)| id == left.id), has_right);
        let own = damage.fates().into_iter().find(|it| it.0.id == left.id);
        assert_eq!(own.and_then(|it| it.1), Some(fate));
    }
}

/// The tail may report that the move has ended, and store 1 would then delete its replica.
#[test]
fn no_tail_of_the_first_region_is_committed_while_a_leaving_peer_has_the_last_copy() {
    for (stores, is_refused) in [(&[3, 4][..], true), (&[1, 3, 4], false)] {
        let (mut book, lost) = (Book::new(4), [3, 4].map(StoreId).into());
        let id = book.owner(b"k");
        book.place(id, &[1, 3, 4], true);
        book.settle(id);
        book.place(id, stores, true);

        let mut replicas = Vec::from([1, 2].map(|store| replica(&book.first, store)));
        for own in &mut replicas {
            own.tail.insert(tail(&own.report, None)).last = LogId::new(1, 6);
        }
        replicas.push(replica(&book.row(id).region, 1));

        let fates = Damage::new(&book.directory, &lost, replicas.into_iter()).fates();
        assert_eq!(fates[0].1.map(Fate::is_refusal), Some(is_refused));
    }
}

/// Store 2 stays, but has missed entries that only the leaving store 1 still has.
#[test]
fn no_tail_of_the_first_region_is_committed_while_a_leaving_peer_has_the_newest_copy() {
    for (staying_commit, is_refused) in [(4, true), (5, false)] {
        let (mut book, lost) = (Book::new(4), [3, 4].map(StoreId).into());
        let id = book.owner(b"k");
        book.place(id, &[2, 3, 4], true);

        let mut replicas = Vec::from([1, 2].map(|store| replica(&book.first, store)));
        for own in &mut replicas {
            own.tail.insert(tail(&own.report, None)).last = LogId::new(1, 6);
        }
        let [leaving, mut staying] = [1, 2].map(|store| replica(&book.row(id).region, store));
        (staying.report.commit, staying.report.applied) = (staying_commit, staying_commit);
        replicas.extend([leaving, staying]);

        let fates = Damage::new(&book.directory, &lost, replicas.into_iter()).fates();
        assert_eq!(fates[0].1.map(Fate::is_refusal), Some(is_refused));
    }
}
