//! `CTL` manages the stores and regions of a cluster, and is also what `raftkv ctl` uses.
//!
//! The list of stores comes from the leader of region 1. A store that knows no leader answers at
//! once from its own view, and one that is cut off takes up to two election timeouts to notice
//! that. A silent store has neither `memory` nor `trouble`. The list of regions is always the local
//! view, which is usually less than a second old. Empty and unknown fields are left out.
//!
//! A region's `bytes` include 64 for each key, and a space in its bounds is written as `\x20`. A
//! zone is `crowded` if the region would lose its majority with it, or if it has several voters
//! while another zone has none.
//!
//! A repair's `state` is `planned` in a preview, and `working` between steps. `writes=kept` means
//! that every majority of the voters includes a survivor. `behind` and `age` are `unknown` if this
//! store has heard no leader of the region since its start.

use bytes::Bytes;
use kv_db::redis::reply::Shape;
use raftstore::cluster::STORES_MAX;
use raftstore::{RegionId, StoreChange, StoreId};

use crate::command::Op;
use crate::options;
use crate::server::commands::admin::help;
use crate::server::commands::{Context, Failure, integer, is};
use crate::server::regions::{describe, zone_name};
use crate::server::replies::Reply;
use crate::server::{RegionCommand, unfounded_cause};
use crate::service::Zone;
use crate::text::{self, excerpt};

/// Printed by `CTL HELP` and `raftkv ctl --help`.
pub(crate) const HELP: &[&str] = &[
    "stores                     list all stores with their role, state, number of missing entries, address, zone and trouble.",
    "                           The role is that in region 1. The address is for other stores, not for --join or --address",
    "remove <store>             remove a store, even if it isn't running. If it's a voter, another store replaces it",
    "keep <store>               cancel `remove`",
    "repair <store>...          list the regions that have no majority without these lost stores. With --accept-loss,",
    "                           continue them with the data that is left, and refuse those stores for good",
    "regions [<key>]            list all regions, or the one with this key: range, leader, members, size and zones",
    "split <key>                make this key the first one of a new region",
    "merge <region>             merge a region of at most 4 MiB into the one before it",
    "transfer <region> <store>  make a store the leader of a region",
    "get replicas               show how many stores can vote in each region",
    "set replicas <number>      change that. Until the first split, the other stores are learners, which also have all",
    "                           data. They replace a voter that was removed or hasn't responded for 1,200 election timeouts",
    "get region-bytes           show the size above which a region splits by itself",
    "set region-bytes <size>    change that to auto (recommended), to at least 1KiB, or to 0 for never, the default",
    "get leader-zone            show the zone in which the leaders are kept",
    "set leader-zone <zone>     keep them in this zone while it is healthy, e.g. near the clients. The default is none",
];

/// A smaller size is probably a number without its unit, and would make a region of every key.
const REGION_BYTES_MIN: u64 = 1 << 10;

const UNKNOWN_SETTING: &str = "ERR unknown setting; use replicas, region-bytes or leader-zone";

