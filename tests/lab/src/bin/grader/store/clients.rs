//! Three simulated stores, and clients that know which answers would be true.

use std::collections::BTreeMap;
use std::mem::ManuallyDrop;

use harness::cluster::{SimCluster, Ticket};
use harness::filter::{Drop, MessageKind, Which};
use harness::sim::{SimFailure, Time};
use harness::{Cluster, SimOptions, ms};
use kv_db::{Answer, Error, Op, OpResult, Request, Response};
use raft::{Body, Index, RoleKind};
use raftstore::StoreId;

use crate::scene;
use crate::verdict::{ensure, fail};

pub(super) const N1: StoreId = StoreId(1);
pub(super) const N2: StoreId = StoreId(2);
pub(super) const N3: StoreId = StoreId(3);

/// Enough for ten elections.
const PATIENCE: Time = ms(2000);

/// The answers that a client accepts.
#[derive(Clone)]
pub(super) enum Expected {
    Exactly(Answer),
    Success,
    StaleOrUnknown,
}

struct Waiting {
    store: StoreId,
    expected: Expected,
    /// Describes the request, in a way that explains the expected answer.
    request: &'static str,
}

pub(super) struct Clients {
    /// Dropping it would call the student's `shut_down`, which may be unwritten.
    pub(super) cluster: ManuallyDrop<Cluster>,
    waiting: BTreeMap<Ticket, Waiting>,
    last_answer: Option<Answer>,
    has_services: bool,
}

impl Expected {
    pub(super) fn results(results: impl Into<Vec<OpResult>>) -> Expected {
        Expected::Exactly(Ok(Response { results: results.into() }))
    }

    pub(super) fn integer(result: i64) -> Expected {
        Expected::results([OpResult::Integer(result)])
    }

    pub(super) fn error(error: Error) -> Expected {
        Expected::Exactly(Err(error))
    }

    fn allows(&self, answer: &Answer) -> bool {
        let is_unknown = matches!(answer, Err(Error::Unknown(_)));
        match self {
            Expected::Exactly(expected) => answer == expected,
            Expected::Success => answer.is_ok(),
            Expected::StaleOrUnknown => is_unknown || *answer == Err(Error::StaleCommand),
        }
    }

    fn describe(&self) -> String {
        match self {
            Expected::Exactly(answer) => describe(answer),
            Expected::Success => "its result".to_owned(),
            Expected::StaleOrUnknown => "StaleCommand or Unknown".to_owned(),
        }
    }
}

impl Clients {
    /// Starts stores whose logs hold nothing but the commands of the check. n1 has just won an election.
    pub(super) fn new() -> Clients {
        Clients::of(SimCluster::without_services(options()))
    }

    /// Like [`Clients::new`], but a store that misses a few entries needs a snapshot.
    pub(super) fn with_short_logs() -> Clients {
        let options = SimOptions { log_gc_count_limit: 4, checkpoint_bytes: 1, ..options() };
        Clients::of(SimCluster::without_services(options))
    }

    /// Starts stores that can split, and that take each request to the regions of its keys.
    pub(super) fn with_services() -> Clients {
        Clients { has_services: true, ..Clients::of(SimCluster::new(options())) }
    }

    fn of(sim: Result<SimCluster, SimFailure>) -> Clients {
        let mut sim = sim.unwrap_or_else(|why| fail(why.to_string()));
        sim.before_each_event(|_| scene::step());
        sim.campaign(N1);

        let cluster = ManuallyDrop::new(Cluster::over(Box::new(sim)));
        let mut clients =
            Clients { cluster, waiting: BTreeMap::new(), last_answer: None, has_services: false };
        clients.await_victory(N1);
        clients
    }

    /// Sends a request without waiting. Its answer is judged when it arrives.
    pub(super) fn ask(
        &mut self,
        store: StoreId,
        request: impl Into<Request>,
        expected: Expected,
        description: &'static str,
    ) {
        let ticket = match self.has_services {
            true => self.cluster.route(store, request.into()),
            false => self.cluster.submit(store, request.into()),
        };
        self.waiting.insert(ticket, Waiting { store, expected, request: description });
    }

    /// Waits until a store has answered all of its clients, and returns the latest answer.
    pub(super) fn await_answers(&mut self, store: StoreId) -> Option<Answer> {
        let is_open = |waiting: &Waiting| waiting.store == store;
        self.run_until(|clients| !clients.waiting.values().any(is_open));

        if let Some(Waiting { request, expected, .. }) =
            self.waiting.values().find(|it| is_open(it))
        {
            fail(format!("n{store} never answers {request}. Expected: {}", expected.describe()));
        }
        self.last_answer.take()
    }

