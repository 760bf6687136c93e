//! The storage engine. It holds all regions in memory, along with their positions in the log.
//!
//! Each region has its own sorted map for each column family, so their ranges may overlap. There
//! is a single writer, which applies changes in batches using [`MemEngine::write`]. A batch becomes
//! visible atomically, together with the new log position. [`MemEngine::snapshot`] returns a
//! consistent view of all data, however large, at almost no cost. You can read it from any thread
//! for as long as you like, but it keeps the old data in memory until you drop it.
//!
//! ```
//! use std::sync::Arc;
//! use kv_db::Cf;
//! use kv_db::engine::{MemEngine, MemReader, MemSnapshot, Memory, Read, RegionState};
//! use raft::LogId;
//! use raftstore::{Region, StoreId};
//!
//! let mut engine = MemEngine::new();
//! let region = Arc::new(Region::first(&[StoreId(1)]));
//! let id = region.id;
//! engine.set_region(RegionState { region, applied: LogId::ZERO, time: 0 });
//! engine.write(id, LogId::new(1, 1), |batch| {
//!     batch.put(Cf::Default, b"a", b"1");
//!     batch.put(Cf::Default, b"b", b"2");
//! });
//!
//! // A snapshot never changes, whatever is written later …
//! let reader: MemReader = engine.reader();
//! let before: MemSnapshot = reader.snapshot();
//! engine.write(id, LogId::new(1, 2), |batch| batch.delete(Cf::Default, b"a"));
//! assert_eq!(before.get(Cf::Default, b"a").as_deref(), Some(&b"1"[..]));
//! let mut backwards = Vec::new();
//! before.scan(Cf::Default, b"", b"", true, &mut |key, _| {
//!     backwards.push(key.to_vec());
//!     true
//! });
//! assert_eq!(backwards, [b"b", b"a"]);
//!
//! // … and the data that only it can see is counted until it is dropped.
//! let Memory { keys, superseded_bytes, snapshots, .. } = engine.memory();
//! assert!(keys == 1 && superseded_bytes > 0 && snapshots == 1);
//! assert_eq!(before.region(id).map(|state| state.applied), Some(LogId::new(1, 1)));
//! drop(before);
//! assert_eq!(engine.memory().superseded_bytes, 0);
//! ```
//!
//! A single lock protects the state, and is never released in the middle of a batch. `persist`
//! takes care of persistence.
//!
//! ```text
//! applier ── write ──► [lock] trees, regions        readers ── snapshot ──► clones of the roots
//! ```
//!
//! The lock is only held briefly, to apply a small batch or to create a snapshot. Reading from a
//! snapshot doesn't need it.
//!
//! **Copying.** Keys and values are copied out of the log entry, since a small value could
//! otherwise keep a huge entry in memory. That's cheap: 256 bytes take about 10 ns, and 4 MiB take
//! less time than writing them to the log.

mod content;
mod data;
mod draining;
mod keys;
mod locks;
pub(crate) mod rows;
mod tree;
mod value;

use std::borrow::Cow;
use std::fmt;
use std::sync::Arc;

use parking_lot::Mutex;
use raft::LogId;
use raftstore::{Region, RegionId, StoreId};

use crate::command::Cf;
pub use crate::engine::content::Content;
pub(crate) use crate::engine::content::ContentBuilder;
use crate::engine::data::DataBuilder;
pub(crate) use crate::engine::data::RegionData;
pub(crate) use crate::engine::draining::DrainingView;
use crate::engine::draining::Views;
pub(crate) use crate::engine::tree::Repacking;
use crate::engine::tree::{Stats, stats_of};
pub(crate) use crate::engine::value::Value;

/// Called with the column family, key and value of each pair.
pub(crate) type Visit<'a> = dyn FnMut(Cf, &[u8], &[u8]) + 'a;

/// In a smaller tree, prefetching costs more than it saves.
pub(crate) const PREFETCH_KEYS_MIN: u64 = 32_768;

/// [`MemEngine::repack`] keeps readers waiting for this much data, or about a millisecond.
const REPACK_BYTES: u64 = 512 << 10;

/// The data as of some point in time.
///
/// Ranges exclude `end`. An empty `start` or `end` means no limit.
///
/// Reads cover all regions. If several of them have a key, it counts once, and has the value of the
/// region with the highest version. A [`WriteBatch`] only reads the keys of its own region.
pub trait Read {
    fn content(&self) -> &Content;

