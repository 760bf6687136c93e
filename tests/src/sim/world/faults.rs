//! Injects faults into the disks and network of a simulated cluster, and repairs them.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use raftstore::codec::Reader;
use raftstore::codec::message::{PeerMessage, decode_message};
use raftstore::disk::sim::{Crash, Fate, Fault};
use raftstore::disk::{SECTOR_BYTES, SimDisk};
use raftstore::node::save_if_damaged;
use raftstore::wal::{Inspection, RECORD_HEADER_BYTES, Records, SegmentHeader, segment_id};
use raftstore::{Machine, StoreId};

use super::{DueEvent, SimWorld, at};
use crate::filter::MessageFilter;
use crate::sim::host::{Process, Rotten};
use crate::sim::net::NetOptions;
use crate::sim::trace::Happening;
use crate::sim::{SimFailure, Subject, Time};

/// The end of a pause or of a hanging disk that lasts until [`SimWorld::release`].
pub(crate) const UNTIL_RELEASED: Time = Time::MAX / 2;

impl<S: Subject> SimWorld<S> {
    /// Makes the `n`th disk operation from now fail, counting from 0.
    pub fn fail_disk(&mut self, id: StoreId, n: u64, fault: Fault) {
        let host = &mut self.hosts[at(id)];
        host.disk.fail(n, fault);
        host.may_fail = true;
    }

    /// Repairs a store's disk, and removes the limit on its size.
    pub fn heal_disk(&mut self, id: StoreId) {
        let disk = &self.hosts[at(id)].disk;
        disk.heal();
        disk.set_capacity(None);
        // The power failure may have hit an operation that is allowed to fail, e.g. a checkpoint.
        // Then the store hasn't noticed.
        if disk.is_powerless() {
            self.crash(id, Crash::Power);
        } else if disk.has_failed_sync() {
            // The same goes for a failed sync, which would stop the store at its next tick. In
            // practice, replacing a disk means restarting the store.
            self.crash(id, Crash::Process);
        }
    }

    /// Limits the free space on a store's disk, or removes the limit.
    pub fn limit_disk(&mut self, id: StoreId, room: Option<u64>) {
        let host = &mut self.hosts[at(id)];
        host.disk.set_capacity(room.map(|room| host.disk.used() + room));
        host.may_fail |= room.is_some();
    }

    /// Cuts a store's power and damages its disk, but keeps an intact copy for
    /// [`SimWorld::mend_disk`]. Returns false if there was nothing to damage.
    pub fn damage_disk(&mut self, id: StoreId, rot: Rot) -> bool {
        if !self.has_begun() {
            return false;
        }
        self.crash(id, Crash::Power);
        let host = &mut self.hosts[at(id)];
        // This also loses what a killed process has left in the cache.
        host.disk.crash(Crash::Power);
        let before = host.disk.fork();
        let Some(what) = damage(&host.disk, rot, &mut self.rng) else { return false };
        host.may_fail = true;
        // If the disk is damaged several times, keep the one from before the first time.
        host.rotten.get_or_insert(Rotten { before: Some(before), refused: false });
        *self.rot.entry(rot.name()).or_default() += 1;
        self.record_fault(id, &what);
        self.trace.note(self.now, Some(id), Happening::Chaos(what));
        true
    }

    /// Flips a bit in a file of a running store. Returns false if there was nothing to damage.
    pub(crate) fn flip_bit(&mut self, id: StoreId, rng: &mut fastrand::Rng) -> bool {
        let host = &self.hosts[at(id)];
        let is_fit = self.is_running(id) && host.own.is_none() && self.has_begun();
        // A further flip could hit the proof that the first one is no torn write.
        if !is_fit || is_last_segment_damaged(&host.disk) {
            return false;
        }

        let host = &mut self.hosts[at(id)];
        let mut files = host.disk.mount().list().unwrap_or_default();
        let is_in_log = rng.u8(..4) > 0;
        files.retain(|file| segment_id(file).is_some() == is_in_log);
        let place = (0..ATTEMPTS).find_map(|_| {
            draw(&host.disk, &files, rng).filter(|it| is_provable(&host.disk, &it.0, &[it]))
        });
        let Some(place) = place else { return false };

        flip(&host.disk, &place, rng);
        // A damaged snapshot halts the state machine.
        host.may_fail |= !is_in_log;
        host.rotten = Some(Rotten { before: None, refused: false });
        let what = format!("a bit flips in {place:?}");
        self.record_fault(id, &what);
        self.trace.note(self.now, Some(id), Happening::Chaos(what));
        true
    }

