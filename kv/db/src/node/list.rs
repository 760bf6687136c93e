//! The reply to `CTL STORES`.

use std::fmt::Write as _;

use raftstore::identity::Contact;
use raftstore::node::{NodeHandle, Silence};
use raftstore::{RegionId, StoreStatus};

use crate::machine::KvMachine;
use crate::machine::shared::Shared;
use crate::service::context::life::Doubt;
use crate::service::{StoreHealth, Trouble};

/// Returns a line for each store. The leader of the region knows the most.
pub(super) fn list_stores(
    node: &NodeHandle<KvMachine>,
    shared: &Shared,
    region: RegionId,
    health: &[StoreHealth],
) -> String {
    let awaited = node.awaited_stores(region);
    let founders = node.awaited_founders();
    // Until then, there are no links and no majority. Saying so would point to the wrong cause.
    let is_founded = founders.is_empty();
    // The role only describes the first region, whose learners may vote in all others.
    let votes = |store| {
        let directory = shared.directory.read();
        let others = directory.live().filter(|row| row.region.id != RegionId::FIRST);
        (directory.region_count() > 1).then(|| others.filter(|row| row.has_vote(store)).count())
    };

    let contacts = node.contacts();
    let peers = node.status(region).map(|it| it.region.peers.clone()).unwrap_or_default();
    let line = |mut store: StoreStatus| {
        if contacts.get(&store.id) == Some(&Contact::Partial) {
            store.silence = if is_founded { Silence::Unlinked } else { Silence::Unfounded };
        }
        let health = health.iter().find(|health| health.id == store.id);
        let wait = match store.seen {
            _ if store.is_leaving && health.is_some_and(|it| it.regions > 0) => {
                " change_waits_for=regions"
            }
            _ if !awaited.contains(&store.id) => "",
            Some((_, false)) => " change_waits_for=response",
            _ => " change_waits_for=catch-up",
        };
        let text = health.map_or_else(
            || store.to_string(),
            |it| describe(store.clone(), it, votes(store.id), is_founded),
        );
        let founder = if founders.contains_key(&store.id) { " founder=awaited" } else { "" };
        let is_new = peers.iter().any(|it| it.store == store.id && !node.has_run(it));
        let started = if is_new { " started=no" } else { "" };
        format!("{text}{founder}{started}{wait}\n")
    };
    node.stores(region).into_iter().map(line).collect()
}

/// `votes` is `None` until the cluster has split.
fn describe(
    mut store: StoreStatus,
    health: &StoreHealth,
    votes: Option<usize>,
    is_founded: bool,
) -> String {
    if let Some((behind, _)) = &mut store.seen {
        *behind = behind.saturating_add(health.behind);
    }
    store.is_full |= health.trouble == Some(Trouble::DiskFull);
    if store.seen.is_none() && health.trouble == Some(Trouble::Silent) {
        store.is_connected = Some(false);
    }

    let mut line = store.to_string();
    let mut add = |field: std::fmt::Arguments<'_>| _ = write!(line, " {field}");
    if let Some(zone) = &health.zone {
        add(format_args!("zone={zone}"));
    } else if health.lacks_zone {
        add(format_args!("missing=zone"));
    }
    if votes.is_some() {
        add(format_args!("regions={}", health.regions));
    }
    match health.memory.filter(|_| votes.is_some()) {
        Some((used, u64::MAX)) => add(format_args!("memory={used}")),
        Some((used, max)) => add(format_args!("memory={used}/{max}")),
        None => {}
    }
    if let Some(votes) = votes {
        add(format_args!("votes={votes}"));
    }
    if let Some(trouble) = health.trouble.filter(|it| *it != Trouble::Silent) {
        add(format_args!("trouble={}", trouble.name()));
    }
    if !is_founded {
        return line;
    }
    if let Some(shortage) = &health.shortage {
        add(format_args!("{shortage}"));
    }
    match health.doubt {
        Some(Doubt::Newer(store)) => add(format_args!("ask={store}")),
        Some(Doubt::Foreign(store)) => add(format_args!("foreign={store}")),
        Some(Doubt::Answering) => add(format_args!("majority=answers")),
        None => {}
    }
    line
}
