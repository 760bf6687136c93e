//! Runs the services of the stores: their ticks, their clocks, and the requests between them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use raftstore::command::{CommandKind, encode};
use raftstore::forward::{Host, Proposal, TickedService};
use raftstore::identity::Contact;
use raftstore::node::ready_loop::input::Input;
use raftstore::transport::Packet;
use raftstore::{Callback, Machine, Refusal, StoreId};

use super::identity::Sender;
use super::{DueEvent, SimWorld, at};
use crate::sim::host::Process;
use crate::sim::service::{Order, Served, SimHost, WALL_START};
use crate::sim::{SimFailure, Subject};
use crate::time::{Time, ms};

/// An idle service is ticked once in this many ticks of its store, as on a real node.
const IDLE_TICKS: u64 = 10;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum ServiceEvent {
    Tick(Time),
    Request { from: Sender, id: u64, body: Bytes },
    Reply { from: Sender, id: u64, body: Bytes },
    Lost(StoreId),
}

type StartService<M> = dyn FnMut(Arc<dyn Host<M>>, &mut M, u64) -> Arc<dyn TickedService> + Send;

pub(super) struct Services<M: Machine> {
    start: Option<Box<StartService<M>>>,
    running: BTreeMap<StoreId, Served<M>>,
    /// In microseconds, for each wall clock that has ever been wrong.
    clock_errors: BTreeMap<StoreId, i64>,
    outvoted_at: Option<Time>,
    rng: fastrand::Rng,
}

impl<M: Machine> Services<M> {
    pub(super) fn new(seed: u64) -> Services<M> {
        Services {
            start: None,
            running: BTreeMap::new(),
            clock_errors: BTreeMap::new(),
            outvoted_at: None,
            rng: fastrand::Rng::with_seed(seed.rotate_left(8)),
        }
    }

    pub(super) fn wind_down(&self, id: StoreId) -> bool {
        self.running.get(&id).is_some_and(|served| served.service.wind_down())
    }
}

impl<S: Subject> SimWorld<S> {
    /// Gives each store a service, now and on every later start. `start` creates one from the
    /// store's host, its state machine and a seed.
    pub fn serve_with(
        &mut self,
        start: impl FnMut(Arc<dyn Host<S::Machine>>, &mut S::Machine, u64) -> Arc<dyn TickedService>
        + Send
        + 'static,
    ) {
        assert!(self.services.start.is_none(), "a store has one service");
        self.services.start = Some(Box::new(start));
        self.stores().into_iter().for_each(|id| self.start_service(id));
    }

    /// Runs `call`, which uses the service of a store as a client would, and carries out what the
    /// service does.
    pub fn call(&mut self, id: StoreId, call: impl FnOnce()) -> Result<(), SimFailure> {
        self.show_store(id);
        call();
        self.serve(id)
    }

    /// Returns a function that tells the callbacks of a store's service the time of the simulation.
    pub(crate) fn callback_clock(&self, id: StoreId) -> impl Fn() -> Time + Send + use<S> {
        let served = self.services.running.get(&id);
        let (host, uptime) =
            served.map(|it| (Arc::downgrade(&it.host), it.uptime)).unwrap_or_default();
        move || host.upgrade().map_or(0, |host| host.now().as_micros() as Time - uptime)
    }

    /// Returns the real time since 1970.
    pub fn wall_time(&self) -> Time {
        WALL_START + self.now
    }

    /// Sets a store's wall clock this many microseconds ahead of the real time. That lasts across
    /// restarts.
    pub fn set_clock(&mut self, id: StoreId, error: i64) {
        if error != 0 || self.services.clock_errors.contains_key(&id) {
            self.note(format!("the clock of {id:?} is off by {} ms", error / 1000));
            if error != 0 {
                self.mark_fault();
            }
            self.services.clock_errors.insert(id, error);
        }
    }

    /// Returns the stores whose wall clocks are wrong, or have been.
    pub fn wrong_clocks(&self) -> Vec<StoreId> {
        self.services.clock_errors.keys().copied().collect()
    }

