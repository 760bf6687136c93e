//! Fixed runs, each about one thing that can happen to a proposal. Their captions write the position
//! of an entry as `index@term`.

use raft::NodeId;

use super::cluster::Cluster;
use super::example::Answer;
use super::example::Command::{self, CompactLog, Delete, Get, Put, Snap};
use super::history::{ClientState, Request};
use crate::scene::say;

const N1: NodeId = node(1);
const N2: NodeId = node(2);
const N3: NodeId = node(3);

const fn node(id: u64) -> NodeId {
    NodeId::new(id).expect("not zero")
}

pub(super) fn one_write(cluster: &mut Cluster) -> Result<(), String> {
    cluster.elect(N1)?;
    cluster.must_put(N1, 'x')?;
    cluster.must_put(N1, 'x')
}

pub(super) fn follower_refuses(cluster: &mut Cluster) -> Result<(), String> {
    must_refuse(cluster, N2, Put('x', 1), None)?;

    say("A client asks a candidate.");
    cluster.campaign(N1)?;
    must_refuse(cluster, N1, Put('x', 1), None)?;
    cluster.elect(N1)?;

    say("A client asks a follower.");
    for command in [Put('x', 2), Get('x'), Delete('x'), Snap, CompactLog(1)] {
        must_refuse(cluster, N2, command, Some(N1))?;
    }
    cluster.finish(N1)
}

/// Checks that a peer answers `NotLeader`, and names no other leader than the real one.
fn must_refuse(
    cluster: &mut Cluster,
    id: NodeId,
    command: Command,
    real: Option<NodeId>,
) -> Result<(), String> {
    let request = cluster.ask(id, command)?;
    match cluster.history.fate(request).client {
        ClientState::Answered(Answer::NotLeader { leader: Some(named) }) if Some(named) != real => {
            Err(format!(
                "{id:?} answers NotLeader to {request} and names {named:?}, which does not lead"
            ))
        }
        ClientState::Answered(Answer::NotLeader { .. }) => Ok(()),
        _ => Err(format!("{id:?} does not lead, but does not answer NotLeader to {request}")),
    }
}

pub(super) fn reads_and_deletes(cluster: &mut Cluster) -> Result<(), String> {
    cluster.elect(N1)?;

    say("A client writes two keys, reads them, and deletes one.");
    for command in [Put('x', 1), Put('y', 0), Get('x'), Get('y'), Snap, Delete('x')] {
        cluster.must_run(N1, &[command])?;
    }

    say("It reads and deletes the key that is gone.");
    for command in [Get('x'), Delete('x'), Snap] {
        cluster.must_run(N1, &[command])?;
    }
    Ok(())
}

pub(super) fn several_in_one_ready(cluster: &mut Cluster) -> Result<(), String> {
    cluster.win(N1)?;

    say("n1 gets six commands before its next Ready. Its own empty entry comes before them.");
    cluster.must_run(N1, &[Put('x', 1), Get('x'), Snap, Put('x', 2), Get('x'), Delete('x')])
}

pub(super) fn replaced_command(cluster: &mut Cluster) -> Result<(), String> {
    cluster.elect(N1)?;

    say("n1 is cut off, and proposes 2@1 and 3@1.");
    cluster.isolate(&[N1]);
    cluster.put(N1, 'x')?;
    cluster.put(N1, 'x')?;

    say("n2 leads, and commits its empty entry and another client's command at these indexes.");
    cluster.elect(N2)?;
    cluster.must_put(N2, 'x')?;

    say("n1 returns, and applies the entries of n2.");
    cluster.heal();
    cluster.finish(N2)
}

pub(super) fn deposed_leader(cluster: &mut Cluster) -> Result<(), String> {
    cluster.elect(N1)?;
    cluster.must_put(N1, 'x')?;

    say("The followers get 3@1, but their acknowledgements are lost.");
    cluster.deafen(N1);
    let request = cluster.put(N1, 'x')?;
    cluster.flush()?;

    say("n2 leads, and commits 3@1 along with its own empty entry.");
    cluster.isolate(&[N1]);
    cluster.elect(N2)?;

    say("n1 returns and steps down. It has yet to apply 3@1.");
    cluster.heal();
    cluster.finish(N2)?;
    cluster.must_be_done(request)
}

