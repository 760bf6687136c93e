//! Checks the logs of a hundred groups, both under load and while idle.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use harness::cluster::Cluster;
use harness::filter::MessageKind;
use kv_db::Cf;
use kv_db::command::summary::{disk_probe, is_admin};
use raft::{Entries, Entry, EntryKind, Index, LogId, Term};
use raftstore::codec::message::PeerMessage;
use raftstore::command::{Command, CommandKind};
use raftstore::store::RegionStatus;
use raftstore::wal::LogReadError;
use raftstore::{Region, RegionId, StoreId};

use super::load::{CommandFate, Pace, RegionClient, RegionLoad, number_of};

/// The log of each running store may have at most twice the size of its live data,
/// plus three segments. A pass only retires a few files, so after a compaction, the log has to get
/// back there while the load goes on, and before it has started twice as many segments as it had.
pub(crate) fn space(cluster: &mut Cluster, load: &mut RegionLoad, segment_bytes: u64) {
    for store in cluster.stores() {
        let Some(first) = cluster.log(store).map(|log| log.sizes) else { continue };
        for turns in 0.. {
            let sizes = cluster.log(store).expect("it runs").sizes;
            let bound = 2 * sizes.live_bytes + 3 * segment_bytes;
            if sizes.file_bytes <= bound {
                break;
            }

            let is_in_time = sizes.started <= first.started + 2 * first.segments && turns < 20_000;
            assert!(is_in_time, "{store:?} may take {bound}: {sizes:?} after {first:?}");
            load.turn(cluster);
        }
    }
}

/// A group's entries in the log of a running store. The latest ones may not be written yet,
/// and the oldest may be compacted at any moment.
fn written(cluster: &Cluster, store: StoreId, region: RegionId) -> Option<Entries> {
    let reader = cluster.log(store)?.reader;
    let (mut first, mut last) = (1, Index::MAX - 1);
    // Each error contains the current limits, which change all the time. Sooner or later, though,
    // one attempt should succeed.
    for _ in 0..1000 {
        match reader.entries(region, first..last + 1, u64::MAX) {
            Ok(entries) => return Some(entries),
            Err(LogReadError::Compacted { compacted }) => first = compacted.index + 1,
            Err(LogReadError::Unavailable { last: end }) => last = end,
            Err(LogReadError::Unknown(_)) => return None,
            Err(damage) => panic!("{region:?} on {store:?}: {damage}"),
        }
    }
    panic!("{region:?} on {store:?}: never read at one time");
}

/// The numbers of all writes in `entries`. They must be in order, and each one must match a
/// write that was sent.
fn numbers(group: &RegionClient, store: StoreId, entries: &Entries) -> Vec<u64> {
    let mut numbers = Vec::new();
    for entry in entries.iter() {
        let at = format!("{:?} on {store:?}, {}", group.region, entry.id);
        if !is_own(entry.entry, &at) {
            let number = group.written.get(&entry.entry.data);
            let number = *number.unwrap_or_else(|| panic!("{at}: this was never sent"));
            assert!(
                numbers.last().is_none_or(|last| *last < number),
                "{at}: {number} is out of order"
            );
            numbers.push(number);
        }
    }
    numbers
}

/// Returns whether the stores write such an entry by themselves: after an election, a checkpoint or a
/// jump of the clock, or on a slow disk.
fn is_own(entry: &Entry, at: &str) -> bool {
    if entry.kind != EntryKind::Normal || entry.data.is_empty() {
        return true;
    }
    let command = Command::decode(&entry.data).unwrap_or_else(|why| panic!("{at}: {why}"));
    command.kind != CommandKind::Application
        || is_admin(command.body)
        || *command.body == disk_probe()[..]
}

/// Checks that all log entries of running stores are readable, and match the writes that were sent.
pub(crate) fn readable(cluster: &Cluster, load: &RegionLoad) {
    for store in cluster.stores() {
        for group in &load.groups {
            if let Some(entries) = written(cluster, store, group.region) {
                numbers(group, store, &entries);
            }
        }
    }
}

/// All entries of an idle group. (Its log may still be compacted in the meantime.)
fn whole(cluster: &mut Cluster, store: StoreId, region: RegionId) -> Entries {
    cluster.wait_for(&format!("the log of {region:?} on {store:?}"), |cluster| {
        let status = cluster.status(store)?;
        let range = status.compacted + 1..status.last + 1;
        match cluster.log(store)?.reader.entries(region, range.clone(), u64::MAX) {
            Ok(entries) => {
                assert_eq!(entries.len() as u64, range.end - range.start, "{status:?}");
                Some(entries)
            }
            // The status may be one tick old.
            Err(LogReadError::Compacted { .. } | LogReadError::Unavailable { .. }) => None,
            Err(why) => panic!("{status:?} of {store:?}: {why}"),
        }
    })
}