pub(super) fn ctl(ctx: &mut Context<'_>, args: &[Bytes]) -> Result<(), Failure> {
    match &args[1..] {
        // The leader knows more than the others.
        [sub] if is(sub, "STORES") && ctx.world.backend.status().leader.is_some() => {
            ctx.batch
                .ask(Shape::Value, Op::ChangeStores { change: StoreChange::List.encode().into() });
        }
        [sub] if is(sub, "STORES") => {
            let lines = ctx.world.backend.list_stores();
            ctx.answer(|w| w.text(&lines));
        }
        [sub] if is(sub, "HELP") => ctx.answer(|w| help(w, HELP)),
        [sub, store] if is(sub, "REMOVE") => {
            change(ctx, Reply::Accepted, &StoreChange::Leave(id(store)?));
        }
        [sub, store] if is(sub, "KEEP") => {
            change(ctx, Shape::Done.into(), &StoreChange::Keep(id(store)?));
        }
        [sub] if is(sub, "REGIONS") => {
            let lines: String = ctx.world.backend.regions().iter().map(describe).collect();
            ctx.answer(|w| w.text(&lines));
        }
        [sub, key] if is(sub, "REGIONS") => {
            let regions = ctx.world.backend.regions();
            let line = regions.iter().find(|info| info.region.contains(key)).map(describe);
            ctx.answer(|w| w.text(&line.unwrap_or_default()));
        }
        [sub, ..] if is(sub, "REGIONS") => return Err(Failure::arity("ctl|regions")),
        // A copy, or it would keep the entire input buffer in memory.
        [sub, key] if is(sub, "SPLIT") => {
            ctx.batch.change_regions(RegionCommand::Split(Bytes::copy_from_slice(key)));
        }
        [sub, region] if is(sub, "MERGE") => {
            ctx.batch.change_regions(RegionCommand::Merge(region_id(region)?));
        }
        [sub, region, store] if is(sub, "TRANSFER") => return transfer(ctx, region, store),
        [sub, rest @ ..] if is(sub, "REPAIR") => return repair(ctx, rest),
        [sub, name] if is(sub, "GET") => return get(ctx, name),
        [sub, name, value] if is(sub, "SET") => return set(ctx, name, value),
        // The next two are for `raftkv server --join`.
        [sub, start, address] if is(sub, "JOIN") => return join(ctx, start, address),
        [sub, store, start] if is(sub, "INVITE") => {
            match ctx.world.backend.invite(id(store)?, number(start)?) {
                Some(record) => ctx.answer(|w| w.string(&record)),
                None => ctx.batch.refuse(
                    "TRYAGAIN this store has not heard of the new one yet; nothing was done",
                ),
            }
        }
        _ => return Err(Failure::SYNTAX),
    }
    Ok(())
}

fn transfer(ctx: &mut Context<'_>, region: &Bytes, store: &Bytes) -> Result<(), Failure> {
    let (region, store) = (region_id(region)?, id(store)?);
    if let Some(cause) = unfounded_cause(&*ctx.world.backend) {
        ctx.batch.refuse(&format!("TRYAGAIN there is no leader yet; nothing was done. {cause}"));
        return Ok(());
    }

    let stores = ctx.world.backend.stores();
    if stores.iter().any(|other| other.id == store && other.is_connected == Some(false)) {
        ctx.batch.refuse(&format!("TRYAGAIN store {store} does not answer; nothing was done"));
        return Ok(());
    }

    // The region itself would say that there is no such store.
    let info = ctx.world.backend.regions().into_iter().find(|info| info.region.id == region);
    let is_elsewhere = info.is_some_and(|info| !info.region.has_member_on(store));
    if region != RegionId::FIRST && is_elsewhere && stores.iter().any(|other| other.id == store) {
        return Err(Failure::new(format!("ERR store {store} has no replica of region {region}")));
    }
    ctx.batch.change_regions(RegionCommand::Transfer(region, store));
    Ok(())
}

fn repair(ctx: &mut Context<'_>, args: &[Bytes]) -> Result<(), Failure> {
    let (flags, lists): (Vec<_>, Vec<_>) = args.iter().partition(|arg| is(arg, "--ACCEPT-LOSS"));
    // As `ctl regions` and errors list them.
    let words = lists
        .into_iter()
        .flat_map(|list| list.split(|byte| *byte == b',').map(|it| list.slice_ref(it)));
    let words: Vec<Bytes> = words.filter(|word| !word.is_empty()).take(STORES_MAX).collect();
    if !(1..STORES_MAX).contains(&words.len()) {
        return Err(Failure::new("ERR name the lost stores, as in `ctl repair 4 5`"));
    }

    let lost = words.iter().map(id).collect::<Result<_, _>>()?;
    ctx.batch.change_regions(RegionCommand::Repair { lost, accepts_loss: !flags.is_empty() });
    Ok(())
}