    /// Stops a store that has found its log damaged. It must have a reason, and save its state.
    pub(super) fn stop_if_damaged(&mut self, id: StoreId) -> Result<(), SimFailure> {
        let host = &mut self.hosts[at(id)];
        let Some(Process { store, wal, applier, claim, .. }) = &mut host.process else {
            return Ok(());
        };
        let Err(why) = save_if_damaged(wal, applier) else { return Ok(()) };

        let has_saved = |region| applier.applied(region) <= Some(applier.machine().durable(region));
        let is_saved = store.statuses().all(|status| has_saved(status.region.id));
        if Inspection::open(&*host.disk.mount(), claim.identity())
            .and_then(|it| it.verdict())
            .is_ok()
        {
            return Err(self.failure(id, format!("finds damage on a disk that is fine: {why}")));
        }
        if !is_saved && !host.may_fail {
            return Err(self.failure(id, format!("stops without a checkpoint: {why}")));
        }

        *self.rot.entry("store stopped over damage").or_default() += 1;
        self.end_after(id, &why, "its log is damaged");
        Ok(())
    }

    /// Damages the state in a store's memory. The store can't notice this on its own. A store that
    /// is down has no such state, so `damage` isn't called.
    pub fn damage_state(&mut self, id: StoreId, damage: impl FnOnce(&mut S::Machine)) {
        let host = &mut self.hosts[at(id)];
        let Some(process) = &mut host.process else { return };
        host.is_state_damaged = true;
        *self.rot.entry("state damaged in memory").or_default() += 1;
        damage(process.applier.machine_mut());
        self.record_fault(id, "its state is damaged");
        self.trace.note(self.now, Some(id), Happening::Chaos("its state is damaged".to_owned()));
    }

    pub(crate) fn is_any_state_damaged(&self) -> bool {
        self.hosts.iter().any(|host| host.is_state_damaged)
    }

    /// The store refuses to start because of damage. We expect the error to name the damaged file.
    pub(super) fn refused(&mut self, id: StoreId, why: String) -> Result<bool, SimFailure> {
        let host = &mut self.hosts[at(id)];
        let files = host.disk.mount().list().unwrap_or_default();
        let is_clear = files.iter().any(|file| why.contains(file.as_str()));
        host.crash(Crash::Power);
        match &mut host.rotten {
            Some(rotten) if is_clear => {
                rotten.refused = true;
                *self.rot.entry("start refused over damage").or_default() += 1;
                self.trace.note(self.now, Some(id), Happening::Chaos(why));
                Ok(false)
            }
            Some(_) => Err(self.failure(id, format!("refuses without a file's name: {why}"))),
            None => Err(self.failure(id, format!("refuses a disk that is fine: {why}"))),
        }
    }

    /// Returns true if a store refuses to start because its disk is damaged.
    pub fn has_refused(&self, id: StoreId) -> bool {
        self.hosts[at(id)].rotten.as_ref().is_some_and(|rotten| rotten.refused)
    }

    /// Gives a store that has refused to start its intact disk back. If it was running in the
    /// meantime, it may have made promises that this disk doesn't know, and the result is false.
    pub fn mend_disk(&mut self, id: StoreId) -> bool {
        let host = &mut self.hosts[at(id)];
        let Some(before) = host.rotten.as_mut().and_then(|rotten| rotten.before.take()) else {
            return false;
        };
        // Pending faults and limits were meant for the other disk.
        before.heal();
        before.set_capacity(None);
        (host.disk, host.rotten) = (before, None);
        *self.rot.entry("disk mended").or_default() += 1;
        self.trace.note(self.now, Some(id), Happening::Chaos("its disk is mended".to_owned()));
        true
    }

