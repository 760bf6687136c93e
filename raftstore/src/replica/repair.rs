//! Continues a cluster from its last store, with the steps of `store::repair`.

use std::thread::sleep;
use std::time::Instant;

use super::{PAUSE, Replica};
use crate::internal::versions::REPAIR_VERSION;
use crate::region::RegionId;
use crate::state::{ReplicaError, State};
use crate::store::RegionStatus;
use crate::store::internal::{Force, Repair, Report, is_lost};

/// Stores that are running get this many election timeouts to connect and to elect a leader.
const SILENT_TIMEOUTS: u32 = 10;

impl<S: State> Replica<S> {
    /// Makes this store the only member, after all others were lost for good. Stores that join
    /// afterwards take over their votes.
    ///
    /// **Acknowledged commands may be lost.** The cluster goes on with the state that
    /// [`Replica::read_stale`] shows, and uses the later indexes again. This store refuses the lost
    /// ones from now on. Keep them stopped, since they could form a majority among themselves, but
    /// keep their directories for [`salvage`](super::ReplicaBuilder::salvage).
    ///
    /// This first waits for ten election timeouts. It does nothing if there is a leader then, or if
    /// the transport has a connection to another store.
    pub fn continue_alone(&self) -> Result<(), ReplicaError> {
        sleep(SILENT_TIMEOUTS * self.election_timeout);
        // Waits until all that is committed has been applied.
        self.read_stale(|_| ())?;

        self.check_alone().map_err(ReplicaError::Invalid)?;
        self.force_alone().map_err(ReplicaError::RepairIncomplete)
    }

    fn check_alone(&self) -> Result<(), String> {
        let status = self.status();
        if let Some(leader) = status.leader {
            return Err(format!("store {leader} leads the cluster, so it needs no repair"));
        }
        if let Some((store, _)) = self.node.links().into_iter().find(|(_, is_up)| *is_up) {
            return Err(format!("store {store} is still connected. Stop all stores but one"));
        }
        if status.region.version < REPAIR_VERSION {
            return Err("this store has never seen all stores run a release that can repair".into());
        }
        Ok(())
    }

    /// Repeats the order until this store leads. It ignores an order whose report is outdated.
    fn force_alone(&self) -> Result<(), String> {
        let (host, own) = (self.service.host(), self.node.store());
        let deadline = Instant::now() + self.timeout + SILENT_TIMEOUTS * self.election_timeout;
        while Instant::now() < deadline && !self.node.is_ended() {
            let report = Report::of(own, self.status());
            if report.is_leader && report.region.voters().eq([own]) {
                return Ok(());
            }

            let others = report.region.peers.iter().map(|it| it.store).filter(|it| *it != own);
            let fenced = host.fence(&others.collect()).map_err(|why| why.to_string())?;
            let reports = std::slice::from_ref(&report);
            if report.applied == report.commit && is_lost(reports, &fenced) {
                let force = Force::new(&report, reports, fenced.len() as u64);
                host.repair(Repair::Force(Box::new(force)));
            }
            sleep(PAUSE);
        }
        Err(host.why_stopped().unwrap_or_else(|| "this store has not become the leader".into()))
    }

    fn status(&self) -> RegionStatus {
        self.node.status(RegionId::FIRST).expect("a replica has the first region")
    }
}
