//! Random runs with partitions, lost and reordered messages, compaction and crashes.

use fastrand::Rng;
use raft::{NodeId, RawNode};

use super::cluster::Cluster;
use super::example::Command;
use crate::scene::say;

const ROUNDS: usize = 40;

/// Enough ticks for a stale leader to learn that it was deposed.
const HEARTBEAT_TICKS: usize = 2;

pub(super) fn run(cluster: &mut Cluster, seed: u64) -> Result<(), String> {
    let mut rng = Rng::with_seed(seed);
    cluster.elect(cluster.ids[0])?;

    say("Clients read and write, while messages are lost, leaders change and peers crash.");
    for _ in 0..ROUNDS {
        act(cluster, &mut rng)?;
        exchange(cluster, &mut rng)?;
    }

    say("The faults end. Every client of a peer that has kept running must get its answer.");
    let leader = recover(cluster)?;
    cluster.finish(leader)
}

/// Gives commands to a peer, or causes or ends a fault.
fn act(cluster: &mut Cluster, rng: &mut Rng) -> Result<(), String> {
    let any = cluster.ids[rng.usize(..cluster.ids.len())];
    let leaders: Vec<NodeId> =
        cluster.ids.iter().copied().filter(|id| cluster.leads(*id)).collect();
    let Some(leader) = rng.choice(leaders) else {
        cluster.restart(any)?;
        return cluster.campaign(any);
    };

    match rng.u32(..100) {
        0..35 => ask(cluster, leader, rng)?,
        35..40 => ask(cluster, any, rng)?,
        40..46 => cluster.isolate(&[leader]),
        46..50 => cluster.deafen(leader),
        50..58 => cluster.heal(),
        58..74 => cluster.campaign(any)?,
        74..82 => heartbeat(cluster, leader)?,
        82..90 => compact(cluster, cluster.leader().unwrap_or(leader), rng)?,
        90..92 => cluster.crash(any, "it crashes"),
        92..94 => cluster.crash_at_next_sync(any),
        _ => cluster.ids.clone().into_iter().try_for_each(|id| cluster.restart(id))?,
    }
    Ok(())
}

fn ask(cluster: &mut Cluster, id: NodeId, rng: &mut Rng) -> Result<(), String> {
    cluster.restart(id)?;
    for _ in 0..rng.u32(1..=3) {
        let key = rng.char('x'..='y');
        let command = match rng.u32(..10) {
            0..5 => cluster.next_put(key),
            5..7 => Command::Get(key),
            7 => Command::Delete(key),
            8 => Command::Snap,
            _ => Command::CompactLog(rng.u64(..=cluster.history.commit())),
        };
        cluster.propose(id, command)?;
    }
    cluster.drive(id)
}

/// Asks to discard about the whole log, so that a lagging peer will need a snapshot.
fn compact(cluster: &mut Cluster, id: NodeId, rng: &mut Rng) -> Result<(), String> {
    let index = cluster.history.commit() + rng.u64(..8);
    cluster.ask(id, Command::CompactLog(index)).map(drop)
}

fn heartbeat(cluster: &mut Cluster, id: NodeId) -> Result<(), String> {
    (0..HEARTBEAT_TICKS).try_for_each(|_| cluster.tick(id))?;
    cluster.drive(id)
}

/// Delivers some of the messages. A peer often gets several before it handles its `Ready`.
fn exchange(cluster: &mut Cluster, rng: &mut Rng) -> Result<(), String> {
    let mut busy = Vec::new();
    for _ in 0..rng.u32(..12) {
        if cluster.in_flight() > 0 {
            let place = if rng.u32(..4) == 0 { rng.usize(..cluster.in_flight()) } else { 0 };
            busy.push(cluster.deliver(place, /* is_lost */ rng.u32(..15) == 0)?);
        }
        if rng.bool() {
            busy.drain(..).try_for_each(|id| cluster.drive(id))?;
        }
    }
    busy.into_iter().try_for_each(|id| cluster.drive(id))
}

/// Ends all faults, and returns a leader that all peers follow.
fn recover(cluster: &mut Cluster) -> Result<NodeId, String> {
    let ids = cluster.ids.clone();
    cluster.heal();
    ids.iter().try_for_each(|id| cluster.restart(*id))?;
    cluster.flush()?;

    // A leader is deposed by the replies to its heartbeats if any peer has a later term.
    if let Some(leader) = cluster.leader() {
        heartbeat(cluster, leader)?;
        cluster.flush()?;
    }
    if let Some(leader) = cluster.leader() {
        return Ok(leader);
    }

    let best = ids.iter().copied().max_by_key(|id| cluster.raw(*id).map(RawNode::last));
    let best = best.expect("a cluster has peers");
    cluster.win(best)?;
    Ok(best)
}