    /// Returns how often each kind of disk damage had each outcome.
    pub fn rot(&self) -> &BTreeMap<&'static str, u64> {
        &self.rot
    }

    pub fn set_net(&mut self, options: NetOptions) {
        self.net.set_options(options);
    }

    pub fn set_sync(&mut self, range: std::ops::Range<Time>) {
        self.options.sync = range;
    }

    /// Any write that a store begins before `until` takes until then.
    pub fn hang_disk(&mut self, id: StoreId, until: Time) {
        self.hosts[at(id)].hangs_until = until;
    }

    /// Any task that a store's state machine begins before `until` takes until then.
    pub fn hang_machine(&mut self, id: StoreId, until: Time) {
        self.hosts[at(id)].applies_at = until;
    }

    /// Ends a pause or a hang that was to last [`UNTIL_RELEASED`].
    pub(crate) fn release(&mut self, id: StoreId) {
        self.pause(id, 0);
        self.hang_disk(id, 0);
        for Reverse(mut event) in std::mem::take(&mut self.scheduled) {
            if event.store == id && event.at == UNTIL_RELEASED {
                event.at = self.now;
            }
            self.scheduled.push(Reverse(event));
        }
    }

    /// From now on, each sync of a store takes this much longer.
    pub fn slow_disk(&mut self, id: StoreId, delay: Time) {
        self.hosts[at(id)].sync_delay = delay;
    }

    /// Cuts a store's power, after which either all or none of its unsynced data survives.
    pub fn power_off(&mut self, id: StoreId, keeps_unsynced: bool) {
        let fate = if keeps_unsynced { Fate::Kept(usize::MAX) } else { Fate::Lost };
        self.hosts[at(id)].disk.lose_power(&mut |_| fate);
        self.crash(id, Crash::Power);
    }

    /// Schedules all messages in flight again. `arrivals` gets the sender, the receiver, the
    /// message and its arrival time. It returns a new time for each copy to deliver, or nothing to
    /// drop the message.
    pub fn reroute(
        &mut self,
        mut arrivals: impl FnMut(StoreId, StoreId, &PeerMessage, Time) -> Vec<Time>,
    ) {
        let scheduled = std::mem::take(&mut self.scheduled).into_sorted_vec();
        // The latest ones come first, so that messages arriving at the same time stay in order.
        for Reverse(event) in scheduled.into_iter().rev() {
            let DueEvent::Receive { from, bytes, recorded } = &event.due else {
                self.scheduled.push(Reverse(event));
                continue;
            };
            let Ok(message) = decode_message(&mut Reader::shared(bytes)) else { continue };
            let arrivals = arrivals(from.id, event.store, &message, event.at);
            if arrivals.is_empty() {
                self.record_loss(&event.due);
            }
            for (copy, arrival) in arrivals.into_iter().enumerate() {
                let recorder = self.options.recorder.as_ref().filter(|_| copy > 0);
                let copied = recorder.zip(*recorded).map(|(of, number)| of.copied(number));
                let (from, bytes, recorded) = (*from, bytes.clone(), copied.or(*recorded));
                self.schedule(arrival, event.store, DueEvent::Receive { from, bytes, recorded });
            }
        }
    }

    /// Drops all messages from one store to another, but not in the other direction.
    pub fn cut(&mut self, from: StoreId, to: StoreId) {
        self.net.cut(from, to);
    }

    /// Replaces all cuts and clogs with cuts in these directions.
    pub(crate) fn set_cuts(&mut self, cuts: &[(u64, u64)]) {
        self.net.mend();
        cuts.iter().for_each(|(from, to)| self.net.cut(StoreId(*from), StoreId(*to)));
    }

    /// Holds back all messages from one store to another until the given time.
    pub fn clog(&mut self, from: StoreId, to: StoreId, until: Time) {
        self.net.clog(from, to, until);
    }

    pub fn slow_link(&mut self, from: StoreId, to: StoreId, delay: Time) {
        self.net.delay(from, to, delay);
    }

    /// Removes all cuts, clogs and filters.
    pub fn heal(&mut self) {
        self.net.mend();
        self.net.clear_filters();
    }

    pub fn add_filter(&mut self, filter: Arc<dyn MessageFilter>) {
        self.net.add_filter(filter);
    }

    /// Removes all filters, but no cuts.
    pub fn clear_filters(&mut self) {
        self.net.clear_filters();
    }
}

/// A kind of damage to data on disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rot {
    Flip,
    Unreadable,
    /// A sector has its previous content.
    Stale,
    /// A sector was written to the wrong position, so its own still has the previous data.
    Astray,
}

impl Rot {
    pub const ALL: [Rot; 4] = [Rot::Flip, Rot::Unreadable, Rot::Stale, Rot::Astray];

    pub fn name(self) -> &'static str {
        match self {
            Rot::Flip => "bit flipped at rest",
            Rot::Unreadable => "sector unreadable",
            Rot::Stale => "write lost by the drive",
            Rot::Astray => "write gone astray",
        }
    }
}

type DamagePlace = (String, Range<usize>);

/// For finding a suitable position.
const ATTEMPTS: usize = 16;

