//! Clients that repeat one request each, some of them greedy. The others must not notice those.

use crossbeam::channel::Receiver;
use kv_db::Program;
use kv_db::command::RESPONSE_BYTES_MAX;
use kv_db::{Answer, Error, KvCallback, Op, OpResult, Request};
use raftstore::{Region, RegionId, StoreId, Unknown};

use super::{GRACE, Meter, STEP, TroubleRun, count};
use crate::cluster::{ClusterBackend as _, SimCluster};
use crate::time::{Time, ms};

/// Answers are collected this often.
const POLL: Time = 500;

/// Long enough for some dozen transactions in a row.
const MEASURE: Time = ms(300);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Owed {
    Success,
    KnownOutcome,
    /// Anything but `OOM`.
    Room,
    Nothing,
}

pub(super) struct Client {
    through: StoreId,
    ops: Vec<Op>,
    is_script: bool,
    owed: Owed,
    /// The shortest time between two requests, and the earliest for the next.
    period: Time,
    due: Time,
    /// With the time at which it was sent.
    in_flight: Option<(Time, Receiver<Answer>)>,
    latencies: Vec<Time>,
}

impl Client {
    /// Returns a client that writes these keys, leaves no data, and must always succeed.
    pub(super) fn writing(through: StoreId, keys: &[&[u8]]) -> Client {
        let write = |key: &&[u8]| [Op::put(key.to_vec(), "crowd"), Op::delete(key.to_vec())];
        let ops = keys.iter().flat_map(write).collect();
        Client {
            through,
            ops,
            is_script: false,
            owed: Owed::Success,
            period: 0,
            due: 0,
            in_flight: None,
            latencies: Vec::new(),
        }
    }

    /// Returns a client that fills the log, but leaves no data.
    pub(super) fn filling(through: StoreId, key: &[u8], bytes: usize) -> Client {
        let ops = vec![Op::put(key.to_vec(), vec![b'x'; bytes]), Op::delete(key.to_vec())];
        Client { ops, owed: Owed::Room, ..Client::writing(through, &[]) }
    }

    /// Returns a client whose reply is too large.
    pub(super) fn huge(through: StoreId, keys: [&[u8]; 2]) -> Client {
        const BYTES: usize = 32 << 10;
        let mut client = Client::writing(through, &keys);
        let reads = vec![Op::get(keys[0].to_vec()); RESPONSE_BYTES_MAX / BYTES + 1];
        client
            .ops
            .splice(..1, [Op::put(keys[0].to_vec(), vec![0; BYTES])].into_iter().chain(reads));
        client.excused()
    }

    /// Returns a client whose checks each depend on the one before, in the other of two regions. That
    /// takes longer than its timeout, but the outcome must be known.
    pub(super) fn endless(through: StoreId, prefixes: [&[u8]; 2]) -> Client {
        let key = |link: u8| [prefixes[usize::from(link % 2)], &[link]].concat();
        let link = |at| {
            let check = Op::Check { key: key(at).into(), value: None, expires: -2, dependent: 1 };
            [check, Op::put(key(at + 1), "")]
        };
        let ops =
            (0..u8::MAX).flat_map(link).chain((0..=u8::MAX).map(key).map(Op::delete)).collect();
        Client { ops, owed: Owed::KnownOutcome, ..Client::writing(through, &[]) }
    }

    pub(super) fn also_deleting(mut self, key: Option<&[u8]>) -> Client {
        self.ops.extend(key.map(|key| Op::delete(key.to_vec())));
        self
    }

    pub(super) fn excused(self) -> Client {
        Client { owed: Owed::Nothing, ..self }
    }

    pub(super) fn script(self) -> Client {
        Client { is_script: true, ..self }
    }

    pub(super) fn paced(self, period: Time) -> Client {
        Client { period, ..self }
    }

    pub(super) fn longest(&self) -> Time {
        self.latencies.iter().copied().max().unwrap_or(0)
    }

    fn send(&mut self, sim: &mut SimCluster) {
        let now = sim.now();
        self.due = now + self.period;
        sim.with_service(self.through, &mut |service| {
            let (ops, (callback, answer)) = (self.ops.clone(), KvCallback::pair());
            match self.is_script {
                true => service.run_program(Program::new(ops, Vec::new(), true), callback),
                false => service.execute([(Request::new(ops), callback)]),
            }
            self.in_flight = Some((now, answer));
        });
    }

