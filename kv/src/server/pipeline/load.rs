//! Estimates what a shared batch costs beyond its stretches, and refuses one that is too heavy.

use bytes::Bytes;
use kv_db::redis::table::{Effect, Handler, Spec};
use raftstore::RegionId;

use super::ends::{End, Work};
use super::{Pipeline, returns_value};
use crate::command::Op;
use crate::server::Backend;

/// The leader executes the reads of a shared batch, and copies their replies for a follower. No limit
/// for clients covers that memory.
const REPLY_BYTES_MAX: usize = 64 << 10;

/// A commit has all values that its scripts have read, also those of scripts that write nothing and
/// would need none. Each change may add this much, which is about what the sync that it saves would write.
const CHECKED_BYTES_MAX: usize = 4 << 10;

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Load {
    /// Between scripts and other commands.
    pub(super) changes: usize,
    /// That of all keys. Across regions, a batch would fail with any of them, and lose to the scripts of their leaders.
    region: Option<RegionId>,
    /// Including the keys of the reads.
    reply_bytes: usize,
    checked_bytes: usize,
    /// The size of the largest operation, whose value later ones might return.
    op_bytes_max: usize,
}

impl Load {
    /// Weighs the first stretch of a batch.
    pub(super) fn of(batch: &Pipeline, backend: &dyn Backend) -> Result<Load, End> {
        let mut load = Load::default();
        if batch.has_scripts() {
            for script in batch.steps.iter().filter_map(|step| step.script()) {
                load.add_script(&script.keys, backend)?;
            }
        } else {
            batch.ops.iter().try_for_each(|op| load.add_op(op, backend))?;
        }
        Ok(load)
    }

    pub(super) fn with(
        mut self,
        work: Work<'_>,
        is_change: bool,
        backend: &dyn Backend,
    ) -> Result<Load, End> {
        self.changes += usize::from(is_change);
        match work {
            Work::Command(spec, args) if spec.check(args).is_ok() => {
                self.add_command(spec, args, backend)?;
            }
            Work::Transaction(queued) => {
                queued.iter().try_for_each(|(spec, args)| self.add_command(spec, args, backend))?;
            }
            Work::Command(..) | Work::None => {}
        }

        // Without a script, the log only has the operations themselves.
        let is_heavy = self.changes > 0 && self.checked_bytes > self.changes * CHECKED_BYTES_MAX;
        if is_heavy { Err(End::LargeChecks) } else { Ok(self) }
    }

    fn add_command(
        &mut self,
        spec: &Spec,
        args: &[Bytes],
        backend: &dyn Backend,
    ) -> Result<(), End> {
        match spec.run {
            Handler::Keys(translate) => {
                let mut ops = Vec::new();
                // An invalid command gets its error once it has joined.
                let _ = translate(&mut ops, args);
                ops.iter().try_for_each(|op| self.add_op(op, backend))
            }
            _ if spec.effect_in_pipeline() == Effect::Script => {
                self.add_script(spec.keys_in(args).unwrap_or_default(), backend)
            }
            // A range.
            _ => Err(End::OtherRegion),
        }
    }

    fn add_script<'k>(
        &mut self,
        keys: impl IntoIterator<Item = &'k Bytes>,
        backend: &dyn Backend,
    ) -> Result<(), End> {
        let mut keys = keys.into_iter().peekable();
        if keys.peek().is_none() {
            // It runs at the leader of the empty key.
            return self.add_key(b"", backend);
        }
        keys.try_for_each(|key| {
            self.checked_bytes += key.len() + backend.value_bytes(key);
            self.add_key(key, backend)
        })
    }

    fn add_op(&mut self, op: &Op, backend: &dyn Backend) -> Result<(), End> {
        let key = op.key().ok_or(End::OtherRegion)?;
        self.add_key(key, backend)?;

        if op.is_check() {
            self.checked_bytes += backend.value_bytes(key);
        }
        // Beside scripts that write nothing, any read runs on a copy of its value.
        if op.is_read_only() || returns_value(op) {
            self.reply_bytes += key.len() + backend.value_bytes(key).max(self.op_bytes_max);
        }
        self.op_bytes_max = self.op_bytes_max.max(op.bytes());
        if self.reply_bytes > REPLY_BYTES_MAX { Err(End::LargeReplies) } else { Ok(()) }
    }

    fn add_key(&mut self, key: &[u8], backend: &dyn Backend) -> Result<(), End> {
        let region = backend.region_of(key);
        if *self.region.get_or_insert(region) == region { Ok(()) } else { Err(End::OtherRegion) }
    }
}
