//! The [`Computed`] commands. Each does all of its checks before its first write, so an error needs
//! no rollback.
//!
//! They run like scripts, but need no Lua. In a pipeline, those that follow each other share a
//! commit.

use bytes::Bytes;

use super::Script;
use super::workspace::Workspace;
use crate::command::{Condition, Expiry, Op, OpError, OpResult, VALUE_BYTES_MAX};
use crate::machine::execute::rules::Cancelled;
use crate::redis::arguments::{Failure, database, integer, is, key};
use crate::redis::float;
use crate::redis::resp::{Output, Version, Writer};
use crate::redis::table::{Computed, Handler, find};

/// Returns the reply to a [`Script::command`], which is the same in both protocols.
pub(super) fn evaluate(script: &Script, workspace: &mut Workspace<'_, '_>) -> Bytes {
    let mut output = Output::default();
    let mut reply = output.writer(Version::V2);
    let args = &script.args;

    // It may have come from another store.
    let spec = args.first().and_then(|name| find(name)).filter(|spec| spec.check(args).is_ok());
    let outcome = match spec.map(|spec| spec.run) {
        Some(Handler::Computed(command)) => run(command, args, workspace, &mut reply),
        _ => Err(Failure::unknown_command(args)),
    };
    if let Err(why) = outcome {
        reply.error(&why.0);
    }
    output.into_bytes()
}

/// Executes a command with a valid number of arguments.
pub(crate) fn run(
    command: Computed,
    args: &[Bytes],
    workspace: &mut Workspace<'_, '_>,
    reply: &mut Writer<'_>,
) -> Result<(), Failure> {
    let mut keys = Keys(workspace);
    let first = &key(&args[1])?;
    match command {
        Computed::Copy => {
            let condition = copy_options(&args[3..])?;
            reply.integer(keys.copy(first, &key(&args[2])?, condition)?.into());
        }
        Computed::Incrbyfloat => reply.string(&keys.add(first, &args[2])?),
        Computed::Rename => {
            keys.rename(first, &key(&args[2])?, Condition::None)?;
            reply.status("OK");
        }
        Computed::Renamenx => {
            reply.integer(keys.rename(first, &key(&args[2])?, Condition::IfAbsent)?.into());
        }
        Computed::Setrange => {
            let offset = usize::try_from(integer(&args[2])?)
                .map_err(|_| Failure::new("ERR offset is out of range"))?;
            reply.integer(keys.overwrite(first, offset, &args[3])? as i64);
        }
    }
    Ok(())
}

/// Parses `[DB 0] [REPLACE]`.
fn copy_options(options: &[Bytes]) -> Result<Condition, Failure> {
    let mut condition = Condition::IfAbsent;
    let mut options = options.iter();
    while let Some(option) = options.next() {
        match option {
            o if is(o, "REPLACE") => condition = Condition::None,
            o if is(o, "DB") => database(options.next().ok_or(Failure::SYNTAX)?)?,
            _ => return Err(Failure::SYNTAX),
        }
    }
    Ok(condition)
}

struct Keys<'w, 'a, 'b>(&'w mut Workspace<'a, 'b>);

impl Keys<'_, '_, '_> {
    fn copy(&mut self, from: &Bytes, to: &Bytes, condition: Condition) -> Result<bool, Failure> {
        if from == to {
            return Err(Failure::new("ERR source and destination objects are the same"));
        }
        Ok(self
            .get(from)
            .is_some_and(|value| self.put(to, value, condition, self.0.lifetime(from))))
    }

    fn rename(&mut self, from: &Bytes, to: &Bytes, condition: Condition) -> Result<bool, Failure> {
        let value = self.get(from).ok_or_else(|| Failure::new("ERR no such key"))?;
        let is_moved = from != to && self.put(to, value, condition, self.0.lifetime(from));
        if is_moved {
            self.execute(&Op::delete(from.clone()));
        }
        Ok(is_moved)
    }

    fn add(&mut self, key: &Bytes, increment: &[u8]) -> Result<Bytes, Failure> {
        let sum = Bytes::from(float::add(self.get(key).as_deref().unwrap_or(b"0"), increment)?);
        self.put(key, sum.clone(), Condition::None, Expiry::Keep);
        Ok(sum)
    }

    /// Replaces part of a value, which is padded with zeros as needed, and returns its length.
    fn overwrite(&mut self, key: &Bytes, offset: usize, part: &[u8]) -> Result<usize, Failure> {
        let old = self.get(key).unwrap_or_default();
        if part.is_empty() {
            return Ok(old.len());
        }
        let end = offset.saturating_add(part.len());
        if end > VALUE_BYTES_MAX {
            return Err(Failure::new(format!("ERR {}", OpError::ValueTooLarge)));
        }

        let len = old.len().max(end);
        let mut value = vec![0; len];
        value[..old.len()].copy_from_slice(&old);
        value[offset..end].copy_from_slice(part);
        self.put(key, value.into(), Condition::None, Expiry::Keep);
        Ok(len)
    }

    fn get(&mut self, key: &Bytes) -> Option<Bytes> {
        match self.execute(&Op::get(key.clone())) {
            OpResult::Value(value) => value,
            _ => unreachable!("one value fits into a response"),
        }
    }

    /// Returns whether the condition was met.
    fn put(&mut self, key: &Bytes, value: Bytes, condition: Condition, expiry: Expiry) -> bool {
        let key = key.clone();
        let op =
            Op::PutExpiring { key, value, condition, expected: None, expiry, return_old: false };
        matches!(self.execute(&op), OpResult::Put { written: true, .. })
    }

    fn execute(&mut self, op: &Op) -> OpResult {
        self.0.execute(op, &mut self.0.budget(), &mut Cancelled::default())
    }
}