    /// Returns since when [`SimWorld::wrong_clocks`] may have been a majority of the voters.
    pub fn outvoted_at(&self) -> Option<Time> {
        self.services.outvoted_at
    }

    pub(super) fn start_service(&mut self, id: StoreId) {
        let Some(process) = &mut self.hosts[at(id)].process else { return };
        let Some(start) = &mut self.services.start else { return };
        let host = SimHost::new(id, Arc::downgrade(&process.claim));
        let seed = self.services.rng.u64(..);
        let service = start(Arc::clone(&host) as Arc<_>, process.applier.machine_mut(), seed);
        process.has_service = true;

        let uptime = self.services.rng.u64(..ms(1 << 32));
        let served = Served { service, host, uptime, last_tick: self.now, next_tick: Time::MAX };
        self.services.running.insert(id, served);
        self.tick_service_after(id, 1);
    }

    /// Fails the requests of a store that has ended, and breaks its connections.
    pub(super) fn stop_service(&mut self, id: StoreId) {
        let Some(Served { service, host, .. }) = self.services.running.remove(&id) else { return };
        service.stop();

        // A refusal can lead to a further order.
        while let Some(order) = { host.seen.lock().orders.pop() } {
            match order {
                Order::Propose(proposal) => proposal.callback.refuse(Refusal::ShuttingDown),
                Order::Read(_, query) => query.refuse(Refusal::ShuttingDown),
                Order::Tails(order) => order.refuse(),
                Order::Send(..) | Order::MoveVote { .. } | Order::Repair(_) | Order::Unfit(_) => {}
            }
        }

        for other in self.services.running.keys().copied().collect::<Vec<_>>() {
            if let Some(arrival) = self.net.send_unfiltered(self.now, id, other) {
                self.schedule(arrival, other, DueEvent::Service(ServiceEvent::Lost(id)));
            }
        }
    }

    pub(super) fn on_service_event(
        &mut self,
        id: StoreId,
        event: ServiceEvent,
    ) -> Result<(), SimFailure> {
        if let ServiceEvent::Request { from, .. } | ServiceEvent::Reply { from, .. } = event
            && !self.hears(id, from)?
        {
            return Ok(());
        }
        let Some(served) = self.services.running.get(&id) else { return Ok(()) };
        if matches!(event, ServiceEvent::Tick(due) if due != served.next_tick) {
            return Ok(());
        }

        let service = Arc::clone(&served.service);
        self.show_store(id);
        match event {
            ServiceEvent::Tick(_) => self.tick_service(id, &*service),
            ServiceEvent::Request { from, id: number, body } => {
                self.hosts[at(id)].process.iter_mut().for_each(Process::on_forwarded_request);
                service.on_request(from.id, number, body);
            }
            ServiceEvent::Reply { from, id, body } => service.on_reply(from.id, id, body),
            ServiceEvent::Lost(store) => service.on_lost(store),
        }
        Ok(())
    }

    /// Carries out what a store's service has ordered.
    pub(super) fn serve(&mut self, id: StoreId) -> Result<(), SimFailure> {
        while let Some(served) = self.services.running.get(&id) {
            let mut seen = served.host.seen.lock();
            let is_woken = std::mem::take(&mut seen.is_woken);
            let order = (!seen.orders.is_empty()).then(|| seen.orders.remove(0));
            drop(seen);

            if is_woken {
                self.tick_service_after(id, 1);
            }
            match order {
                Some(Order::Propose(Proposal { region, epoch, body, callback })) => {
                    let data = encode(region, epoch, CommandKind::Application, &body);
                    self.propose(id, region, epoch, data, callback)?;
                }
                Some(Order::Read(region, query)) => self.read(id, region, query)?,
                Some(Order::Send(to, packet)) => self.send_packet(id, to, packet),
                Some(Order::MoveVote { region, from, to }) => {
                    self.tell(id, Input::MoveVote { region, from, to })?;
                    self.after(id)?;
                }
                Some(Order::Unfit(stores)) => {
                    self.tell(id, Input::Unfit(stores))?;
                    self.after(id)?;
                }
                Some(Order::Repair(order)) => {
                    self.oracles.on_repair(&order);
                    self.tell(id, Input::Repair(order))?;
                    self.after(id)?;
                }
                Some(Order::Tails(order)) => {
                    self.oracles.on_tail_order(&order);
                    self.tell(id, Input::Tails(order))?;
                    self.after(id)?;
                }
                None => break,
            }
        }
        Ok(())
    }