pub(super) fn no_further_write(cluster: &mut Cluster) -> Result<(), String> {
    cluster.elect(N1)?;

    say("n1 is cut off, and proposes 2@1.");
    cluster.isolate(&[N1]);
    cluster.put(N1, 'x')?;

    say("n2 leads, and n1 returns. The empty entry 2@2 is the last one for a long time.");
    cluster.elect(N2)?;
    cluster.heal();
    cluster.finish(N2)
}

pub(super) fn beyond_the_log(cluster: &mut Cluster) -> Result<(), String> {
    cluster.elect(N1)?;

    say("n1 is cut off, and proposes 2@1 to 4@1.");
    cluster.isolate(&[N1]);
    for key in ['x', 'y', 'x'] {
        cluster.put(N1, key)?;
    }

    say("n2 leads, and n1 returns. The log now ends with 2@2, before two of its proposals.");
    cluster.elect(N2)?;
    cluster.heal();
    cluster.finish(N2)
}

pub(super) fn same_index_twice(cluster: &mut Cluster) -> Result<(), String> {
    cluster.elect(N1)?;

    say("n1 is cut off, and proposes 2@1 to 5@1.");
    cluster.isolate(&[N1]);
    for key in ['x', 'y', 'x', 'y'] {
        cluster.put(N1, key)?;
    }

    say("n2 leads. 2@2 replaces these entries, but isn't committed, so all four clients wait.");
    cluster.win(N2)?;
    cluster.connect("Only messages from n2 to n1 arrive", |from, to| (from, to) == (N2, N1));
    cluster.flush()?;

    say("n1 leads again. After its empty entry, it proposes 4@3, while 4@1 is still waiting.");
    cluster.isolate(&[N2]);
    cluster.win(N1)?;
    cluster.must_put(N1, 'x')?;

    cluster.heal();
    cluster.finish(N1)
}

/// Needs five peers.
pub(super) fn overwritten_entry_returns(cluster: &mut Cluster) -> Result<(), String> {
    let request = commit_overwritten(cluster)?;
    cluster.finish(N2)?;
    cluster.must_be_done(request)
}

/// Needs five peers.
pub(super) fn snapshot_of_own_term(cluster: &mut Cluster) -> Result<(), String> {
    let request = commit_overwritten(cluster)?;

    say("n1 gets a snapshot up to 3@1. It covers two proposals, and says nothing about the third.");
    cluster.send_snapshot(N2, N1, 3);
    cluster.finish(N2)?;
    cluster.must_be_done(request)
}

/// Lets n2 commit three proposals of n1, which n1 has overwritten. Returns the last one.
fn commit_overwritten(cluster: &mut Cluster) -> Result<Request, String> {
    cluster.elect(N1)?;

    say("n1 proposes 2@1 to 4@1, which only n2 gets.");
    cluster.isolate(&[N1, N2]);
    cluster.put(N1, 'y')?;
    cluster.put(N1, 'x')?;
    let request = cluster.put(N1, 'x')?;
    cluster.flush()?;

    say("n3 leads, and proposes 3@2. Its entries replace those on n1, but not on n2.");
    cluster.win(N3)?;
    cluster.put(N3, 'x')?;
    cluster.connect("Only messages from n3 to n1 arrive", |from, to| (from, to) == (N3, N1));
    cluster.flush()?;

    say("n2 leads, and commits 2@1 to 4@1 after all.");
    cluster.isolate(&[N1, N3]);
    cluster.elect(N2)?;

    cluster.heal();
    Ok(request)
}

pub(super) fn log_is_compacted(cluster: &mut Cluster) -> Result<(), String> {
    cluster.elect(N1)?;
    cluster.must_run(N1, &[Put('x', 1), Put('x', 2)])?;

    say("The peers discard their logs up to entry 2. Their state is already beyond it.");
    cluster.must_run(N1, &[CompactLog(2)])?;

    say("Three commands name entries that are gone.");
    cluster.must_run(N1, &[CompactLog(2), CompactLog(1), CompactLog(0)])?;

    say("One Ready has entry 8, a command to discard it, one with a lower index, and a write.");
    cluster.must_run(N1, &[Put('y', 3), CompactLog(8), CompactLog(4), Delete('x')])?;

    say("Entry 12 names an index beyond itself.");
    cluster.must_run(N1, &[CompactLog(99), Put('x', 4)])?;
    cluster.must_run(N1, &[CompactLog(u64::MAX)])?;
    cluster.finish(N1)
}