/// Damages a disk without power, and describes the damage. Returns `None` if there was
/// no suitable position.
pub(crate) fn damage(disk: &SimDisk, rot: Rot, rng: &mut fastrand::Rng) -> Option<String> {
    let files = disk.mount().list().unwrap_or_default();
    (0..ATTEMPTS).find_map(|_| {
        let place = draw(disk, &files, rng)?;
        let other = if rot == Rot::Astray { Some(draw(disk, &files, rng)?) } else { None };
        if other.as_ref() == Some(&place) {
            return None;
        }
        let places: Vec<&DamagePlace> = [&place].into_iter().chain(&other).collect();
        let spares = |file: &String| is_provable(disk, file, &places);
        if !places.iter().map(|(file, _)| file).all(spares) {
            return None;
        }
        let is_done = match (rot, &other) {
            (Rot::Astray, Some(to)) => stray(disk, &place, to),
            (Rot::Flip, _) => flip(disk, &place, rng),
            (Rot::Unreadable, _) => {
                disk.make_unreadable(&place.0, place.1.start / SECTOR_BYTES);
                true
            }
            _ => stale(disk, &place),
        };
        is_done.then(|| format!("{}: {places:?}", rot.name()))
    })
}

/// Chooses a random sector that contains data. In a segment, it must come before the end of
/// the last record.
fn draw(disk: &SimDisk, files: &[String], rng: &mut fastrand::Rng) -> Option<DamagePlace> {
    if files.is_empty() {
        return None;
    }
    let file = &files[rng.usize(..files.len())];
    let content = disk.content(file)?;
    let said = match segment_id(file) {
        Some(_) => records(&content).map_or(content.len(), |(_, end)| end),
        None => content.len(),
    };
    let sector = rng.usize(..said.div_ceil(SECTOR_BYTES).max(1));
    let start = sector * SECTOR_BYTES;
    let end = (start + SECTOR_BYTES).min(content.len());
    (start < end).then(|| (file.clone(), start..end))
}

fn flip(disk: &SimDisk, (file, place): &DamagePlace, rng: &mut fastrand::Rng) -> bool {
    let (at, bit) = (rng.usize(place.clone()), rng.u32(..8));
    disk.damage(file, |bytes| bytes[at] ^= 1 << bit);
    true
}

fn stale(disk: &SimDisk, (file, place): &DamagePlace) -> bool {
    let Some(before) = disk.before(file, place.start / SECTOR_BYTES) else { return false };
    disk.damage(file, |bytes| bytes[place.clone()].copy_from_slice(&before[..place.len()]));
    true
}

/// Copies the sector at `from` to `to`, and gives `from` its previous contents back.
fn stray(disk: &SimDisk, from: &DamagePlace, to: &DamagePlace) -> bool {
    let Some(content) = disk.content(&from.0) else { return false };
    let meant = content[from.1.clone()].to_vec();
    if !stale(disk, from) {
        return false;
    }
    let len = meant.len().min(to.1.len());
    disk.damage(&to.0, |bytes| {
        bytes[to.1.start..to.1.start + len].copy_from_slice(&meant[..len]);
    });
    true
}

/// The position, number and watermark of a record.
type Said = (Range<usize>, u64, u64);

fn records(content: &[u8]) -> Option<(Vec<Said>, usize)> {
    let header = SegmentHeader::decode(content).ok()?;
    let mut reader = Records::new(content, &header);
    let mut found = Vec::new();
    while let Ok(record) = reader.next_record() {
        found.push((record.offset..record.end(), record.lsn.0, record.watermark.0));
    }
    Some((found, reader.offset()))
}

fn is_last_segment_damaged(disk: &SimDisk) -> bool {
    let files = disk.mount().list().unwrap_or_default();
    let last = files.iter().max_by_key(|file| segment_id(file));
    let content = last.and_then(|file| disk.content(file)).unwrap_or_default();
    let Ok(header) = SegmentHeader::decode(&content) else { return true };

    let mut reader = Records::new(&content, &header);
    while reader.next_record().is_ok() {}
    reader.rest(header.recycled).damaged
}

