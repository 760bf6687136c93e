//! Sends requests to the stores of a cluster, and collects their answers.

use std::time::Duration;

use crossbeam::channel::Receiver;
use kv_db::client::ClientLink;
use kv_db::{Answer, Error, KvCallback, Op, Request, Response};
use raftstore::{Refusal, RegionId, StoreId, Unknown};

use super::recording::describe_request;
use super::{Cluster, ClusterBackend, ROUTE_TIMEOUT};
use crate::time::Time;

/// A request in progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Ticket(pub(super) u64);

/// # Requests
///
/// A request goes to the region of its keys, unless the test has [selected](Cluster::turn_to) one.
impl Cluster {
    /// Sends a request to any store without waiting, see [`Cluster::poll`] for the response. The
    /// store forwards a write to the leader, and retries it while it certainly wasn't executed.
    #[track_caller]
    pub fn route(&mut self, to: StoreId, request: Request) -> Ticket {
        self.check_store(to);
        let (ticket, callback) = self.ticket();
        let region = self.region_to_route(&request);
        self.back.route(to, region, request, callback);
        ticket
    }

    /// Like [`Cluster::route`], but the request goes straight to the store's own peer.
    #[track_caller]
    pub fn submit(&mut self, to: StoreId, request: Request) -> Ticket {
        self.check_store(to);
        let (ticket, callback) = self.ticket();
        let region = self.region_to_submit(&request);
        self.back.submit(to, region, request, callback);
        ticket
    }

    /// Like [`Cluster::route`], for a script. The history doesn't record it.
    pub(crate) fn run_program(&mut self, to: StoreId, program: &kv_db::Program) -> Ticket {
        let (ticket, callback) = self.ticket();
        let mut callback = Some(callback);
        self.back.with_service(to, &mut |service| {
            callback.take().into_iter().for_each(|it| service.run_program(program.clone(), it));
        });
        callback.into_iter().for_each(|it| it.answer(Err(raftstore::Refusal::ShuttingDown.into())));
        ticket
    }

    fn ticket(&mut self) -> (Ticket, KvCallback) {
        self.next_ticket += 1;
        let ticket = Ticket(self.next_ticket);
        let sender = self.sender.clone();
        // The receiver always exists, so this can't fail.
        (ticket, KvCallback::new(move |answer| drop(sender.send((ticket, answer)))))
    }

    /// Returns the next answer to [`Cluster::route`] or [`Cluster::submit`] that has arrived.
    pub fn poll(&mut self) -> Option<(Ticket, Answer)> {
        self.answers.try_recv().ok()
    }

    /// Like [`Cluster::route`], but waits for the response.
    #[track_caller]
    pub fn route_within(&mut self, to: StoreId, request: Request, within: Time) -> Answer {
        self.check_store(to);
        let (callback, answer) = KvCallback::pair();
        let region = self.region_to_route(&request);
        self.back.route(to, region, request, callback);
        self.answer_within(&answer, within)
    }

    /// Gives a request to a store's own peer and waits for the response, without any retries.
    #[doc(alias = "CallCommand")]
    #[track_caller]
    pub fn call_command(&mut self, to: StoreId, request: Request) -> Answer {
        self.call_within(to, request, self.patience.request)
    }

    /// Like [`Cluster::call_command`], with a timeout.
    #[track_caller]
    pub fn call_within(&mut self, to: StoreId, request: Request, within: Time) -> Answer {
        self.check_store(to);
        let (callback, answer) = KvCallback::pair();
        let region = self.region_to_submit(&request);
        self.back.submit(to, region, request, callback);
        self.answer_within(&answer, within)
    }

    #[track_caller]
    pub(super) fn answer_within(&mut self, answer: &Receiver<Answer>, within: Time) -> Answer {
        let answer = self.wait_at_most(within, |_| answer.try_recv().ok());
        answer.unwrap_or(Err(Unknown::Deadline.into()))
    }

    /// Sends a request to the leader, and only retries it if it certainly wasn't executed.
    #[doc(alias = "CallCommandOnLeader")]
    #[track_caller]
    pub fn call_command_on_leader(&mut self, request: Request) -> Answer {
        let deadline = self.now().saturating_add(self.patience.must);
        loop {
            let answer = self.call_command(self.hint, request.clone());
            match &answer {
                Err(why @ Error::Refused(_)) if self.now() < deadline => self.look_elsewhere(why),
                Err(Error::StaleCommand) if self.now() < deadline => {}
                _ => return answer,
            }
        }
    }