    /// Moves the clocks of a store's service. Callbacks read them during any event.
    pub(super) fn show_time(&self, id: StoreId) {
        let Some(served) = self.services.running.get(&id) else { return };
        let error = self.services.clock_errors.get(&id).copied().unwrap_or(0);

        let mut seen = served.host.seen.lock();
        seen.now = Duration::from_micros(served.uptime + self.now);
        seen.wall_time = Duration::from_micros(self.wall_time().saturating_add_signed(error));
    }

    /// Updates all that a store's service can see.
    fn show_store(&mut self, id: StoreId) {
        self.show_time(id);
        let (Some(served), Some(process)) = (self.services.running.get(&id), self.process(id))
        else {
            return;
        };

        let mut seen = served.host.seen.lock();
        seen.statuses = process.store.statuses().map(|status| (status.region.id, status)).collect();
        seen.next_version = process.claim.next_version();
        seen.disk = process.store.disk_status();
        // A link that is cut one way is like a closed port: the other end can still connect.
        let contact = |it| Contact::of(!self.net.is_cut(id, it), !self.net.is_cut(it, id));
        seen.running = self.services.running.keys().map(|it| (*it, contact(*it))).collect();

        let is_outvoted = seen.statuses.values().any(|status| {
            let is_wrong = |store: &StoreId| self.services.clock_errors.contains_key(store);
            let wrong = status.region.voters().filter(is_wrong).count();
            2 * wrong > status.region.conf.voters.len()
        });
        drop(seen);
        if is_outvoted {
            self.services.outvoted_at.get_or_insert(self.now);
        }
    }

    fn tick_service(&mut self, id: StoreId, service: &dyn TickedService) {
        if let Some(served) = self.services.running.get_mut(&id) {
            served.last_tick = self.now;
            served.next_tick = Time::MAX;
        }
        let ticks = if service.tick() { 1 } else { IDLE_TICKS };
        self.tick_service_after(id, ticks);
    }

    /// Schedules the next tick for at most this many ticks after the last one.
    fn tick_service_after(&mut self, id: StoreId, ticks: u64) {
        let Some(served) = self.services.running.get_mut(&id) else { return };
        let due = self.now.max(served.last_tick + ticks * self.options.tick);
        if due < served.next_tick {
            served.next_tick = due;
            self.schedule(due, id, DueEvent::Service(ServiceEvent::Tick(due)));
        }
    }

    fn send_packet(&mut self, id: StoreId, to: StoreId, packet: Packet) {
        let Some(claim) = self.process(id).map(|process| &process.claim) else { return };
        let from = Sender { id, start: claim.start(), durable: claim.durable() };
        let (bytes, event) = match packet {
            Packet::Request { id, body } => (body.len(), ServiceEvent::Request { from, id, body }),
            Packet::Reply { id, body } => (body.len(), ServiceEvent::Reply { from, id, body }),
            Packet::Raft(_) => unreachable!("a service sends no messages of Raft"),
        };

        let arrival = self.net.send_packet(self.now, id, to, bytes);
        if let ServiceEvent::Request { id: number, body, .. }
        | ServiceEvent::Reply { id: number, body, .. } = &event
        {
            let kind = std::mem::discriminant(&event);
            self.trace.note_packet(self.now, id, to, (kind, number, body, arrival));
        }
        match arrival {
            Some(arrival) => self.schedule(arrival, to, DueEvent::Service(event)),
            // The sender may notice that its connection is broken, or may have to time out.
            None if self.services.rng.bool() => {
                let noticed = self.now + self.services.rng.u64(..ms(100));
                self.schedule(noticed, id, DueEvent::Service(ServiceEvent::Lost(to)));
            }
            None => {}
        }
    }
}