/// Whether the log can notice that `file` was modified at these positions. Except for
/// the last segment, it always can. There, it takes an intact header to prove that the last
/// affected record was durable. (Earlier records may still be valid with the previous contents
/// of the sector.)
fn is_provable(disk: &SimDisk, file: &str, places: &[&DamagePlace]) -> bool {
    let Some(id) = segment_id(file) else { return true };
    let files = disk.mount().list().unwrap_or_default();
    let is_last = files.iter().filter_map(|file| segment_id(file)).all(|other| other <= id);
    let content = disk.content(file).unwrap_or_default();
    let (Some((records, _)), true) = (records(&content), is_last) else { return true };
    let is_hit = |part: &Range<usize>| {
        let meets = |place: &Range<usize>| place.start < part.end && part.start < place.end;
        places.iter().any(|(of, place)| of == file && meets(place))
    };
    let last = records.iter().rfind(|(part, ..)| is_hit(part)).map(|(_, lsn, _)| *lsn);
    let Some(last) = last else { return true };
    let header = SegmentHeader::decode(&content).map_or(0, |header| header.watermark.0);
    let proves = |(part, _, watermark): &Said| {
        *watermark >= last && !is_hit(&(part.start..part.start + RECORD_HEADER_BYTES))
    };
    header >= last || records.iter().any(proves)
}

#[cfg(test)]
mod tests {
    use raft::{Entries, Entry, LogId, Run};
    use raftstore::disk::sim::Crash;
    use raftstore::identity::{Claim, ClusterId};
    use raftstore::wal::{GroupRecord, Wal, WalOptions};
    use raftstore::{RegionId, StoreId};

    use super::*;

    /// The disk of a store that has lost power after writing `count` synced records.
    fn log(seed: u64, count: u64) -> SimDisk {
        let disk = SimDisk::new(seed);
        let mount = disk.mount();
        let claim = Claim::new(Arc::clone(&mount), StoreId(1), ClusterId(1), &[StoreId(1)])
            .expect("an empty disk");
        let options = WalOptions { segment_bytes: 8 << 10 };
        let (mut wal, _) = Wal::open(mount, claim.identity(), options).expect("an empty disk");
        for index in 1..=count {
            let entry = Entry::normal(vec![index as u8; 100].into());
            let entries = Run::new(1, index, vec![entry]).map(Entries::from).expect("one");
            wal.append(&[GroupRecord::new(RegionId::FIRST, &entries)]).expect("room");
            wal.sync().expect("a working disk");
        }
        drop((wal, claim));
        disk.crash(Crash::Power);
        disk
    }

    /// The last recovered index, or the reason for refusing to start.
    fn start(disk: &SimDisk) -> Result<LogId, String> {
        let mount = disk.mount();
        let claim = Claim::new(Arc::clone(&mount), StoreId(1), ClusterId(1), &[StoreId(1)])
            .map_err(|e| e.to_string())?;
        let opened = Wal::open(mount, claim.identity(), WalOptions { segment_bytes: 8 << 10 });
        let (_, recovered) = opened.map_err(|e| e.to_string())?;
        let last = recovered.groups.get(&RegionId::FIRST).map_or(0, |log| log.last);
        Ok(LogId::new(1, last))
    }

    /// Tests that all damage is noticed, or has no effect.
    #[test]
    fn damage_is_refused_or_does_not_matter() {
        let mut refused = [0; 4];
        for seed in 0..400 {
            let disk = log(seed, 40 + seed % 60);
            let mut rng = fastrand::Rng::with_seed(seed);
            let rot = Rot::ALL[seed as usize % 4];
            let Some(what) = damage(&disk, rot, &mut rng) else { continue };
            match start(&disk) {
                Ok(last) => assert_eq!(last.index, 40 + seed % 60, "seed {seed}: {what}"),
                Err(why) => {
                    assert!(why.contains("wal-") || why.contains("store"), "seed {seed}: {why}");
                    refused[seed as usize % 4] += 1;
                }
            }
        }
        assert!(refused.iter().all(|&count| count > 20), "{refused:?} were refused");
    }

    /// No watermark proves that the last record was durable, so it must never be damaged.
    #[test]
    fn a_tail_that_could_be_torn_is_not_damaged() {
        let disk = log(7, 3);
        let file = "wal-0000000001.seg";
        let content = disk.content(file).expect("the only segment");
        let (records, end) = records(&content).expect("it was written");
        let at = |part: &Range<usize>| (file.to_owned(), part.clone());
        assert_eq!(records.len(), 3);
        assert!(is_provable(&disk, file, &[&at(&records[0].0)]));
        assert!(!is_provable(&disk, file, &[&at(&records[2].0)]));
        assert!(!is_provable(&disk, file, &[&at(&records[1].0), &at(&records[2].0)]));
        assert!(is_provable(&disk, file, &[&at(&(end..content.len()))]));
    }
}
