//! Transactions and sessions.

use std::collections::BTreeSet;

use bytes::Bytes;
use kv_db::redis::table::{Handler, find};

use crate::command::{Op, Request, Session};
use crate::limits;
use crate::server::commands::{Context, Failure, integer, key};
use crate::server::pipeline::REPLIES_TOO_LARGE;
use crate::server::replies::{Reply, Watches};
use crate::server::state::Transaction;

pub(super) fn multi(ctx: &mut Context<'_>, _: &[Bytes]) -> Result<(), Failure> {
    if ctx.session.transaction.is_some() {
        return Err(Failure::new("ERR MULTI calls can not be nested"));
    }
    ctx.session.transaction = Some(Transaction::default());
    ctx.ok();
    Ok(())
}

pub(super) fn discard(ctx: &mut Context<'_>, _: &[Bytes]) -> Result<(), Failure> {
    let none = || Failure::new("ERR DISCARD without MULTI");
    ctx.session.transaction.take().ok_or_else(none)?;
    ctx.session.watches = Watches::default();
    ctx.ok();
    Ok(())
}

pub(super) fn exec(ctx: &mut Context<'_>, _: &[Bytes]) -> Result<(), Failure> {
    let none = || Failure::new("ERR EXEC without MULTI");
    let transaction = ctx.session.transaction.take().ok_or_else(none)?;
    let watches = std::mem::take(&mut ctx.session.watches);
    if transaction.is_broken {
        return Err(Failure::new("EXECABORT Transaction discarded because of previous errors."));
    }
    if watches.unconfirmed > 0 {
        return Err(Failure::new(
            "EXECABORT Transaction discarded because an earlier WATCH on this connection has failed.",
        ));
    }
    if watches.has_missed_keys {
        #[allow(
            clippy::redundant_closure_for_method_calls,
            reason = "the method fits one lifetime only"
        )]
        ctx.answer(|w| w.no_list());
        return Ok(());
    }
    let begin = ctx.batch.begin_transaction(watches.keys);
    let names = (!transaction.is_plain()).then(|| ctx.session.names.clone());
    let fits = transaction.queued.iter().all(|(spec, args)| {
        ctx.carry_out(spec, args);
        ctx.batch.ready_bytes_since(begin) <= limits::TRANSACTION_ANSWER_BYTES_MAX
    });
    // The new names have to wait until the store has executed the transaction.
    let new_names = names.map(|names| std::mem::replace(&mut ctx.session.names, names));
    ctx.batch.end_transaction(begin, new_names);

    if !fits {
        return Err(Failure::new(REPLIES_TOO_LARGE));
    }
    if ctx.batch.has_scripts_and_ranges() {
        return Err(Failure::new(
            "ERR a transaction with a script can't have KEYS, SCAN, DBSIZE, FLUSHDB or FLUSHALL; \
             nor can one with COPY, INCRBYFLOAT, RENAME, RENAMENX or SETRANGE",
        ));
    }
    let ops = ctx.batch.ops_to_log();
    if ops > limits::OPS_MAX {
        let max = limits::OPS_MAX;
        return Err(Failure::new(format!(
            "ERR transaction has {ops} operations, the limit is {max}"
        )));
    }
    Ok(())
}

/// `WATCH key ...` remembers which keys exist and their tokens, and `EXEC` compares
/// that. A key that is already watched keeps what was remembered first.
pub(super) fn watch(ctx: &mut Context<'_>, args: &[Bytes]) -> Result<(), Failure> {
    if ctx.session.transaction.is_some() {
        return Err(Failure::new("ERR WATCH inside MULTI is not allowed"));
    }
    let mut keys = args[1..].iter().map(key).collect::<Result<BTreeSet<_>, _>>()?;
    ctx.session.watches.keys.iter().for_each(|watched| _ = keys.remove(&watched.key));
    if keys.is_empty() {
        ctx.session.watches.unconfirmed -= 1;
        ctx.ok();
        return Ok(());
    }

    if ctx.session.watches.keys.len() + keys.len() > limits::WATCHED_MAX {
        return Err(Failure::new(format!(
            "ERR more than {} keys are watched",
            limits::WATCHED_MAX
        )));
    }
    // Copy the keys, or they would keep the entire input buffer in memory.
    let keys: Vec<Bytes> = keys.iter().map(|key| Bytes::copy_from_slice(key)).collect();
    let watch = |key: &Bytes| {
        [Op::exists(key.clone()), Op::Watch { key: key.clone(), token: fastrand::i64(..) }]
    };
    let ops: Vec<Op> = keys.iter().flat_map(watch).collect();
    ctx.batch.answer(Reply::Watch { keys }, ops);
    Ok(())
}

pub(super) fn unwatch(ctx: &mut Context<'_>, _: &[Bytes]) -> Result<(), Failure> {
    ctx.session.watches = Watches::default();
    ctx.ok();
    Ok(())
}

/// `SESSION` opens a session and returns its id.
pub(super) fn session(context: &mut Context<'_>, _: &[Bytes]) -> Result<(), Failure> {
    context.batch.within(Session::Open);
    Ok(())
}

/// `ONCE id sequence command…` executes a command if the session hasn't already done so.
pub(super) fn once(context: &mut Context<'_>, args: &[Bytes]) -> Result<(), Failure> {
    let number = |arg: &Bytes| match u64::try_from(integer(arg)?) {
        Ok(number) if number > 0 => Ok(number),
        _ => Err(Failure::new("ERR session and sequence must be numbers from 1")),
    };
    let (id, sequence) = (number(&args[1])?, number(&args[2])?);
    let spec = find(&args[3]).ok_or_else(|| Failure::unknown_command(&args[3..]))?;
    // Scripts and computed commands may need several commits, and the first would use up the number.
    if !matches!(spec.run, Handler::Keys(_)) {
        return Err(Failure::new(format!("ERR '{}' cannot be a session's command", spec.name)));
    }
    spec.check(&args[3..])?;
    context.handle(spec, &args[3..])?;
    if context.batch.has_ops() {
        context.batch.within(Session::Command { id, sequence });
    }
    Ok(())
}

/// `CALL request` is what the Rust client uses ([`crate::client`]). Both the request and the
/// response are encoded.
pub(super) fn call(context: &mut Context<'_>, args: &[Bytes]) -> Result<(), Failure> {
    let request = Request::decode(&args[1]);
    let request = request.map_err(|e| Failure::new(format!("ERR invalid request: {e}")))?;
    if request.ops.iter().any(|op| matches!(op, Op::ChangeStores { .. })) {
        return Err(Failure::new("ERR use CTL to change the stores"));
    }
    context.batch.call(request);
    Ok(())
}
