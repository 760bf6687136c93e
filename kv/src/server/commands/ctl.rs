//! `CTL` manages the stores of a cluster, and is also what `raftkv ctl` uses.

use bytes::Bytes;
use raftstore::{RegionId, StoreChange, StoreId};

use crate::command::Op;
use crate::options;
use crate::server::batch::Shape;
use crate::server::commands::admin::help;
use crate::server::commands::{Context, Failure, integer, is};
use crate::text::excerpt;

/// Printed by `CTL HELP` and `raftkv ctl --help`.
pub(crate) const HELP: &[&str] = &[
    "stores                     list all stores with their role, state, number of missing entries, and address",
    "remove <store>             remove a store, even if it isn't running. If it's a voter, another store replaces it",
    "keep <store>               cancel `remove`",
    "transfer <region> <store>  make a store the leader. The only region is 1",
    "get replicas               show how many stores can vote",
    "set replicas <number>      change how many stores can vote. The others are learners, which also have all data.",
    "                           They replace a voter that was removed or hasn't responded for ten minutes",
];

pub(super) fn ctl(ctx: &mut Context<'_>, args: &[Bytes]) -> Result<(), Failure> {
    match &args[1..] {
        // The leader knows more than the others.
        [sub] if is(sub, "STORES") && ctx.world.backend.status().leader.is_some() => {
            ctx.ask(Shape::Value, Op::ChangeStores { change: StoreChange::List.encode().into() });
        }
        [sub] if is(sub, "STORES") => {
            let lines: String =
                ctx.world.backend.stores().iter().map(|store| format!("{store}\n")).collect();
            ctx.answer(|w| w.text(&lines));
        }
        [sub] if is(sub, "HELP") => ctx.answer(|w| help(w, HELP)),
        [sub, store] if is(sub, "REMOVE") => change(ctx, &StoreChange::Leave(id(store)?)),
        [sub, store] if is(sub, "KEEP") => change(ctx, &StoreChange::Keep(id(store)?)),
        [sub, region, store] if is(sub, "TRANSFER") => {
            if integer(region)? != RegionId::FIRST.0.cast_signed() {
                let region = excerpt(region);
                return Err(Failure::new(format!("ERR no region {region}")));
            }
            let store = id(store)?;
            let stores = ctx.world.backend.stores();
            if stores.iter().any(|other| other.id == store && other.is_connected == Some(false)) {
                return Err(Failure::new(format!(
                    "TRYAGAIN store {store} does not answer; nothing was done"
                )));
            }
            change(ctx, &StoreChange::Lead(store));
        }
        [sub, name] if is(sub, "GET") && is(name, "REPLICAS") => {
            let status = ctx.world.backend.status();
            let replicas = status.counters.iter().find(|(name, _)| *name == "replicas");
            let replicas = replicas.map_or(0, |(_, replicas)| replicas.cast_signed());
            ctx.answer(|w| w.integer(replicas));
        }
        [sub, _] if is(sub, "GET") => {
            return Err(Failure::new("ERR unknown setting; the only one is replicas"));
        }
        [sub, name, value] if is(sub, "SET") => {
            if !is(name, "REPLICAS") {
                return Err(Failure::new("ERR unknown setting; the only one is replicas"));
            }
            match integer(value)? {
                value @ 1.. => change(ctx, &StoreChange::Replicas(value.cast_unsigned())),
                _ => return Err(Failure::new("ERR replicas must be at least 1")),
            }
        }
        // The next two are for `raftkv server --join`.
        [sub, start, address] if is(sub, "JOIN") => return join(ctx, start, address),
        [sub, store, start] if is(sub, "INVITE") => {
            let record = ctx.world.backend.invite(id(store)?, number(start)?);
            let record = record.ok_or(Failure::new(
                "TRYAGAIN this store has not heard of the new one yet; nothing was done",
            ))?;
            ctx.answer(|w| w.string(&record));
        }
        _ => return Err(Failure::SYNTAX),
    }
    Ok(())
}

fn join(ctx: &mut Context<'_>, start: &Bytes, address: &Bytes) -> Result<(), Failure> {
    let address = options::reachable(&String::from_utf8_lossy(address)).map_err(|why| {
        Failure::new(format!("ERR invalid address '{}': {why}", excerpt(address)))
    })?;
    let stores = ctx.world.backend.stores();
    let old = stores.iter().find(|store| store.address == address && !store.is_leaving);
    // Two stores can't have the same address. If the old one is still connected, the new address
    // must be wrong.
    if let Some(old) = old.filter(|old| old.is_connected == Some(true)) {
        let id = old.id;
        return Err(Failure::new(format!(
            "TRYAGAIN store {id} is still running at {address}; use another address for the new store, or stop store {id}"
        )));
    }
    let (start, replaces) = (number(start)?, old.map(|store| store.id));
    let change = StoreChange::Join { start, address, replaces };
    ctx.ask(Shape::Integer, Op::ChangeStores { change: change.encode().into() });
    Ok(())
}

fn change(ctx: &mut Context<'_>, change: &StoreChange) {
    ctx.ask(Shape::Done, Op::ChangeStores { change: change.encode().into() });
}

fn id(arg: &Bytes) -> Result<StoreId, Failure> {
    let id = integer(arg).ok().filter(|id| *id > 0).map(|id| StoreId(id.cast_unsigned()));
    id.ok_or_else(|| {
        let arg = excerpt(arg);
        Failure::new(format!("ERR no store {arg}"))
    })
}

fn number(arg: &Bytes) -> Result<u64, Failure> {
    let number = std::str::from_utf8(arg).ok().and_then(|text| text.parse().ok());
    number.filter(|number| *number != 0).ok_or(Failure::NOT_AN_INTEGER)
}
