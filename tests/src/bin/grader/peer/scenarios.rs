//! Fixed runs, each about one thing that can happen to a proposal. Their captions write the position
//! of an entry as `index@term`.

use raft::NodeId;

use super::cluster::Cluster;
use super::example::Answer;
use super::history::ClientState;
use crate::scene::say;

const N1: NodeId = node(1);
const N2: NodeId = node(2);
const N3: NodeId = node(3);

const fn node(id: u64) -> NodeId {
    NodeId::new(id).expect("not zero")
}

pub(super) fn one_write(cluster: &mut Cluster) -> Result<(), String> {
    cluster.elect(N1)?;
    cluster.must_set(N1, 'x')?;
    cluster.must_set(N1, 'x')
}

pub(super) fn follower_refuses(cluster: &mut Cluster) -> Result<(), String> {
    must_refuse(cluster, N2, None)?;
    cluster.elect(N1)?;

    say("A client asks a follower.");
    must_refuse(cluster, N2, Some(N1))?;
    cluster.finish(N1)
}

/// Checks that a peer answers `NotLeader`, and names no other leader than the real one.
fn must_refuse(cluster: &mut Cluster, id: NodeId, real: Option<NodeId>) -> Result<(), String> {
    let request = cluster.set(id, 'x')?;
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

pub(super) fn several_in_one_ready(cluster: &mut Cluster) -> Result<(), String> {
    cluster.win(N1)?;

    say("n1 gets three commands before its next Ready. Its own empty entry comes before them.");
    let requests =
        [cluster.propose(N1, 'x')?, cluster.propose(N1, 'y')?, cluster.propose(N1, 'x')?];
    cluster.drive(N1)?;

    cluster.settle(N1)?;
    requests.into_iter().try_for_each(|request| cluster.must_be_done(request))
}

pub(super) fn replaced_command(cluster: &mut Cluster) -> Result<(), String> {
    cluster.elect(N1)?;

    say("n1 is cut off, and proposes 2@1 and 3@1.");
    cluster.isolate(&[N1]);
    cluster.set(N1, 'x')?;
    cluster.set(N1, 'x')?;

    say("n2 leads, and commits its empty entry and another client's command at these indexes.");
    cluster.elect(N2)?;
    cluster.must_set(N2, 'x')?;

    say("n1 returns, and applies the entries of n2.");
    cluster.heal();
    cluster.finish(N2)
}

pub(super) fn deposed_leader(cluster: &mut Cluster) -> Result<(), String> {
    cluster.elect(N1)?;
    cluster.must_set(N1, 'x')?;

    say("The followers get 3@1, but their acknowledgements are lost.");
    cluster.deafen(N1);
    let request = cluster.set(N1, 'x')?;
    cluster.flush()?;

    say("n2 leads, and commits 3@1 along with its own empty entry.");
    cluster.isolate(&[N1]);
    cluster.elect(N2)?;

    say("n1 returns and steps down. It has yet to apply 3@1.");
    cluster.heal();
    cluster.finish(N2)?;
    cluster.must_be_done(request)
}

pub(super) fn beyond_the_log(cluster: &mut Cluster) -> Result<(), String> {
    cluster.elect(N1)?;

    say("n1 is cut off, and proposes 2@1 to 4@1.");
    cluster.isolate(&[N1]);
    for key in ['x', 'y', 'x'] {
        cluster.set(N1, key)?;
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
        cluster.set(N1, key)?;
    }

    say("n2 leads. 2@2 replaces these entries, but isn't committed, so all four clients wait.");
    cluster.win(N2)?;
    cluster.connect("Only messages from n2 to n1 arrive", |from, to| (from, to) == (N2, N1));
    cluster.flush()?;

    say("n1 leads again. After its empty entry, it proposes 4@3, while 4@1 is still waiting.");
    cluster.isolate(&[N2]);
    cluster.win(N1)?;
    cluster.must_set(N1, 'x')?;

    cluster.heal();
    cluster.finish(N1)
}

/// Needs five peers.
pub(super) fn overwritten_entry_returns(cluster: &mut Cluster) -> Result<(), String> {
    cluster.elect(N1)?;

    say("n1 proposes 2@1, which only n2 gets.");
    cluster.isolate(&[N1, N2]);
    let request = cluster.set(N1, 'x')?;
    cluster.flush()?;

    say("n3 leads. 2@2 replaces 2@1 on n1, but not on n2.");
    cluster.win(N3)?;
    cluster.connect("Only messages from n3 to n1 arrive", |from, to| (from, to) == (N3, N1));
    cluster.flush()?;

    say("n2 leads, and commits 2@1 after all.");
    cluster.isolate(&[N1, N3]);
    cluster.elect(N2)?;

    cluster.heal();
    cluster.finish(N2)?;
    cluster.must_be_done(request)
}

pub(super) fn snapshot_overtakes(cluster: &mut Cluster) -> Result<(), String> {
    cluster.elect(N1)?;

    say("n1 proposes 2@1 to 5@1. The followers only get the first, and n1 hears nothing.");
    cluster.deafen(N1);
    cluster.set(N1, 'x')?;
    cluster.flush()?;
    cluster.isolate(&[N1]);
    for key in ['y', 'x', 'y'] {
        cluster.set(N1, key)?;
    }

    say("n2 leads, commits 2@1 to 4@2, and replaces them with a snapshot.");
    cluster.elect(N2)?;
    cluster.must_set(N2, 'y')?;
    cluster.compact(N2)?;

    say("n1 returns, and gets that snapshot. It contains one proposal, and ends before the last.");
    cluster.heal();
    cluster.finish(N2)
}

pub(super) fn peers_crash(cluster: &mut Cluster) -> Result<(), String> {
    cluster.elect(N1)?;
    cluster.must_set(N1, 'x')?;
    cluster.compact(N3)?;

    say("A follower loses an entry that it has written, and the other two commit it.");
    cluster.crash_at_next_sync(N2);
    cluster.must_set(N1, 'y')?;
    cluster.restart(N2)?;
    cluster.settle(N1)?;

    say("The leader loses an entry, which it may have sent already.");
    cluster.crash_at_next_sync(N1);
    cluster.set(N1, 'x')?;
    cluster.crash(N1, "it crashes");
    cluster.elect(N2)?;
    cluster.must_set(N2, 'x')?;

    say("Whatever was answered with Done must survive a power failure.");
    for id in [N2, N3] {
        cluster.crash(id, "the power fails");
    }
    for id in [N1, N2, N3] {
        cluster.restart(id)?;
    }
    cluster.elect(N3)?;
    cluster.must_set(N3, 'x')?;
    cluster.must_set(N3, 'y')
}