    fn get(&self, cf: Cf, key: &[u8]) -> Option<Cow<'_, [u8]>> {
        self.content().newest_value(cf, key).map(|value| Cow::Borrowed(&**value))
    }

    /// Passes all pairs in a range to `visit`, until it returns false.
    fn scan(
        &self,
        cf: Cf,
        start: &[u8],
        end: &[u8],
        reverse: bool,
        visit: &mut dyn FnMut(&[u8], &[u8]) -> bool,
    ) {
        self.content().scan_all(cf, start, end, reverse, visit);
    }

    fn count(&self, cf: Cf, start: &[u8], end: &[u8]) -> u64 {
        self.content().count_all(cf, start, end)
    }

    fn region(&self, id: RegionId) -> Option<RegionState> {
        self.content().find(id).map(|(state, _)| state.clone())
    }

    fn regions(&self) -> Vec<RegionState> {
        let mut regions: Vec<_> = self.content().all().map(|(state, _)| state.clone()).collect();
        regions.sort_by_key(|state| state.region.id);
        regions
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RegionState {
    pub region: Arc<Region>,
    /// [`LogId::ZERO`] if there is none.
    pub applied: LogId,
    /// The latest time in any applied entry, see [`crate::Request::time`].
    pub time: u64,
}

/// The storage engine. Only one thread can write, but any number can read at the same time
/// using a [`MemEngine::reader`].
#[derive(Debug, Default)]
pub struct MemEngine {
    shared: Arc<Mutex<EngineState>>,
}

/// Creates snapshots on other threads.
#[derive(Clone, Debug)]
pub struct MemReader {
    shared: Arc<Mutex<EngineState>>,
}

/// The data as of some point in time, cheap to clone.
#[derive(Clone, Default)]
pub struct MemSnapshot {
    content: Content,
    /// Allows the engine to count the snapshots, and to find their views.
    live: Arc<Views>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Memory {
    pub keys: u64,
    /// Keys, values, and 64 bytes for each pair.
    pub live_bytes: u64,
    /// Everything that was overwritten or deleted since the oldest snapshot, i.e. an upper bound
    /// for what we would gain by dropping all snapshots.
    pub superseded_bytes: u64,
    pub snapshots: usize,
}

/// How far [`MemEngine::repack`] has come in a region.
#[derive(Debug, Default)]
pub(crate) struct RepackCursor {
    tree: usize,
    key: Vec<u8>,
}

/// How much of a region [`MemEngine::repack`] has copied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Repacked {
    Some,
    All,
    /// A snapshot shares the next part, so the cursor hasn't moved.
    Shared,
}

/// What writes have replaced since the oldest snapshot.
#[derive(Default)]
struct Superseded {
    /// See [`Memory::superseded_bytes`].
    bytes: u64,
    /// See [`MemReader::held_bytes`]. `None` if there is no snapshot, which saves the counting.
    held_bytes: Option<u64>,
}

impl Superseded {
    fn add(&mut self, bytes: u64, held_bytes: u64) {
        self.bytes += bytes;
        self.held_bytes = self.held_bytes.map(|sum| sum + held_bytes);
    }
}

#[derive(Default)]
struct EngineState {
    content: Content,
    live: Arc<Views>,
    superseded: Superseded,
    /// Set during modifications. If it can be seen at any other time, there was a panic in the
    /// middle of one.
    torn: bool,
}

impl fmt::Debug for EngineState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.memory().fmt(f)
    }
}

impl fmt::Debug for MemSnapshot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MemSnapshot")
            .field("keys", &self.content.stats().len)
            .field("regions", &self.content.all().count())
            .finish()
    }
}

impl MemEngine {
    #[must_use]
    pub fn new() -> MemEngine {
        MemEngine::default()
    }

    /// Creates an engine with this data.
    pub(crate) fn of(content: Content) -> MemEngine {
        let state = EngineState { content, ..EngineState::default() };
        MemEngine { shared: Arc::new(Mutex::new(state)) }
    }

    /// Returns a snapshot of all data, at almost no cost.
    #[must_use]
    pub fn snapshot(&self) -> MemSnapshot {
        self.shared.lock().snapshot()
    }

