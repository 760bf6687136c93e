//! Tests that a write waits for memory which only a view holds.

use std::sync::atomic::Ordering;

use super::*;
use crate::command::answer::MemoryHolder;
use crate::redis::reply::error_text;

#[test]
fn a_write_waits_for_a_backup_to_release_memory_or_hears_what_holds_it() {
    let (used, heap) = (Arc::new(AtomicU64::new(2000)), Arc::<Heap>::default());
    let mut scene = Scene::with(Some(ME), |options| {
        let used = Arc::clone(&used);
        options.memory_used = Box::new(move || used.load(Ordering::Relaxed));
        options.memory_max = 1000;
        options.heap = Arc::clone(&heap);
    });
    let engine = heap.add(scene.machine.reader());
    let _view = engine.snapshot().draining(RegionId::FIRST, MemoryHolder::Backup);
    scene.apply(&stamped(Op::put("old", "v")).encode().unwrap());
    let tick_at = |now| {
        scene.host.0.lock().now = now;
        scene.service.context.timers.tick(now);
    };
    let wait = scene.service.context.timing.memory;

    let early = scene.write();
    tick_at(wait / 2);
    let late = scene.submit(Op::compare_and_set("k", Some("a".into()), Some("b".into())));
    scene.submit(Op::delete("k"));
    assert_eq!(scene.commit().ops, [Op::delete("k")]);
    assert!(early.is_empty());

    tick_at(wait);
    let text = error_text(&early.try_recv().unwrap().unwrap_err(), true);
    assert!(text.starts_with("TRYAGAIN the store's spare memory is held by a backup"), "{text}");

    used.store(1100, Ordering::Relaxed);
    tick_at(wait);
    scene.commit();
    assert!(late.try_recv().unwrap().is_ok());
}
