//! An operator who asks any store, may name the wrong ones, and then does what the messages say.

use std::collections::BTreeSet;

use kv_db::service::repair::{Appraisal, Progress};
use kv_db::{Answer, Error, KvCallback};
use raftstore::StoreId;

use super::{GRACE, LossRun};
use crate::cluster::ClusterBackend as _;
use crate::time::{Time, ms};

/// From the last fault to the end of a repair, which is 50 election timeouts.
const REPAIR_WITHIN: Time = ms(5000);

struct Operator {
    through: StoreId,
    named: BTreeSet<StoreId>,
    accepts_loss: bool,
    /// The interruptions that may still come.
    faults: u8,
    /// Links are cut, until a message points to them.
    has_cuts: bool,
}

impl LossRun<'_> {
    /// Looks at the preview, and then repairs.
    pub(super) fn operate(&mut self) -> Result<Appraisal, String> {
        let mut operator = self.draw_operator();
        self.pass(GRACE)?;
        self.note_first_tail();

        let Appraisal { regions, prices, .. } = self.repeat(&mut operator)?;
        self.listed = Some(regions.into_iter().map(|(region, _)| region).collect());
        self.promised = prices.keys().copied().filter(|id| prices[id].is_lossless).collect();

        self.saved = self.saved_from_survivors()?;

        // The preview asks for the stores that no survivor knows.
        operator.named.extend(&self.run.lost);
        (operator.accepts_loss, operator.faults) = (true, self.rng.u8(..3));
        let earlier = self.repairs;
        let findings = self.repeat(&mut operator)?;

        // A region can be repaired, and then be refused because its survivor is lost too.
        let repaired = &self.sim().world().oracles().repaired[earlier..];
        let repaired = BTreeSet::from_iter(repaired.iter().map(|it| it.region));
        let refused = || {
            findings.regions.iter().filter(|it| it.1.is_refusal() && !repaired.contains(&it.0.id))
        };
        for (number, call) in self.calls.iter().enumerate().filter(|(_, it)| it.is_excused) {
            let is_served = !call.keys.iter().any(|key| refused().any(|it| it.0.contains(key)));
            self.halved.extend(is_served.then_some(number));
        }
        Ok(findings)
    }

    fn draw_operator(&mut self) -> Operator {
        let survivors = self.survivors();
        let (through, others) = (survivors[0], &survivors[1..]);

        let mut named = self.run.lost.clone();
        match self.rng.u8(..6) {
            0 => named.extend(others),
            1 => named.extend(self.rng.choice(&survivors)),
            2 => _ = named.pop_last(),
            _ => {}
        }

        // One store can reach the others but not be reached, or the other way round.
        let has_cuts = !others.is_empty() && self.rng.u8(..3) == 0;
        if has_cuts {
            self.count("link cut one way", 1);
            let (one, is_deaf) = (survivors[self.rng.usize(..2)], self.rng.bool());
            for other in survivors.iter().copied().filter(|other| *other != one) {
                let (from, to) = if is_deaf { (other, one) } else { (one, other) };
                self.sim().world_mut().cut(from, to);
            }
        }
        Operator { through, named, accepts_loss: false, faults: 0, has_cuts }
    }

    /// Repeats the command until it ends.
    fn repeat(&mut self, operator: &mut Operator) -> Result<Appraisal, String> {
        loop {
            let calm_from = self.calm_from;
            let answer = self.ask(operator)?;
            self.check_fences()?;

            let is_late =
                calm_from.is_some_and(|at| at + REPAIR_WITHIN < self.run.cluster.now() + GRACE);
            match answer.as_ref().map(|it| (&it.progress, it)) {
                _ if calm_from != self.calm_from => {}
                Ok((Progress::Done | Progress::Needless | Progress::Planned, it)) => {
                    return Ok(it.clone());
                }
                _ if is_late => return Err(format!("the repair doesn't end: {answer:?}")),
                Ok((Progress::Blocked(why), _)) | Err(Error::Rejected(why)) => {
                    self.follow(why, operator)?;
                }
                _ => {}
            }
        }
    }

    /// Takes one step, and turns to any store after an interruption.
    fn ask(&mut self, operator: &mut Operator) -> Result<Answer<Appraisal>, String> {
        let (callback, answer) = KvCallback::pair();
        let mut callback = Some(callback);
        self.sim().with_service(operator.through, &mut |service| {
            if let Some(callback) = callback.take() {
                service.repair(operator.named.clone(), operator.accepts_loss, callback);
            }
        });

        let mut steps = 0;
        while steps < 15 || answer.is_empty() {
            steps += 1;
            self.step(6)?;
            // Just after a further loss, stores still drop replicas as they were told before it.
            let is_calm = self.calm_from.is_some_and(|at| at < self.run.cluster.now() + GRACE / 2);
            if operator.accepts_loss && self.saved.is_empty() && is_calm {
                self.saved = self.saved_from_survivors()?;
            }

            if operator.faults > 0 && self.rng.u16(..500) == 0 {
                operator.faults -= 1;
                self.interrupt()?;
                operator.through = self.survivors()[0];
                operator.named.extend(&self.run.lost);
            }
        }
        answer.recv().map_err(|_| "a repair gets no answer".to_owned())
    }

    /// Takes the way out that a refusal names.
    fn follow(&mut self, why: &str, operator: &mut Operator) -> Result<(), String> {
        let store = why.split([' ', ';']).rev().find_map(|word| word.parse().ok()).map(StoreId);
        let store = store.ok_or_else(|| format!("a refusal names no store: {why}"))?;
        // A store that has just died is still heard for a moment, which the program waits out.
        let is_lost = self.run.lost.contains(&store);

        if why.contains("leave it out") {
            if !is_lost {
                self.count("living store named", 1);
                operator.named.remove(&store);
            }
        } else if why.contains("ask it with --address") {
            self.count("other store asked", 1);
            operator.through = if is_lost { operator.through } else { store };
        } else if why.contains("name it too") {
            operator.named.insert(store);
        } else if why.contains("can reach each other") {
            if std::mem::take(&mut operator.has_cuts) {
                self.sim().world_mut().heal();
                self.calm_from = Some(self.run.cluster.now() + GRACE);
                self.served.clear();
                // The next elections may commit changes of members, which would outdate a preview.
                self.pass(GRACE)?;
            }
        } else if !why.contains("repeat this") {
            return Err(format!("a refusal names no way out: {why}"));
        }
        Ok(())
    }

    fn check_fences(&mut self) -> Result<(), String> {
        for store in self.survivors() {
            let Some(process) = &self.sim().world().host(store).process else { continue };
            let fenced = process.claim.fence(&BTreeSet::new()).map_err(|why| why.to_string())?;
            if let Some(living) = fenced.difference(&self.run.lost).next() {
                return Err(format!("a repair gives up a living store: {living:?}"));
            }
        }
        Ok(())
    }
}