    /// Applies a batch of changes atomically, and updates `region` with its new log position.
    /// Panics if there's no such region.
    pub fn write<R>(
        &mut self,
        region: RegionId,
        applied: LogId,
        change: impl FnOnce(&mut WriteBatch<'_>) -> R,
    ) -> R {
        let mut state = self.shared.lock();
        state.assert_whole();
        state.torn = true;
        let result = state.batch().run(region, applied, change);
        state.torn = false;
        result
    }

    /// Like [`MemEngine::write`], but doesn't block readers. This needs to copy parts of the tree,
    /// so it's meant for large batches.
    pub(crate) fn write_apart<R>(
        &mut self,
        region: RegionId,
        applied: LogId,
        change: impl FnOnce(&mut WriteBatch<'_>) -> R,
    ) -> R {
        let mut content = self.shared.lock().snapshot().content;
        let held_bytes = self.shared.lock().batch().superseded.held_bytes.map(|_| 0);
        let (old, mut superseded) =
            (content.data(region).clone(), Superseded { bytes: 0, held_bytes });
        let result = WriteBatch::new(&mut content, &mut superseded).run(region, applied, change);

        // The readers' version has shared everything, but isn't a snapshot that stays.
        self.publish(content, 0);
        let held = superseded.held_bytes.map_or(0, |held| held.saturating_sub(old.own_bytes()));
        self.shared.lock().batch().superseded.add(superseded.bytes, held);
        result
    }

    /// Updates the state of a region and keeps its data, or adds an empty region.
    pub fn set_region(&mut self, region: RegionState) {
        let mut state = self.shared.lock();
        match state.content.select(region.region.id) {
            Some(known) => *known = region,
            None => state.content.insert(region, RegionData::default()),
        }
    }

    /// Adds a region that doesn't exist yet.
    pub(crate) fn add_region(&mut self, region: RegionState, data: RegionData) {
        self.shared.lock().content.insert(region, data);
    }

    pub(crate) fn remove_region(&mut self, id: RegionId) {
        let mut state = self.shared.lock();
        let old = state.content.data(id).clone();
        let removed = state.content.remove(id);
        state.batch().superseded.add(removed, removed);
        drop(state);
        free(old);
    }

    /// Returns a handle for creating snapshots on other threads.
    #[must_use]
    pub fn reader(&self) -> MemReader {
        MemReader { shared: Arc::clone(&self.shared) }
    }

    #[must_use]
    pub fn memory(&self) -> Memory {
        self.shared.lock().memory()
    }

    /// Copies the next part of a region's data to new memory.
    pub(crate) fn repack(
        &mut self,
        id: RegionId,
        at: &mut RepackCursor,
        how: &mut Repacking,
    ) -> Repacked {
        let EngineState { content, live, .. } = &mut *self.shared.lock();
        if content.select(id).is_none() {
            return Repacked::All;
        }

        for tree in content.current_data.trees_mut().skip(at.tree) {
            let last = tree.key_at(tree.before(&at.key).bytes + REPACK_BYTES).map(<[u8]>::to_vec);
            // Without a snapshot, nothing says that the other owner of a node will ever release it.
            if tree.repack(&at.key, last.as_deref(), how) && Arc::strong_count(live) > 1 {
                return Repacked::Shared;
            }
            if let Some(last) = last {
                at.key = [&last[..], &[0]].concat();
                return Repacked::Some;
            }
            *at = RepackCursor { tree: at.tree + 1, key: Vec::new() };
        }
        Repacked::All
    }

    /// Returns whether a region's data is too large for the processor's cache.
    pub(crate) fn needs_prefetch(&self, region: RegionId) -> bool {
        self.shared.lock().content.data(region).tree(Cf::Default).stats().len >= PREFETCH_KEYS_MIN
    }

    /// Replaces all data of a region with the output of `load`. To save memory, the old data is
    /// deleted first, so the region doesn't exist while loading. If `load` fails, it remains empty.
    pub(crate) fn replace_region<E>(
        &mut self,
        id: RegionId,
        load: impl FnOnce(&mut Visit<'_>) -> Result<RegionState, E>,
    ) -> Result<RegionState, E> {
        // We're the only writer, so we can release the lock.
        let mut content = self.shared.lock().snapshot().content;
        let removed = content.remove(id);
        self.publish(content, removed);

        let mut data = DataBuilder::default();
        let state = load(&mut |cf, key, value| data.push(cf, key, value))?;

        let mut content = self.shared.lock().snapshot().content;
        let removed = content.remove(state.region.id);
        content.insert(state.clone(), data.finish());
        self.publish(content, removed);
        Ok(state)
    }

    /// Replaces all data. `removed` is the number of bytes that were removed.
    fn publish(&mut self, content: Content, removed: u64) {
        let mut shared = self.shared.lock();
        shared.assert_whole();
        shared.batch().superseded.add(removed, removed);
        let old = std::mem::replace(&mut shared.content, content);
        drop(shared);
        // Release the lock first, because it can take a while to free the old data.
        drop(old);
    }

    /// Calls `read` with the current data, see [`MemReader::read`].
    pub(crate) fn read<R>(&self, read: impl FnOnce(&dyn Read) -> R) -> R {
        self.reader().read(read)
    }
}

/// Frees memory on a separate thread, because it takes about 0.1 s per million keys.
fn free(old: RegionData) {
    if old.stats().len > 10_000 {
        // Without a thread, it happens right here.
        drop(std::thread::Builder::new().name("free".into()).spawn(move || drop(old)));
    }
}

impl MemReader {
    /// Returns a snapshot of all data, at almost no cost.
    #[must_use]
    pub fn snapshot(&self) -> MemSnapshot {
        self.shared.lock().snapshot()
    }

    /// Calls `read` with the current data, without creating a snapshot. Writes have to wait
    /// until it returns.
    pub fn read<R>(&self, read: impl FnOnce(&dyn Read) -> R) -> R {
        let state = self.shared.lock();
        state.assert_whole();
        read(&state.content)
    }

    #[must_use]
    pub fn memory(&self) -> Memory {
        self.shared.lock().memory()
    }
}

impl MemSnapshot {
    /// Returns a snapshot that keeps no data of other regions in memory.
    pub(crate) fn only(self, id: RegionId) -> MemSnapshot {
        let mut content = Content::default();
        if let Some((state, data)) = self.content.find(id) {
            content.insert(state.clone(), data.clone());
        }
        MemSnapshot { content, ..self }
    }
}

impl EngineState {
    fn batch(&mut self) -> WriteBatch<'_> {
        if Arc::strong_count(&self.live) == 1 {
            self.superseded = Superseded::default();
        } else {
            self.superseded.held_bytes.get_or_insert(0);
        }
        WriteBatch::new(&mut self.content, &mut self.superseded)
    }

    fn snapshot(&self) -> MemSnapshot {
        self.assert_whole();
        MemSnapshot { content: self.content.clone(), live: Arc::clone(&self.live) }
    }

    fn assert_whole(&self) {
        assert!(!self.torn, "half a batch is never seen");
    }

    fn memory(&self) -> Memory {
        let stats = self.content.stats();
        let snapshots = Arc::strong_count(&self.live) - 1;
        Memory {
            keys: stats.len,
            live_bytes: stats.bytes,
            superseded_bytes: if snapshots == 0 { 0 } else { self.superseded.bytes },
            snapshots,
        }
    }
}

/// Changes that become visible atomically, except to reads from the batch itself.
pub struct WriteBatch<'a> {
    /// Its current region is the one being written.
    content: &'a mut Content,
    superseded: &'a mut Superseded,
    /// The region's time, which log entries can move forward.
    pub(crate) time: u64,
    pub(crate) region: Option<Region>,
    /// Another store that should become the leader.
    pub(crate) lead: Option<StoreId>,
}

/// A state of a [`WriteBatch`] to go back to. While it exists, writes copy the nodes they change.
pub(crate) struct Savepoint {
    data: RegionData,
    held_bytes: Option<u64>,
    region: Option<Region>,
    lead: Option<StoreId>,
}

impl<'a> WriteBatch<'a> {
    fn new(content: &'a mut Content, superseded: &'a mut Superseded) -> WriteBatch<'a> {
        WriteBatch { content, superseded, time: 0, region: None, lead: None }
    }
}