    #[track_caller]
    pub(super) fn look_elsewhere(&mut self, why: &Error) {
        let named = match why {
            Error::Refused(Refusal::NotLeader { leader }) => *leader,
            _ => None,
        };
        match named.filter(|&id| id != self.hint && self.back.is_running(id)) {
            Some(leader) => self.hint = leader,
            None => {
                let stores = self.back.stores();
                let next = stores.iter().position(|&id| id == self.hint).map_or(0, |at| at + 1);
                self.hint = stores[next % stores.len()];
                // There is no leader yet.
                self.run_for(self.patience.poll);
            }
        }
    }

    /// Retries a request on one store after another until it succeeds. Obviously, it needs to be idempotent.
    #[doc(alias = "Request")]
    #[track_caller]
    pub fn request(&mut self, request: impl Into<Request>) -> Response {
        let request = request.into();
        let since = self.now();
        loop {
            let why = match self.attempt(request.clone()) {
                Ok(response) => return response,
                Err(why) => why,
            };

            if self.now() >= since.saturating_add(self.patience.must) {
                let why = format!(". It is not answered: {why}");
                if let Some(key) = request.ops.first().and_then(Op::key) {
                    self.select_region_of(key);
                }
                self.give_up(&format!("`{}`", describe_request(&request)), since, &why);
            }
            self.look_elsewhere(&why);
        }
    }

    /// Makes one attempt, which must not take effect after a later request of the test.
    #[track_caller]
    fn attempt(&mut self, request: Request) -> Answer {
        // So we don't give up before the store does.
        let within = self.patience.request.max(2 * ROUTE_TIMEOUT);

        // Nor may a write be forwarded, if a filter could delay it beyond that.
        let may_linger = self.back.delays_packets && !request.is_read_only();
        let Some(region) = may_linger.then(|| self.only_region_of(&request)).flatten() else {
            return self.route_within(self.hint, request, within);
        };
        let (callback, answer) = KvCallback::pair();
        let leader = self.leader_of(region).unwrap_or(self.hint);
        self.back.submit(leader, region, request, callback);
        self.answer_within(&answer, within)
    }

    /// Returns the region that can execute a request without a router, if there is one.
    fn only_region_of(&mut self, request: &Request) -> Option<RegionId> {
        if request.session.is_some() {
            return None;
        }
        if matches!(request.ops[..], [Op::ChangeStores { .. }]) {
            return Some(RegionId::FIRST);
        }
        if !self.back.has_split() {
            return Some(self.region_to_submit(request));
        }

        let keys: Vec<_> = request.ops.iter().map(Op::key).collect::<Option<_>>()?;
        let regions = self.known_regions()?;
        regions.iter().find(|it| keys.iter().all(|key| it.contains(key))).map(|it| it.id)
    }

    /// Returns a client that executes each request exactly once.
    pub fn client(&mut self) -> kv_db::Client<ClusterLink<'_>> {
        kv_db::Client::new(ClusterLink::new(self))
    }
}

/// Allows a [`kv_db::Client`] to use the cluster.
pub struct ClusterLink<'a> {
    cluster: &'a mut Cluster,
}

impl<'a> ClusterLink<'a> {
    pub(super) fn new(cluster: &'a mut Cluster) -> ClusterLink<'a> {
        ClusterLink { cluster }
    }

    /// Returns the cluster (e.g. to inject faults between requests).
    pub fn cluster(&mut self) -> &mut Cluster {
        self.cluster
    }
}

fn time(duration: Duration) -> Time {
    Time::try_from(duration.as_micros()).unwrap_or(Time::MAX)
}

impl ClientLink for ClusterLink<'_> {
    fn stores(&self) -> Vec<StoreId> {
        self.cluster.stores()
    }

    fn ask(&mut self, store: StoreId, request: &Request, within: Duration) -> Answer {
        self.cluster.route_within(store, request.clone(), time(within))
    }

    fn pause(&mut self, pause: Duration) {
        self.cluster.run_for(time(pause));
    }

    fn now(&self) -> Duration {
        Duration::from_micros(self.cluster.now())
    }
}
