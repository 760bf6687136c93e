//! Runs the state machine, on either of two threads: small batches on that of the main loop, and
//! large ones on the apply thread.

use std::sync::atomic::Ordering;
use std::sync::{Mutex, MutexGuard};
use std::time::Instant;

use super::NodeError;
use super::control::{is_small, join_batches};
use super::handle::NodeInner;
use super::input::Input;
use crate::applier::{AppliedReport, Applier, Task};
use crate::machine::Machine;
use crate::mailbox::{Queue, Woken};
use crate::pass::Pass;
use crate::region::RegionId;
use crate::wal::Preparer;

/// The machine hears about this many tasks at a time.
const PREFETCH_TASKS: usize = 24;

/// Input for the apply thread.
pub(super) enum ApplierInput<M: Machine> {
    Tasks(Vec<Task<M>>),
    Tick,
}

/// Runs the state machine. On shutdown, we have to make sure that every pending client
/// gets a result.
pub(super) fn apply<M: Machine>(
    applier: &Mutex<Applier<M>>,
    preparer: &Preparer,
    queue: &Queue<ApplierInput<M>>,
    node: &NodeInner<M>,
) -> Result<(), NodeError> {
    let mut queued = Vec::new();
    while queue.wait(None) == Woken::Items {
        let mut applier = applier.lock().map_err(|_| NodeError::Panicked("apply"))?;
        queue.take_more(&mut queued);
        let (mut tasks, mut reports) = (Vec::new(), Vec::new());
        for input in queued.drain(..) {
            match input {
                ApplierInput::Tasks(more) => tasks.extend(more),
                ApplierInput::Tick => {
                    node.machine_ticks.store(0, Ordering::Relaxed);
                    let log = &node.counts.log;
                    applier.tick(log.bytes.load(Ordering::Relaxed), &mut reports);
                    *log.room.lock() = preparer.room(|| applier.machine().checkpoint_bytes());
                    log.free_bytes.store(node.disk.free_bytes(), Ordering::Relaxed);
                }
            }
        }
        run_tasks(&mut applier, tasks, reports, node);
    }
    applier.lock().map_err(|_| NodeError::Panicked("apply"))?.shut_down();
    Ok(())
}

/// Locks the state machine if the main loop should run `tasks` itself.
///
/// Tasks stay in order, because the apply thread only empties its queue while it holds this lock.
/// If the queue is empty and the lock is free after that, all earlier tasks are complete.
pub(super) fn machine_for<'a, M: Machine>(
    tasks: &[Task<M>],
    applier: &'a Mutex<Applier<M>>,
    queue: &Queue<ApplierInput<M>>,
) -> Option<MutexGuard<'a, Applier<M>>> {
    if is_small(tasks) && queue.is_idle() { applier.try_lock().ok() } else { None }
}

/// Runs tasks, and sends all reports to the main loop.
pub(super) fn run_tasks<M: Machine>(
    applier: &mut Applier<M>,
    tasks: Vec<Task<M>>,
    mut reports: Vec<AppliedReport>,
    node: &NodeInner<M>,
) {
    let (held, began) = (applier.held(), Instant::now());
    let (mut reads, mut entries) = (0, 0);
    let _pass = tasks.iter().all(|task| task.size().is_some()).then(Pass::begin);
    let tasks = if M::JOINS_BATCHES { join_batches(tasks) } else { tasks };
    let mut tasks = tasks.into_iter();
    while let Some(next) = tasks.as_slice().chunks(PREFETCH_TASKS).next() {
        prefetch(applier.machine(), next);
        for task in tasks.by_ref().take(PREFETCH_TASKS) {
            reads += task.reads();
            entries += task.entries();
            applier.run(task, &mut reports);
        }
    }
    // Some of these reads still have to wait for entries to be applied.
    node.reading.fetch_sub(held + reads - applier.held(), Ordering::Relaxed);
    if entries > 0 {
        node.counts.apply.applied(entries, began.elapsed());
    }
    if !reports.is_empty() {
        node.tell(Input::Applied(reports));
    }
}

fn prefetch<M: Machine>(machine: &M, tasks: &[Task<M>]) {
    let upcoming = tasks.iter().filter_map(|task| match task {
        Task::Apply { region, apply } if *region != RegionId::FIRST => {
            Some((*region, apply.entries()))
        }
        _ => None,
    });
    let upcoming: Vec<_> = upcoming.collect();
    if !upcoming.is_empty() {
        machine.prefetch(&upcoming);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{Toy, ToyCheckpoint};

    #[test]
    fn the_main_loop_never_overtakes_the_apply_thread() {
        let applier =
            Mutex::new(Applier::new(Toy::open(&ToyCheckpoint::default(), 0), crate::StoreId(1), 1));
        let (queue, region) = (Queue::new([0, 0]), RegionId::FIRST);
        let small = [Task::Read { region, index: 0, queries: Vec::new() }];
        let long = vec![Task::Snapshot { region }];
        let is_run = |tasks: &[Task<Toy>]| machine_for(tasks, &applier, &queue).is_some();
        assert!(is_run(&small) && !is_run(&long));

        assert!(queue.push(ApplierInput::Tasks(long)).is_ok());
        assert!(!is_run(&small), "the apply thread has yet to wake up");
        let running = applier.lock().expect("no panic");
        queue.take_more(&mut Vec::new());
        assert!(!is_run(&small), "the apply thread is running the earlier task");
        drop(running);
        assert!(is_run(&small));
    }
}