pub(super) fn lagging_follower(cluster: &mut Cluster) -> Result<(), String> {
    cluster.elect(N1)?;
    cluster.must_put(N1, 'x')?;

    say("n3 is cut off. The others delete x, write y, and discard both entries.");
    cluster.isolate(&[N3]);
    cluster.must_run(N1, &[Delete('x'), Put('y', 2), CompactLog(4)])?;

    say("n2 leads, and can't commit anything until n3 has its snapshot.");
    cluster.crash(N1, "it crashes");
    cluster.heal();
    cluster.elect(N2)?;
    cluster.must_run(N2, &[CompactLog(5)])?;

    say("n3 leads. n1 needs no snapshot, but applies the CompactLog of term 2 in term 3.");
    cluster.isolate(&[N2]);
    cluster.restart(N1)?;
    cluster.elect(N3)?;
    cluster.must_run(N3, &[Get('x'), Snap])?;

    say("The last key is deleted. n2 returns, and gets a snapshot of the empty state.");
    cluster.must_run(N3, &[Delete('y'), CompactLog(99)])?;
    cluster.heal();
    cluster.finish(N3)
}

pub(super) fn snapshot_overtakes(cluster: &mut Cluster) -> Result<(), String> {
    cluster.elect(N1)?;

    say("n1 proposes 2@1 to 5@1. The followers only get the first, and n1 hears nothing.");
    cluster.deafen(N1);
    cluster.put(N1, 'x')?;
    cluster.flush()?;
    cluster.isolate(&[N1]);
    for key in ['y', 'x', 'y'] {
        cluster.put(N1, key)?;
    }

    say("n2 leads, commits 2@1 to 4@2, and replaces them with a snapshot.");
    cluster.elect(N2)?;
    cluster.must_run(N2, &[CompactLog(4)])?;

    say("n1 returns, and gets that snapshot. It contains one proposal, and ends before the last.");
    cluster.heal();
    cluster.finish(N2)
}

pub(super) fn peers_crash(cluster: &mut Cluster) -> Result<(), String> {
    cluster.elect(N1)?;
    cluster.must_put(N1, 'x')?;

    say("A follower loses an entry that it has written, and the other two commit it.");
    cluster.crash_at_next_sync(N2);
    cluster.must_put(N1, 'y')?;
    cluster.restart(N2)?;
    cluster.settle(N1)?;

    say("The leader loses an entry, which it may have sent already.");
    cluster.crash_at_next_sync(N1);
    cluster.put(N1, 'x')?;
    cluster.crash(N1, "it crashes");
    cluster.elect(N2)?;
    cluster.must_put(N2, 'x')?;

    say("Whatever was answered with Done must survive a power failure.");
    for id in [N2, N3] {
        cluster.crash(id, "the power fails");
    }
    for id in [N1, N2, N3] {
        cluster.restart(id)?;
    }
    cluster.elect(N3)?;
    cluster.must_put(N3, 'x')?;
    cluster.must_put(N3, 'y')
}

pub(super) fn restart_from_snapshot(cluster: &mut Cluster) -> Result<(), String> {
    cluster.elect(N1)?;
    cluster.must_run(N1, &[Put('x', 1), Put('y', 2), Put('z', 3)])?;

    say("n3 crashes while it compacts its log. The others go on, and delete x.");
    let before = cluster.history.commit();
    cluster.ask(N1, CompactLog(3))?;
    cluster.flush_until(|cluster| cluster.history.commit() > before)?;
    cluster.crash_at_next_sync(N3);
    cluster.settle(N1)?;
    cluster.must_run(N1, &[Delete('x')])?;

    say("All peers start again, from their snapshots and the rest of their logs.");
    for id in [N1, N2, N3] {
        cluster.crash(id, "the power fails");
        cluster.restart(id)?;
    }
    cluster.elect(N2)?;

    say("A command names an entry that was discarded before the restart.");
    cluster.must_run(N2, &[CompactLog(2), Get('x'), Snap])
}