/// Checks an idle cluster: all logs should be identical and complete, and the state should contain
/// all writes. Returns the number of entries on all stores together.
pub(crate) fn level(cluster: &mut Cluster, load: &RegionLoad) -> usize {
    let mut count = 0;
    for group in &load.groups {
        cluster.turn_to(group.region);
        cluster.must_agree();
        let mut seen: BTreeMap<Index, (Term, bytes::Bytes)> = BTreeMap::new();
        for store in cluster.stores() {
            let entries = whole(cluster, store, group.region);
            for entry in entries.iter() {
                let LogId { term, index } = entry.id;
                let this = (term, entry.entry.data.clone());
                let first = seen.entry(index).or_insert_with(|| this.clone());
                assert_eq!(*first, this, "{:?} at {index} on {store:?}", group.region);
            }
            complete(group, store, &numbers(group, store, &entries));
            let last = cluster.peek(store, Cf::Default, &group.last_key());
            let last = last.as_ref().map_or(0, number_of);
            let of = group.region;
            assert!(last >= group.done(), "{of:?} on {store:?} ends with {last}");
            count += entries.len();
        }
    }
    count
}

/// Checks that the log doesn't contain any rejected writes, and that no successful ones are missing
/// after its first entry.
fn complete(group: &RegionClient, store: StoreId, numbers: &[u64]) {
    let Some(&first) = numbers.first() else { return };
    for (number, fate) in group.fates.range(first..) {
        let is_there = numbers.binary_search(number).is_ok();
        let is_wrong = match fate {
            CommandFate::Done => !is_there,
            CommandFate::Refused => is_there,
            CommandFate::Open => false,
        };
        assert!(
            !is_wrong,
            "write {number} of {:?} was {fate:?}, on {store:?}: {numbers:?}",
            group.region
        );
    }
}

/// Idle groups as they were, for comparison.
pub(crate) struct Idle {
    statuses: BTreeMap<(StoreId, RegionId), RegionStatus>,
}

impl Idle {
    pub(crate) fn now(cluster: &mut Cluster, load: &RegionLoad) -> Idle {
        let mut statuses = BTreeMap::new();
        for group in load.groups.iter().filter(|group| group.pace == Pace::Idle) {
            cluster.turn_to(group.region);
            for store in cluster.stores() {
                let mut status = cluster.status(store).expect("it runs");
                // The leader only updates the status of members every now and then.
                status.members = Arc::default();
                statuses.insert((store, group.region), status);
            }
        }
        Idle { statuses }
    }

    /// Checks that only the stores' own work has changed idle groups, which real threads may do at any
    /// time. Returns the number of replicas that it has changed.
    pub(crate) fn unchanged(self, cluster: &mut Cluster, load: &RegionLoad) -> usize {
        let mut changed = 0;
        for (of, mut now) in Idle::now(cluster, load).statuses {
            let before = &self.statuses[&of];
            changed += usize::from(now != *before);

            let entries = written(cluster, of.0, of.1).unwrap_or_default();
            for it in entries.iter().filter(|it| it.id.index > before.last) {
                let at = format!("{of:?} was idle, {}", it.id);
                assert!(is_own(it.entry, &at), "{at}");
            }
            // One of these entries raises the cluster version.
            let mut region = Region::clone(&now.region);
            region.version = region.version.min(before.region.version);
            assert_eq!(region, *before.region, "{of:?} was idle");

            // A replica only compacts its log after its next checkpoint.
            now.compacted = before.compacted;
            let is_settled = now.leader.is_some() && before.leader.is_some();
            if is_settled && (now.term, now.last) == (before.term, before.applied) {
                assert_eq!(&now, before, "{of:?} was idle");
            }
        }
        changed
    }
}

/// Counts the messages of idle groups, except for heartbeats.
#[derive(Clone, Default)]
pub(crate) struct IdleMessages(Arc<AtomicU64>);

impl IdleMessages {
    pub(crate) fn take(&self) -> u64 {
        self.0.swap(0, Ordering::Relaxed)
    }

    /// Starts counting the messages of the idle groups in `load`.
    pub(crate) fn listen(cluster: &mut Cluster, load: &RegionLoad) -> IdleMessages {
        let words = IdleMessages::default();
        let idle = load.groups.iter().filter(|group| group.pace == Pace::Idle);
        let idle: Vec<RegionId> = idle.map(|group| group.region).collect();
        let heard = words.clone();
        cluster.add_filter(move |_, _, message: &PeerMessage| {
            let is_beat = MessageKind::of(&message.message.body) == MessageKind::Heartbeat;
            if !is_beat && idle.contains(&message.region) {
                heard.0.fetch_add(1, Ordering::Relaxed);
            }
            true
        });
        words
    }
}
