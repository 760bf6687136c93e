//! Runs the state machine, on either of two threads: small batches on that of the ready loop, and
//! large ones on the apply thread.

use std::sync::atomic::Ordering;
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use super::handle::NodeInner;
use super::monitor::stages::Sample;
use super::ready_loop::input::Input;
use super::{NodeError, now};
use crate::applier::{Applier, Task, join_batches};
use crate::machine::Machine;
use crate::mailbox::{Queue, Woken};
use crate::pass::Pass;
use crate::region::RegionId;
use crate::wal::Preparer;

/// The machine hears about this many tasks at a time.
const PREFETCH_TASKS: usize = 24;

/// The machine makes up for missed ticks for this long. If its upkeep takes longer than a tick, they
/// would otherwise pile up without end, and starve the tasks.
const CATCH_UP_MICROS: u64 = 50_000;

/// Input for the apply thread.
pub(super) enum ApplierInput<M: Machine> {
    Tasks(Vec<Task<M>>, Vec<Sample>),
    Tick,
}

/// The state machine, shared by the two threads. After a panic, it may lack some entries and must
/// not apply any others, so this is a standard mutex, which can't be locked again.
pub(super) struct SharedApplier<M: Machine>(pub(super) Mutex<Applier<M>>);

impl<M: Machine> SharedApplier<M> {
    /// Returns whether all earlier tasks are complete. The apply thread only empties its queue while
    /// it holds the lock, so that is the case if the queue is empty, and the lock is free after that.
    pub(super) fn is_idle(&self, queue: &Queue<ApplierInput<M>>) -> bool {
        queue.is_idle() && self.0.try_lock().is_ok()
    }

    /// Locks the state machine for the tasks that the loop has kept, so that no later one overtakes
    /// them. This never waits, since the loop only keeps tasks while the apply thread is idle.
    pub(super) fn lock_for(&self, tasks: &[Task<M>]) -> Option<MutexGuard<'_, Applier<M>>> {
        (!tasks.is_empty()).then(|| self.0.lock().expect("the apply thread was idle"))
    }
}

/// Runs the state machine. On shutdown, we have to make sure that every pending client
/// gets a result.
pub(super) fn apply<M: Machine>(
    SharedApplier(applier): &SharedApplier<M>,
    preparer: &Preparer,
    queue: &Queue<ApplierInput<M>>,
    node: &NodeInner<M>,
) -> Result<(), NodeError> {
    let mut queued = Vec::new();
    while queue.wait(None) == Woken::Items {
        let mut applier = applier.lock().map_err(|_| NodeError::Panicked("apply"))?;
        queue.take_more(&mut queued);
        let (mut tasks, mut samples, mut reports) = (Vec::new(), Vec::new(), Vec::new());
        let (began, mut is_behind) = (now(), false);
        for input in queued.drain(..) {
            match input {
                ApplierInput::Tasks(more, timed) => {
                    tasks.extend(more);
                    samples.extend(timed);
                }
                ApplierInput::Tick if is_behind => applier.skip_tick(),
                ApplierInput::Tick => {
                    node.machine_ticks.store(0, Ordering::Relaxed);
                    let log = &node.counts.log;
                    if log.ran_out_of_space.swap(false, Ordering::Relaxed)
                        || preparer.exceeds_quota()
                    {
                        applier.machine_mut().ran_out_of_space();
                    }
                    // Before the tick, in which a machine that is short of space deletes its own files.
                    let has_space = !applier.machine().is_out_of_space();
                    let allowed = applier.machine().spare_log_bytes();
                    if preparer.allow_spares(allowed) | preparer.forbid_spares(!has_space) {
                        log.has_surplus.store(true, Ordering::Relaxed);
                    }
                    applier.tick(log.bytes.load(Ordering::Relaxed), &mut reports);
                    *log.room.lock() = preparer.room(|| applier.machine().checkpoint_bytes());
                    let free_bytes = if has_space { node.disk.free_bytes() } else { 0 };
                    log.free_bytes.store(free_bytes, Ordering::Relaxed);
                    is_behind = now() - began > CATCH_UP_MICROS;
                }
            }
        }
        if !reports.is_empty() {
            node.tell(Input::Applied(reports));
        }
        run_tasks(&mut applier, tasks, &samples, node);
    }
    applier.lock().map_err(|_| NodeError::Panicked("apply"))?.shut_down();
    Ok(())
}

/// Runs tasks in order, and tells the loop how far the state machine has come. The machine keeps the
/// callbacks of a `Task::Proposed`, and answers them when a `Task::Apply` brings their committed entries.
pub(super) fn run_tasks<M: Machine>(
    applier: &mut Applier<M>,
    tasks: Vec<Task<M>>,
    samples: &[Sample],
    node: &NodeInner<M>,
) {
    let (held, began) = (applier.held(), now());
    let (mut reads, mut entries, mut reports) = (0, 0, Vec::new());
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
        let ended = now();
        node.counts.apply.applied(entries, Duration::from_micros(ended - began));
        node.counts.stages.answered(samples, began, ended);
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
        let applier = Applier::new(Toy::open(&ToyCheckpoint::default(), 0), crate::StoreId(1), 1);
        let (applier, queue) = (SharedApplier(Mutex::new(applier)), Queue::new([0, 0]));
        assert!(applier.is_idle(&queue));

        assert!(queue.push(ApplierInput::Tick).is_ok());
        assert!(!applier.is_idle(&queue), "the apply thread has yet to wake up");
        let running = applier.0.lock().expect("no panic");
        queue.take_more(&mut Vec::new());
        assert!(!applier.is_idle(&queue), "the apply thread is running the earlier task");
        drop(running);
        assert!(applier.is_idle(&queue));
    }
}
