//! Tests that no two splits or moves count on the same memory.

use super::*;
use crate::command::step::Step;
use crate::directory::Change;
use crate::directory::tests::{Book, stores};
use crate::service::health::beat::{Lead, StoreReport};
use crate::service::placement::stores::REGION_BYTES;

/// Returns a split and a move that each add a replica to store 3, which has room for one.
fn rivals() -> (Scene, [Change; 2]) {
    let mut book = Book::new(3);
    let right = book.split(b"m");
    book.place(right, &[1, 2], false);
    book.settle(right);

    let scene = Scene::new(Some(ME));
    let context = &scene.service.context;
    *context.shared.directory.write() = book.directory.clone();
    let report = StoreReport { memory_max: 3 * REGION_BYTES, ..StoreReport::default() };
    context.health().lock().stores.insert(THREE, (Duration::ZERO, report));

    let Region { id: parent, epoch, .. } = book.row(book.owner(b"d")).region;
    let (version, plan, is_by_hand) = (epoch.version, book.row(right).plan, false);
    let split = Change::Reserve { parent, version, at: b"d".to_vec(), is_by_hand };
    (scene, [split, Change::Place { region: right, plan, stores: stores(&[1, 2, 3]), is_by_hand }])
}

#[test]
fn a_split_and_a_move_do_not_count_on_the_same_memory() {
    for (first, second) in [(0, 1), (1, 0)] {
        let (scene, changes) = rivals();
        let steps = changes.map(|change| Step::Directory(change).encode());
        let is_admitted = |at: usize| scene.service.placement.admit_step(&steps[at]).is_ok();
        let timing = &scene.service.context.timing;

        // The first change stays in flight, and is retried.
        for now in [Duration::ZERO, timing.pass] {
            scene.host.0.lock().now = now;
            assert!(is_admitted(first));
            assert!(!is_admitted(second));
        }
        scene.host.0.lock().now = 2 * timing.pass;
        assert!(!is_admitted(second));

        scene.host.0.lock().now = timing.timeout;
        assert!(is_admitted(second), "a change that was lost frees its memory");
    }
}

#[test]
fn a_new_leader_admits_nothing_until_it_knows_what_the_last_one_has_admitted() {
    let (scene, [split, place]) = rivals();
    let (context, placement) = (&scene.service.context, &scene.service.placement);
    let Change::Reserve { parent, .. } = split else { unreachable!() };
    let step = Step::Directory(place).encode();

    scene.set_clock(RegionId::FIRST, false);
    assert!(placement.has_room_to_split(parent));
    assert_eq!(placement.admit_step(&step), Err(Refusal::NotLeader { leader: None }.into()));

    // It applies the split, which takes the last room.
    context.shared.directory.write().apply(&split, &region(RegionId::FIRST)).unwrap();
    scene.set_clock(RegionId::FIRST, true);
    assert!(matches!(placement.admit_step(&step), Err(Error::Rejected(_))));
}

#[test]
fn a_store_estimates_the_values_that_it_lacks() {
    let (mut scene, [Change::Reserve { parent, .. }, _]) = rivals() else { unreachable!() };
    let service = Arc::clone(&scene.service);
    let lead = Lead::new(parent, TERM, 9000, 3);
    service.context.health().lock().regions.insert(parent, (TWO, lead));
    scene.apply(&stamped(Op::put("", "first")).encode().unwrap());
    assert_eq!([b"d".as_slice(), b""].map(|key| service.value_bytes(key)), [3000, 5]);
    assert_eq!([b"d".as_slice(), b""].map(|key| service.region_of(key)), [parent, RegionId::FIRST]);
}