    fn poll(&mut self, now: Time, meter: &mut Meter) -> Result<(), String> {
        let has_ended = |(sent, answer): &mut (Time, Receiver<Answer>)| {
            !answer.is_empty() || now >= *sent + 4 * GRACE
        };
        let Some((sent, answer)) = self.in_flight.take_if(has_ended) else { return Ok(()) };
        let (answer, late) = (answer.try_recv(), Unknown::Deadline.into());
        let error = answer.as_ref().map_or(Some(&late), |answer| answer.as_ref().err());
        meter.count_request(sent, now - sent, error);
        self.latencies.push(now - sent);

        let (first, through) = (&self.ops[0], self.through);
        match answer {
            Err(_) => {
                return Err(format!(
                    "a client gets no answer: {first:?} through {through:?} at {sent} us"
                ));
            }
            Ok(Err(why))
                if self.owed == Owed::Success
                    || (self.owed == Owed::KnownOutcome && why.is_unknown())
                    || (self.owed == Owed::Room && why == Error::OutOfMemory) =>
            {
                return Err(format!(
                    "a bystander gets {why:?}: {first:?} through {through:?} at {sent} us"
                ));
            }
            Ok(Ok(it))
                if self.owed != Owed::Nothing
                    && it.results.iter().any(|it| matches!(it, OpResult::Failed(_))) =>
            {
                return Err(format!(
                    "a bystander gets the failure of another: {first:?} at {sent} us"
                ));
            }
            Ok(_) => {}
        }
        Ok(())
    }

    fn take_median(&mut self) -> Time {
        let mut latencies = std::mem::take(&mut self.latencies);
        latencies.sort_unstable();
        latencies[latencies.len() / 2]
    }
}

/// Returns a key in a region, which no other kind of client uses.
pub(super) fn key_in(region: &Region, name: &str) -> Vec<u8> {
    [&region.start_key, &b"\0"[..], name.as_bytes()].concat()
}

impl TroubleRun<'_> {
    /// Lets these clients send for a while, and no others.
    pub(super) fn run_crowd(&mut self, crowd: &mut [Client], time: Time) -> Result<(), String> {
        for _ in 0..time.div_ceil(STEP) {
            self.step_crowd(crowd, /* may_send */ true)?;
        }
        Ok(())
    }

    pub(super) fn drain_crowd(&mut self, crowd: &mut [Client]) -> Result<(), String> {
        while crowd.iter().any(|client| client.in_flight.is_some()) {
            self.step_crowd(crowd, false)?;
        }
        Ok(())
    }

    fn step_crowd(&mut self, crowd: &mut [Client], may_send: bool) -> Result<(), String> {
        for _ in 0..STEP / POLL {
            let sim = self.run.cluster.sim_mut().ok_or("not a simulation")?;
            for client in crowd.iter_mut() {
                let polled = client.poll(sim.now(), &mut self.run.meter);
                self.run.meter.tolerate(polled)?;
                if may_send && client.in_flight.is_none() && client.due <= sim.now() {
                    client.send(sim);
                }
            }
            self.run.driver.drain_or_idle(&mut self.run.cluster, POLL)?;
        }
        self.judge_step()
    }

    /// Returns the regions with room for keys that fit a condition, in random order.
    pub(super) fn some_regions(&mut self, fits: impl Fn(&Self, &Region) -> bool) -> Vec<Region> {
        let all = self.truth.regions.iter().filter(|it| it.id != RegionId::FIRST && fits(self, it));
        let mut regions: Vec<Region> = all.map(|region| Region::clone(region)).collect();
        self.rng.shuffle(&mut regions);
        regions
    }

    /// Checks that a client of two healthy regions doesn't suffer from one of a slow or lost region.
    pub(super) fn judge_neighbors(&mut self, is_lost: bool) -> Result<(), String> {
        let bad = self.some_regions(|run, it| !run.truth.is_healthy_region(it));
        let good = self.some_regions(|run, it| {
            run.truth.blocked_at(it.id).is_none_or(|at| at + GRACE <= run.truth.now)
        });
        let through = self.rng.choice(self.truth.healthy_stores().collect::<Vec<_>>());
        let ([bad, ..], [one, other, ..], Some(through)) = (&bad[..], &good[..], through) else {
            return Ok(());
        };

        let mut crowd =
            vec![Client::writing(through, &[&key_in(one, "own"), &key_in(other, "own")])];
        self.run_crowd(&mut crowd, MEASURE)?;
        self.drain_crowd(&mut crowd)?;
        let before = crowd[0].take_median();

        let (shared, far) = (key_in(one, "shared"), key_in(bad, "far"));
        crowd.push(Client::writing(through, &[&shared, &far]).excused());
        if is_lost {
            crowd.push(Client::writing(through, &[&shared, &far]).script().excused());
            crowd.push(Client::writing(through, &[&shared]).script());
        }
        self.run_crowd(&mut crowd, 3 * MEASURE)?;
        self.drain_crowd(&mut crowd)?;

        count(
            &mut self.run.chaos.injected,
            if is_lost { "judged: beside a lost region" } else { "judged: beside a slow region" },
        );
        match crowd[0].take_median() {
            after if after > 3 * before => {
                Err(format!("another region slows a request: from {before} to {after} us"))
            }
            _ => Ok(()),
        }
    }
}