    /// Leaves only `winner` and `voter` connected, and returns as soon as `winner` leads.
    pub(super) fn elect(&mut self, winner: StoreId, voter: StoreId) {
        self.stage_election(winner, voter);
        self.await_victory(winner);
    }

    /// Like [`Clients::elect`], but the winner's entries reach no other store.
    pub(super) fn elect_in_vain(&mut self, winner: StoreId, voter: StoreId) {
        self.stage_election(winner, voter);
        self.cluster.add_filter(Drop(Which::kind(MessageKind::Append).from(winner)));
        self.await_victory(winner);
    }

    fn stage_election(&mut self, winner: StoreId, voter: StoreId) {
        let mut rest = self.cluster.others(winner);
        rest.retain(|store| *store != voter);
        self.cluster.heal();
        self.cluster.partition(&[winner, voter], &rest);

        let votes = Which::kind(MessageKind::Vote).from(voter);
        let requests = votes.when(|it| matches!(it.message.body, Body::RequestVote { .. }));
        self.cluster.add_filter(Drop(requests));
    }

    fn await_victory(&mut self, store: StoreId) {
        let led_term = |clients: &Clients| {
            let status = clients.cluster.status(store)?;
            (status.role == RoleKind::Leader).then_some(status.term)
        };
        let before = led_term(self);
        let has_won = self.run_until(|clients| led_term(clients) > before);
        ensure!(has_won, "n{store} does not win an election");
    }

    /// Waits until the log of a store ends at this index.
    pub(super) fn await_last(&mut self, store: StoreId, last: Index) {
        let has_it =
            self.run_until(|it| it.cluster.status(store).is_some_and(|it| it.last == last));
        ensure!(has_it, "the log of n{store} never ends at entry {last}");
    }

    /// Writes to the leader, until it has discarded the entries that the `lagging` store needs.
    pub(super) fn outrun(&mut self, leader: StoreId, lagging: StoreId) {
        for _ in 0..6 {
            self.ask(leader, Op::put("other", "1"), Expected::Success, "a committed command");
        }
        self.await_answers(leader);

        let needed = self.cluster.status(lagging).map_or(0, |status| status.commit + 2);
        let compacted = |it: &Clients| it.cluster.status(leader).map(|status| status.compacted);
        let has_compacted = self.run_until(|clients| compacted(clients) >= Some(needed));
        ensure!(has_compacted, "n{leader} does not compact its log");
    }

    /// Runs the stores and judges their answers. Returns false if the condition isn't met in time.
    fn run_until(&mut self, is_done: impl Fn(&Clients) -> bool) -> bool {
        let deadline = self.cluster.now() + PATIENCE;
        self.judge();
        while !is_done(self) && self.cluster.now() < deadline {
            self.cluster.advance(deadline);
            self.judge();
        }
        is_done(self)
    }

    fn judge(&mut self) {
        while let Some((ticket, answer)) = self.cluster.poll() {
            let Waiting { store, expected, request } =
                self.waiting.remove(&ticket).expect("a callback is called at most once");
            ensure!(
                expected.allows(&answer),
                "n{store} answers {} to {request}. Expected: {}",
                describe(&answer),
                expected.describe()
            );
            self.last_answer = Some(answer);
        }

        if let Some(what) = self.cluster.failure() {
            fail(what);
        }
    }
}

/// Begins a scene.
fn options() -> SimOptions {
    let mut options = SimOptions::for_faults(3, 1);
    options.recorder = scene::begin();
    options.net.slow_permille = 0;
    // These keep the page short, and the indexes in the captions true.
    options.heartbeat_ticks = 4;
    options.state_check_ticks = 1_000_000;
    options
}

fn describe(answer: &Answer) -> String {
    let result = |result: &OpResult| match result {
        OpResult::Integer(number) => number.to_string(),
        OpResult::Value(Some(value)) => format!("a value of {} bytes", value.len()),
        other => format!("{other:?}"),
    };
    match answer {
        Ok(Response { results }) if results.is_empty() => "an empty response".to_owned(),
        Ok(Response { results }) => results.iter().map(result).collect::<Vec<_>>().join(" and "),
        Err(error) => format!("{error:?}"),
    }
}
