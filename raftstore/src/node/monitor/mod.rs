//! Watches a store: checks whether it is healthy enough to go on, logs what changes, and publishes
//! its status for other threads. None of this is needed to understand the ready loop, which calls it.

mod leaders;
mod members;
pub(super) mod stages;
pub(super) mod stores;
pub(super) mod watch;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use log::Level;

use self::leaders::LeaderWatch;
use self::members::MemberWatch;
use super::handle::NodeInner;
use super::ready_loop::input::{Input, Taken};
use super::{NodeConfig, NodeResult};
use crate::applier::Task;
use crate::machine::Machine;
use crate::region::RegionId;
use crate::snapshot::incoming;
use crate::store::{Store, StoreReady};

pub(super) struct Monitor<M: Machine> {
    node: Arc<NodeInner<M>>,
    tick: Duration,
    leaders: LeaderWatch,
    members: MemberWatch,
    is_disk_stalled: bool,
}

impl<M: Machine> Monitor<M> {
    pub(super) fn new(config: &NodeConfig, node: Arc<NodeInner<M>>) -> Monitor<M> {
        let leaders = LeaderWatch::new(node.store, config.tick, config.store.election_ticks);
        let members = MemberWatch::default();
        Monitor { node, tick: config.tick, leaders, members, is_disk_stalled: false }
    }

    /// Tells the store how the disk and the state machine are doing, and warns of a slow machine.
    pub(super) fn before_tick(&self, store: &mut Store<M>) {
        let log = &self.node.counts.log;
        store.set_free_bytes(log.free_bytes.load(Ordering::Relaxed));

        let ticks = self.node.machine_ticks.fetch_add(1, Ordering::Relaxed);
        store.time_machine(ticks, log.is_writing.load(Ordering::Relaxed));
        if ticks == u64::from(store.config().election_ticks) {
            log::warn!(
                "store {}: the state machine has been busy for {:?} with a command, a read, or a copy of its state. Other commands wait for it",
                self.node.store,
                self.tick * store.config().election_ticks
            );
        }
    }

    /// Publishes the status, and logs what has changed.
    pub(super) fn after_tick(&mut self, store: &mut Store<M>, disk_change: Option<bool>) {
        self.leaders.tick();
        self.watch_disk(store, disk_change);
        self.publish(store);
        log_leaders(self.leaders.look_at_others());
    }

    /// Logs when the disk hangs or fills up, and when that is over.
    fn watch_disk(&mut self, store: &Store<M>, has_filled_up: Option<bool>) {
        let (id, log) = (self.node.store, &self.node.counts.log);
        let ticks = store.write_ticks();
        let age = self.tick * ticks as u32;
        log.oldest_write_millis.store(age.as_millis() as u64, Ordering::Relaxed);
        log.is_disk_full.store(store.refuses_writes(), Ordering::Relaxed);

        let is_late = ticks >= u64::from(store.config().election_ticks);
        if is_late && log.is_writing.load(Ordering::Relaxed) && !self.is_disk_stalled {
            log::warn!(
                "store {id}: a write to the log has been taking {age:?}. Leadership is transferred if the other stores can commit without this one"
            );
            self.is_disk_stalled = true;
        } else if ticks == 0 && self.is_disk_stalled {
            log::info!("store {id}: the disk responds again");
            self.is_disk_stalled = false;
        }

        if has_filled_up == Some(true) {
            log::error!("store {id}: the disk is almost full, so only deletes are accepted");
        } else if has_filled_up == Some(false) {
            log::info!("store {id}: the disk has enough space again");
        }
    }

    pub(super) fn before_input(&mut self, input: &Input<M>) {
        if let Input::Raft(from, _) = input {
            self.leaders.hear(*from);
        }
    }

    /// Handles the news of other threads, and returns an error if one of them has failed.
    pub(super) fn after_input(&mut self, store: &mut Store<M>, taken: Taken) -> NodeResult {
        match taken {
            Taken::Reports { have_stores_changed: true } => {
                self.publish(store);
                self.node.stores_changed();
            }
            Taken::Snapshot { region, file, is_needed: true } => {
                log::info!("region {region}: loading {file}");
            }
            Taken::Snapshot { file, .. } => incoming::discard(&*self.node.disk, &file),
            Taken::Failed(error) => return Err(error),
            Taken::Reports { .. } | Taken::Bytes(_) | Taken::Stop | Taken::StopAtOnce => {}
        }
        store.halted().map_or(Ok(()), |halt| Err(halt.clone().into()))
    }

    /// Announces new roles at once, and counts the reads that now wait for the state machine.
    pub(super) fn on_ready(&mut self, store: &mut Store<M>, ready: &mut StoreReady<M>) {
        let reads = ready.tasks.iter().map(Task::reads).sum();
        self.node.reading.fetch_add(reads, Ordering::Relaxed);

        if !ready.roles.is_empty() {
            for change in ready.roles.drain(..) {
                let is_first = change.region == RegionId::FIRST;
                log::log!(if is_first { Level::Info } else { Level::Debug }, "{change}");
            }
            self.publish(store);
        }
    }

    /// Updates what other threads can see, and logs if a region has lost its leader or has other members.
    pub(super) fn publish(&mut self, store: &mut Store<M>) {
        let mut published = self.node.published.lock();
        let mut first = None;
        for (region, status) in store.take_changes() {
            if let Some(status) = status {
                if region == RegionId::FIRST {
                    first = Some(status.clone());
                }
                log_leaders(self.leaders.look(&status, || self.node.claim.why_unfounded()));
                self.members.look(&status).iter().for_each(|change| log::info!("{change}"));
                published.regions.insert(region, status);
            } else {
                self.leaders.forget(region);
                self.members.forget(region);
                published.regions.remove(&region);
            }
        }
        published.counters = store.counters();
        published.disk = store.disk_status();
        drop(published);

        // A listener may ask for the status as soon as it is woken.
        if let Some(first) = first {
            self.node.views.publish(&first);
        }
    }
}

fn log_leaders(news: Option<Result<String, String>>) {
    match news {
        Some(Ok(good)) => log::info!("{good}"),
        Some(Err(bad)) => log::warn!("{bad}"),
        None => {}
    }
}
