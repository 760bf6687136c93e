//! The commands of a script that split, move and list regions.

use std::sync::Arc;

use bytes::Bytes;
use kv_db::service::KvService;
use kv_db::{Answer, KvCallback};
use raftstore::{Region, RegionId, StoreId};

use super::{Asker, StoreScript, known, store};
use crate::cluster::{ClusterBackend, SimCluster};
use crate::record::words::list;
use crate::script::args::number;
use crate::script::grammar::Directive;
use crate::script::limits;
use crate::script::suite::Fatal;

pub(super) fn split(
    stores: &mut StoreScript,
    cluster: &mut SimCluster,
    directive: &Directive,
) -> Result<(), Fatal> {
    let (key, wish) = match directive.value("at") {
        Ok(key) => {
            stores.splits += 1;
            limits::SPLITS.check(stores.splits)?;
            (key, format!("begin a new region at {key}"))
        }
        Err(_) => ("\0", "split region 1".to_owned()),
    };

    operate(stores, cluster, directive, (&wish, "done"), |service, callback| {
        service.split(Bytes::copy_from_slice(key.as_bytes()), callback);
    })
}

pub(super) fn place(
    stores: &mut StoreScript,
    cluster: &mut SimCluster,
    directive: &Directive,
) -> Result<(), Fatal> {
    let to = Vec::from_iter(directive.values("to"));
    if to.is_empty() || directive.value("region").is_err() {
        return Err(Fatal::new(
            "name a region and all its stores, as in `move 1 region=2 to=(1,2,4)`",
        ));
    }
    let region = named(cluster, directive)?;
    if region == RegionId::FIRST {
        return Err(Fatal::new("region 1 stays on every store. Split it, and move region 2"));
    }

    let to = to.iter().map(|name| known(cluster, directive, name));
    let mut to = to.collect::<Result<Vec<_>, _>>()?;
    to.sort_unstable();
    to.dedup();

    let names: Vec<String> = to.iter().map(|store| format!("n{}", store.0)).collect();
    let wish = format!("move region {region} to {}", list(&names));
    operate(stores, cluster, directive, (&wish, "planned"), |service, callback| {
        service.place(region, to.clone(), callback);
    })
}

pub(super) fn transfer(
    stores: &mut StoreScript,
    cluster: &mut SimCluster,
    directive: &Directive,
) -> Result<(), Fatal> {
    let (store, region) = replica(cluster, directive)?;
    if region == RegionId::FIRST {
        cluster.transfer(region, store);
        return Ok(());
    }

    // The planner would undo a transfer that the services don't know of.
    let wish = format!("lead region {region}");
    operate(stores, cluster, directive, (&wish, "begun"), |service, callback| {
        service.transfer(region, store, callback);
    })
}

pub(super) fn print(
    stores: &mut StoreScript,
    cluster: &mut SimCluster,
    directive: &Directive,
) -> Result<(), Fatal> {
    let store = store(cluster, directive)?;
    for region in on(cluster, store) {
        let line = format!("n{} has {}", store.0, describe(&region));
        stores.note(&line);
        stores.out += &line;
        stores.out.push('\n');
    }
    Ok(())
}

/// Gives an operator's command to the service of a store. The answer is `success` or an error.
fn operate(
    stores: &mut StoreScript,
    cluster: &mut SimCluster,
    directive: &Directive,
    (wish, success): (&str, &'static str),
    call: impl Fn(&KvService, KvCallback),
) -> Result<(), Fatal> {
    let (store, command) = (store(cluster, directive)?, &directive.command);
    stores.note(&format!("An operator asks n{} to {wish}", store.0));
    stores.work.add(stores.waiting)?;
    stores.waiting += 1;

    let is_asked = cluster.with_service(store, &mut |service| {
        let (told, command) = (Arc::clone(&stores.told), command.clone());
        let tell = move |answer: Answer| {
            let answer = if answer.is_ok() { success.to_owned() } else { super::describe(answer) };
            told.lock().push((store, format!("{command}: {answer}"), Asker::Operator));
        };
        call(service, KvCallback::new(tell));
    });
    let missing =
        || Fatal::new(format!("{command} needs a running store, and `stores 3 services=on`"));
    is_asked.then_some(()).ok_or_else(missing)
}

/// Returns the `region=` of a command, or else the first region.
pub(super) fn named(cluster: &SimCluster, directive: &Directive) -> Result<RegionId, Fatal> {
    let region = RegionId(directive.value("region").map_or(Ok(1), number)?);
    let has_it = |store| cluster.status(store, region).is_some();
    if region != RegionId::FIRST && !cluster.stores().into_iter().any(has_it) {
        return Err(Fatal::new(format!(
            "no running store has region {region}. `regions 1` lists those of store 1"
        )));
    }
    Ok(region)
}

/// Returns the store and the region of a command that needs a replica.
pub(super) fn replica(
    cluster: &SimCluster,
    directive: &Directive,
) -> Result<(StoreId, RegionId), Fatal> {
    let (store, region) = (store(cluster, directive)?, named(cluster, directive)?);
    if cluster.is_running(store) && cluster.status(store, region).is_none() {
        return Err(Fatal::new(format!("store {store} has no replica of region {region}")));
    }
    Ok((store, region))
}

/// Returns the regions for which a store has data, or none if it is stopped.
fn on(cluster: &SimCluster, store: StoreId) -> Vec<Arc<Region>> {
    let process = cluster.world().host(store).process.iter();
    let regions = process.flat_map(|it| it.store.statuses()).map(|status| status.region);
    regions.filter(|region| region.epoch.version > 0).collect()
}

/// Returns the region of a key as far as a store knows, or one that is only on other stores, or
/// else the first one.
pub(super) fn containing(cluster: &SimCluster, store: StoreId, key: &[u8]) -> RegionId {
    let found = on(cluster, store).into_iter().rfind(|region| region.contains(key));
    let elsewhere = || cluster.region_of(key).filter(|it| it.voters().all(|voter| voter != store));
    found.or_else(elsewhere).map_or(RegionId::FIRST, |region| region.id)
}

fn describe(region: &Region) -> String {
    let (start, end) = (region.start_key.escape_ascii(), region.end_key.escape_ascii());
    let keys = match (region.start_key.is_empty(), region.end_key.is_empty()) {
        (true, true) => "all keys".to_owned(),
        (true, false) => format!("the keys before {end}"),
        (false, true) => format!("the keys from {start} on"),
        (false, false) => format!("the keys from {start} and before {end}"),
    };
    format!("region {}, version {}: {keys}", region.id, region.epoch.version)
}