impl WriteBatch<'_> {
    /// Applies a batch of changes and updates the region.
    fn run<R>(
        mut self,
        region: RegionId,
        applied: LogId,
        change: impl FnOnce(&mut WriteBatch<'_>) -> R,
    ) -> R {
        const EXISTS: &str = "entries come after their region is created";
        self.time = self.content.select(region).expect(EXISTS).time;
        let result = change(&mut self);

        let at = self.content.current.as_mut().expect(EXISTS);
        at.time = self.time;
        at.applied = applied;
        if let Some(region) = self.region {
            at.region = Arc::new(region);
        }
        result
    }

    /// Returns the data of the batch's region, including the changes so far.
    pub(crate) fn data(&self) -> &RegionData {
        &self.content.current_data
    }

    pub(crate) fn savepoint(&self) -> Savepoint {
        let (data, held_bytes) = (self.data().clone(), self.superseded.held_bytes);
        Savepoint { data, held_bytes, region: self.region.clone(), lead: self.lead }
    }

    /// Keeps the changes since the savepoint. What only that has shared is left to no snapshot.
    pub(crate) fn keep(&mut self, since: Savepoint) {
        if let Some(held) = &mut self.superseded.held_bytes {
            *held = held.saturating_sub(since.data.own_bytes());
        }
    }

    /// Undoes all changes since the savepoint, except to the time.
    pub(crate) fn roll_back(&mut self, to: Savepoint) {
        self.content.current_data = to.data;
        self.superseded.held_bytes = to.held_bytes;
        self.region = to.region;
        self.lead = to.lead;
    }

    /// Writes a value without changing its expiry time. Returns whether the key already existed.
    pub fn put(&mut self, cf: Cf, key: &[u8], value: &[u8]) -> bool {
        let old = self.content.current_data.insert(cf, key, value);
        self.count_held(cf);
        self.superseded(old)
    }

    /// Overwrites and extends the value of a client's key from `offset` on. The value must exist and have
    /// `len` bytes, which must be at least `offset`.
    pub(crate) fn patch(&mut self, cf: Cf, key: &[u8], len: usize, offset: usize, bytes: &[u8]) {
        let (inside, more) = bytes.split_at(bytes.len().min(len - offset));
        if self.content.current_data.patch(cf, key, (offset, inside), more) {
            self.superseded.bytes += len as u64;
        }
        self.count_held(cf);
    }

    /// Deletes a key, and returns whether it existed.
    pub fn delete(&mut self, cf: Cf, key: &[u8]) -> bool {
        if cf == Cf::Default {
            self.set_expiry(key, None);
        }
        let old = self.content.current_data.remove(cf, key);
        self.count_held(cf);
        self.superseded(old.map(|old| stats_of(key, &old)))
    }

    /// Counts what the last write to this column family has left to snapshots.
    fn count_held(&mut self, cf: Cf) {
        self.superseded.add(0, self.content.current_data.tree(cf).left_bytes());
    }

    /// Counts the memory of an old value, and returns whether there was one.
    fn superseded(&mut self, old: Option<Stats>) -> bool {
        let Some(old) = old else { return false };
        self.superseded.bytes += old.bytes;
        true
    }

    /// Deletes all keys of the region in the default column family, and returns their number.
    pub(crate) fn delete_all(&mut self) -> u64 {
        let old = self.content.current_data.take_default();
        let deleted = old.count(Cf::Default, b"", b"");
        self.superseded.add(old.bytes(), old.bytes());
        free(old);
        deleted
    }

    /// Removes `key` and all greater keys, and returns them with these pairs in [`Cf::Session`].
    pub(crate) fn split_off(&mut self, key: &[u8], private: &[(Vec<u8>, Vec<u8>)]) -> RegionData {
        let mut right = self.content.current_data.split_off(key);
        for (key, value) in private {
            right.insert(Cf::Session, key, value);
        }
        right
    }

    /// Sets when a key expires, in milliseconds since 1970.
    pub(crate) fn set_expiry(&mut self, key: &[u8], time: Option<u64>) {
        match time {
            Some(time) => {
                self.put(Cf::Expiry, key, &time.to_be_bytes());
            }
            None if self.data().expiring() > 0 => {
                self.delete(Cf::Expiry, key);
            }
            None => {}
        }
    }
}

impl Read for Content {
    fn content(&self) -> &Content {
        self
    }
}

impl Read for WriteBatch<'_> {
    fn content(&self) -> &Content {
        self.content
    }

    fn get(&self, cf: Cf, key: &[u8]) -> Option<Cow<'_, [u8]>> {
        self.data().get(cf, key)
    }

    fn scan(
        &self,
        cf: Cf,
        start: &[u8],
        end: &[u8],
        reverse: bool,
        visit: &mut dyn FnMut(&[u8], &[u8]) -> bool,
    ) {
        self.data().scan(cf, start, end, reverse, visit);
    }

    fn count(&self, cf: Cf, start: &[u8], end: &[u8]) -> u64 {
        self.data().count(cf, start, end)
    }
}

impl Read for MemSnapshot {
    fn content(&self) -> &Content {
        &self.content
    }
}

#[cfg(test)]
pub(crate) mod tests;
