//! Decides where a batch ends, and says why.
//!
//! A *stretch* is a transaction, a run of scripts, or a run of plain commands. A batch is *shared* if it
//! has several. That saves a request at each seam, but is only an optimization: it must make no command
//! fail, and must not cost notably more than sending each stretch alone. So a shared batch stays in one
//! region, and is [light](Load). If it is refused all the same, it is [sent again](super::parts) in stretches.
//!
//! A plain write beside a script also gets the unknown outcome of that script at a failover. So those two
//! only begin to share in a long stream of *changes* between them, as a web server sends over its one connection.

use bytes::Bytes;
use kv_db::redis::table::{Effect, Spec};

use super::Pipeline;
use super::load::Load;
use crate::command::OPS_MAX;
use crate::server::Backend;

/// We don't add any more commands to a batch of this size.
const BYTES_MAX: usize = 1 << 20;

/// Nor any more scripts to a batch with this many.
const SCRIPTS_MAX: usize = 128;

/// Nor any more writes to one with this many checks. Across regions, each check that depends on an
/// earlier one can take another round, so a long chain of `MSETNX` would never finish in time.
const CHECKS_MAX: usize = 64;

/// Scripts share after this many changes in a row, i.e. while more input was waiting.
const CHANGES_MIN: usize = 8;

/// That ends once short pipelines have used up this much.
const CHANGES_KEPT: usize = 64;

/// What each end of the waiting input takes. A pipeline with a single change can't make up for it.
const DRAIN_CHANGES: usize = 2;

/// After a shared batch has failed, this many stretches go alone.
const PAUSE_STRETCHES: u32 = 4096;

/// Why a command must wait for the next batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum End {
    /// The batch has reached one of its limits.
    Full,
    /// No request can have both, such as a range and a write.
    Unlike,
    // The others only end a batch that is shared, or would be.
    Paused,
    ScarceMemory,
    FewChanges,
    /// See [`Backend::runs_mixed_programs`].
    Unsupported,
    OtherRegion,
    LargeReplies,
    LargeChecks,
}

/// What a stretch consists of.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Plain,
    Script,
    Transaction,
}

impl Kind {
    /// Returns whether the next command begins another stretch.
    pub(super) fn has_seam_before(self, next: Kind) -> bool {
        self != next || self == Kind::Transaction
    }
}

/// A command that has yet to join a batch.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Next<'a> {
    pub(crate) effect: Effect,
    /// A command never has more operations than arguments.
    pub(crate) args: usize,
    pub(crate) bytes: usize,
    pub(crate) work: Work<'a>,
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum Work<'a> {
    /// It needs no store.
    None,
    Command(&'a Spec, &'a [Bytes]),
    /// The `EXEC` of these plain commands.
    Transaction(&'a [(&'static Spec, Vec<Bytes>)]),
}

impl Next<'_> {
    fn kind(&self) -> Option<Kind> {
        match (self.work, self.effect) {
            (Work::None, _) | (_, Effect::Local) => None,
            (Work::Transaction(_), _) => Some(Kind::Transaction),
            (_, Effect::Script) => Some(Kind::Script),
            _ => Some(Kind::Plain),
        }
    }
}

/// What a connection's earlier batches mean for the next.
#[derive(Debug, Default)]
pub(crate) struct Ends {
    changes: usize,
    /// The stretches that have yet to go alone.
    pause: u32,
}

impl Ends {
    /// Returns why a batch ends before a command. Otherwise, it returns the load of both if they are shared.
    #[inline]
    pub(crate) fn judge(
        &self,
        batch: &Pipeline,
        next: &Next<'_>,
        backend: &dyn Backend,
        is_memory_scarce: bool,
    ) -> Result<Option<Load>, End> {
        if batch.is_empty() {
            return Ok(None);
        }
        check_limits(batch, next)?;

        let Some((last, kind)) = next.kind().and_then(|kind| Some((batch.last_kind()?, kind)))
        else {
            return Ok(batch.load);
        };
        if !last.has_seam_before(kind) && batch.load.is_none() {
            return Ok(None);
        }

        let is_change = (last == Kind::Script) != (kind == Kind::Script);
        for (end, applies) in [
            (End::Paused, self.pause > 0),
            (End::ScarceMemory, is_memory_scarce),
            (End::FewChanges, is_change && self.changes < CHANGES_MIN),
            (End::Unsupported, is_change && !backend.runs_mixed_programs()),
        ] {
            if applies {
                return Err(end);
            }
        }
        let load = batch.load.map_or_else(|| Load::of(batch, backend), Ok)?;
        load.with(next.work, is_change, backend).map(Some)
    }

    /// Takes note of a batch that goes to the store. It `is_last` if it has taken all waiting input.
    pub(crate) fn on_batch(&mut self, batch: &Pipeline, end: Option<End>, is_last: bool) {
        let changes = batch.load.map_or(0, |load| load.changes);
        self.changes =
            CHANGES_KEPT.min(self.changes + changes + usize::from(end == Some(End::FewChanges)));
        self.pause -= u32::from(end == Some(End::Paused));
        if is_last {
            self.changes =
                if self.changes > CHANGES_MIN { self.changes - DRAIN_CHANGES } else { 0 };
        }
    }

    /// Stops sharing for a while.
    pub(crate) fn pause(&mut self) {
        self.pause = PAUSE_STRETCHES;
    }
}

#[inline]
fn check_limits(batch: &Pipeline, next: &Next<'_>) -> Result<(), End> {
    match next.effect {
        _ if batch.bytes + batch.ready_bytes + next.bytes > BYTES_MAX => Err(End::Full),
        _ if batch.ops.len() + next.args > OPS_MAX => Err(End::Full),
        Effect::Write if batch.checks >= CHECKS_MAX => Err(End::Full),
        Effect::Script if batch.scripts >= SCRIPTS_MAX => Err(End::Full),
        Effect::Write | Effect::Script if batch.has_ranges => Err(End::Unlike),
        Effect::Scan if batch.has_writes => Err(End::Unlike),
        Effect::Alone => Err(End::Unlike),
        Effect::Local | Effect::Read | Effect::Scan | Effect::Write | Effect::Script => Ok(()),
    }
}