fn get(ctx: &mut Context<'_>, name: &Bytes) -> Result<(), Failure> {
    let status = ctx.world.backend.status();
    if is(name, "LEADER-ZONE") {
        ctx.answer(|w| w.string(zone_name(status.leader_zone.as_ref()).as_bytes()));
        return Ok(());
    }
    if is(name, "REGION-BYTES") && status.has_auto_region_bytes {
        ctx.answer(|w| w.string(b"auto"));
        return Ok(());
    }

    let value = if is(name, "REPLICAS") {
        let replicas = status.counters.iter().find(|(name, _)| *name == "replicas");
        replicas.map_or(0, |(_, replicas)| *replicas)
    } else if is(name, "REGION-BYTES") {
        status.region_bytes
    } else {
        return Err(Failure::new(UNKNOWN_SETTING));
    };
    ctx.answer(|w| w.integer(i64::try_from(value).unwrap_or(i64::MAX)));
    Ok(())
}

fn set(ctx: &mut Context<'_>, name: &Bytes, value: &Bytes) -> Result<(), Failure> {
    if is(name, "REPLICAS") {
        match integer(value)? {
            value @ 1.. => {
                change(ctx, Reply::Accepted, &StoreChange::Replicas(value.cast_unsigned()));
            }
            _ => return Err(Failure::new("ERR replicas must be at least 1")),
        }
    } else if is(name, "REGION-BYTES") && is(value, "AUTO") {
        ctx.batch.change_regions(RegionCommand::SetAutoRegionBytes);
    } else if is(name, "REGION-BYTES") {
        ctx.batch.change_regions(RegionCommand::SetRegionBytes(region_bytes(value)?));
    } else if is(name, "LEADER-ZONE") {
        ctx.batch.change_regions(RegionCommand::SetLeaderZone(leader_zone(value)?));
    } else {
        return Err(Failure::new(UNKNOWN_SETTING));
    }
    Ok(())
}

fn region_bytes(arg: &Bytes) -> Result<u64, Failure> {
    // No size is this long, and parsing takes time.
    let size = if arg.len() > 64 { "".into() } else { String::from_utf8_lossy(arg) };
    match text::size(&size) {
        Ok(1..REGION_BYTES_MIN) => Err(Failure::new(
            "ERR region-bytes must be at least 1KiB, or 0 for never; add a unit such as MiB",
        )),
        Ok(bytes) => Ok(bytes),
        Err(why) => Err(Failure::new(format!("ERR region-bytes is {why}; or use auto"))),
    }
}

fn leader_zone(arg: &Bytes) -> Result<Option<Zone>, Failure> {
    if arg.is_empty() || is(arg, "NONE") {
        return Ok(None);
    }
    let zone = String::from_utf8_lossy(arg).parse().map(Some);
    zone.map_err(|why| Failure::new(format!("ERR invalid zone '{}': {why}", excerpt(arg))))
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
        ctx.batch.refuse(&format!(
            "TRYAGAIN store {id} is still running at {address}; use another address for the new store, or stop store {id}"
        ));
        return Ok(());
    }
    let (start, replaces) = (number(start)?, old.map(|store| store.id));
    let change = StoreChange::Join { start, address, replaces };
    ctx.batch.ask(Shape::Integer, Op::ChangeStores { change: change.encode().into() });
    Ok(())
}

fn change(ctx: &mut Context<'_>, reply: Reply, change: &StoreChange) {
    ctx.batch.ask(reply, Op::ChangeStores { change: change.encode().into() });
}

fn id(arg: &Bytes) -> Result<StoreId, Failure> {
    let id = integer(arg).ok().filter(|id| *id > 0).map(|id| StoreId(id.cast_unsigned()));
    id.ok_or_else(|| {
        let arg = excerpt(arg);
        Failure::new(format!("ERR no store {arg}"))
    })
}

fn region_id(arg: &Bytes) -> Result<RegionId, Failure> {
    match integer(arg)? {
        id @ 1.. => Ok(RegionId(id.cast_unsigned())),
        region => Err(Failure::new(format!("ERR no region {region}"))),
    }
}

fn number(arg: &Bytes) -> Result<u64, Failure> {
    let number = std::str::from_utf8(arg).ok().and_then(|text| text.parse().ok());
    number.filter(|number| *number != 0).ok_or(Failure::NOT_AN_INTEGER)
}
