//! The steps that scenarios and random runs are made of.

use raft::{NodeId, RawNode};

use super::cluster::Cluster;
use super::example::Answer;
use super::history::{ClientState, Fate, Request, name};

/// Enough ticks for a leader to bring all connected peers up to date.
const TICKS_MAX: usize = 60;

/// A candidate may need one attempt to learn the current term, and one to outbid an earlier vote.
const CAMPAIGNS_MAX: usize = 3;

impl Cluster {
    /// Gives a command to a peer, and lets it do its own work. Its messages stay in flight.
    pub(super) fn set(&mut self, id: NodeId, key: char) -> Result<Request, String> {
        let request = self.propose(id, key)?;
        self.drive(id)?;
        Ok(request)
    }

    /// Runs a command on a leader with a majority, where it must succeed.
    pub(super) fn must_set(&mut self, id: NodeId, key: char) -> Result<(), String> {
        let request = self.set(id, key)?;
        self.settle(id)?;
        self.must_be_done(request)
    }

    pub(super) fn must_be_done(&self, request: Request) -> Result<(), String> {
        let fate = self.history.fate(request);
        match fate.client {
            ClientState::Answered(Answer::Done { .. }) => Ok(()),
            ClientState::Answered(answer) => {
                let (peer, answer) = (fate.peer, name(answer));
                Err(format!("{peer:?} answers {answer} to {request}, which should have succeeded"))
            }
            ClientState::Waiting | ClientState::Disconnected => Err(self.no_answer(fate)),
        }
    }

    /// Starts an election as if the timers of the candidate and its voters had run out.
    pub(super) fn campaign(&mut self, id: NodeId) -> Result<(), String> {
        for voter in self.ids.clone() {
            if self.is_connected(id, voter) {
                self.input(voter, RawNode::forget_leader)?;
            }
        }
        self.input(id, RawNode::campaign)?;
        self.drive(id)
    }

    /// Runs until a peer has won an election. Its first appends stay in flight.
    pub(super) fn win(&mut self, id: NodeId) -> Result<(), String> {
        for _ in 0..CAMPAIGNS_MAX {
            self.flush()?;
            self.campaign(id)?;
            self.flush_until(|cluster| cluster.leads(id))?;
            if self.leads(id) {
                return Ok(());
            }
        }
        Err(format!(
            "{id:?} does not get the votes of a majority, which only count after `persisted`"
        ))
    }

    pub(super) fn elect(&mut self, id: NodeId) -> Result<(), String> {
        self.win(id)?;
        self.settle(id)
    }

    /// Runs until all peers that a leader can reach have committed its whole log.
    pub(super) fn settle(&mut self, leader: NodeId) -> Result<(), String> {
        for _ in 0..TICKS_MAX {
            self.flush()?;
            if self.is_settled(leader) {
                return Ok(());
            }
            self.tick(leader)?;
            self.drive(leader)?;
        }
        Err(format!("{leader:?} has a majority, but its log is never committed everywhere"))
    }

    fn is_settled(&self, leader: NodeId) -> bool {
        let Some(last) = self.raw(leader).map(RawNode::last) else { return false };
        let reached = self.ids.iter().filter(|id| self.is_connected(leader, **id));
        reached.filter_map(|id| self.raw(*id)).all(|raw| raw.commit() == last.index)
    }

    /// Cuts the network between these peers and the others.
    pub(super) fn isolate(&mut self, side: &[NodeId]) {
        let names: Vec<String> = side.iter().map(|id| format!("{id:?}")).collect();
        let text = format!("The network cuts off {}", names.join(" and "));
        self.connect(&text, |from, to| side.contains(&from) == side.contains(&to));
    }

    /// Loses all messages to a peer, but not those from it.
    pub(super) fn deafen(&mut self, id: NodeId) {
        self.connect(&format!("The network loses all messages to {id:?}"), |_, to| to != id);
    }

    pub(super) fn heal(&mut self) {
        self.connect("The network heals", |_, _| true);
    }

    /// Writes until the log has passed all waiting proposals, and checks that they were answered.
    /// Any solution must know their outcome by then.
    pub(super) fn finish(&mut self, leader: NodeId) -> Result<(), String> {
        self.settle(leader)?;

        let indexes = self.history.waiting().filter_map(|fate| Some(fate.proposed?.index));
        let missing = indexes.max().unwrap_or(0).saturating_sub(self.history.commit());
        for _ in 0..=missing {
            self.must_set(leader, 'z')?;
        }

        self.history.waiting().next().map_or(Ok(()), |fate| Err(self.no_answer(fate)))
    }

    fn no_answer(&self, fate: &Fate) -> String {
        let Fate { peer, request, proposed, .. } = fate;
        let Some(at) = proposed else {
            return format!("{peer:?} neither proposes {request} nor answers it");
        };

        let applied = self.raw(*peer).map_or(0, RawNode::applied_index);
        format!(
            "{peer:?} never answers {request}, although it proposed it as entry {} and has applied \
             entry {applied}",
            at.index
        )
    }
}
