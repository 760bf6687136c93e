//! The steps that scenarios and random runs are made of.

use raft::{NodeId, RawNode};

use super::cluster::Cluster;
use super::example::{Answer, Command};
use super::history::{ClientState, Request, name};

/// Enough ticks for a leader to bring all connected peers up to date, once it knows their logs.
const TICKS_MAX: u64 = 60;

/// A leader may go back by one entry per heartbeat.
const TICKS_PER_ENTRY: u64 = 2;

/// A candidate may need one attempt to learn the current term, and one to outbid an earlier vote.
const CAMPAIGNS_MAX: usize = 3;

impl Cluster {
    /// Gives a command to a peer, and lets it do its own work. Its messages stay in flight.
    pub(super) fn ask(&mut self, id: NodeId, command: Command) -> Result<Request, String> {
        let request = self.propose(id, command)?;
        self.drive(id)?;
        Ok(request)
    }

    /// Returns a `Put` whose value is the number of the next request.
    pub(super) fn next_put(&self, key: char) -> Command {
        Command::Put(key, self.history.next_number())
    }

    pub(super) fn put(&mut self, id: NodeId, key: char) -> Result<Request, String> {
        self.ask(id, self.next_put(key))
    }

    /// Gives commands to a leader with a majority, all before its next `Ready`. They must succeed.
    pub(super) fn must_run(&mut self, id: NodeId, commands: &[Command]) -> Result<(), String> {
        let requests = commands.iter().map(|command| self.propose(id, *command));
        let requests: Vec<Request> = requests.collect::<Result<_, _>>()?;
        self.drive(id)?;

        self.settle(id)?;
        requests.into_iter().try_for_each(|request| self.must_be_done(request))
    }

    pub(super) fn must_put(&mut self, id: NodeId, key: char) -> Result<(), String> {
        self.must_run(id, &[self.next_put(key)])
    }

    pub(super) fn must_be_done(&self, request: Request) -> Result<(), String> {
        let fate = self.history.fate(request);
        let answer = match &fate.client {
            ClientState::Answered(Answer::Done(_)) => return Ok(()),
            ClientState::Answered(answer) => name(answer),
            ClientState::Waiting | ClientState::Disconnected => "nothing",
        };
        Err(format!("{:?} answers {answer} to {request}, which should have succeeded", fate.peer))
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
        let entries = self.raw(leader).map_or(0, |raw| raw.last().index);
        for _ in 0..TICKS_MAX + TICKS_PER_ENTRY * entries {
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

    /// Brings all peers up to date, which decides every proposal, and checks that they still serve.
    pub(super) fn finish(&mut self, leader: NodeId) -> Result<(), String> {
        self.settle(leader)?;
        self.must_put(leader, 'z')
    }
}
