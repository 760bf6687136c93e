//! What each survivor does for a repair: it carries out the orders, and says what it has.

use std::collections::BTreeSet;
use std::sync::Arc;

use raft::{LogId, NodeId};
use raftstore::identity::Contact;
use raftstore::store::repair::Report;
use raftstore::store::tail::{Tail, TailOrder};
use raftstore::{Refusal, RegionId, StoreId};

use super::messages::{Inventory, Question, Replica};
use super::{Repairs, checksum};
use crate::command::answer::{Answer, Error};
use crate::engine::RegionState;
use crate::engine::rows::ledger::{self, Facts};
use crate::machine::callback::KvCallback;
use crate::service::context::courier::invalid;

impl Repairs {
    /// Answers a question on this store.
    pub(crate) fn serve(self: &Arc<Self>, body: &[u8], callback: KvCallback) {
        let fenced = match self.obey(body) {
            Ok(fenced) => fenced,
            Err(why) => return callback.answer(Err(why)),
        };

        // The loop reports after the fence, so it has taken all that the lost stores have sent.
        let repairs = Arc::clone(self);
        self.context.host.tails(TailOrder::Report(Box::new(move |reports| {
            callback.answer(repairs.inventory(fenced, reports).map(|it| it.wrap()));
        })));
    }

    /// Carries out the orders in a question, and returns all stores that are fenced.
    fn obey(&self, body: &[u8]) -> Answer<BTreeSet<StoreId>> {
        let host = &self.context.host;
        let Question { to, fence, orders, commits } = Question::decode(body).map_err(invalid)?;
        if to != host.store() || host.disk_status().is_hung {
            return Err(Refusal::Timeout.into());
        }

        let fenced = self.fence(&fence)?;
        commits.into_iter().for_each(|(id, entry)| host.tails(TailOrder::Commit(id, entry)));
        orders.into_iter().for_each(|order| host.repair(order));
        Ok(fenced)
    }

    pub(super) fn fence(&self, stores: &BTreeSet<StoreId>) -> Answer<BTreeSet<StoreId>> {
        self.context.host.fence(stores).map_err(|why| Error::Rejected(why.to_string()))
    }

    fn inventory(
        &self,
        fenced: BTreeSet<StoreId>,
        reports: Vec<(Report, Tail)>,
    ) -> Answer<Inventory> {
        // A store that runs has the first region.
        if reports.is_empty() {
            return Err(Refusal::Timeout.into());
        }
        let context = &self.context;
        let directory = checksum(&context.shared.directory.read());
        let mut inventory =
            Inventory { start: self.start, directory, fenced, ..Inventory::default() };

        inventory.replicas.extend(self.unopened(&reports));
        for (report, tail) in reports {
            let id = report.region.id;
            inventory.replicas.push(context.with_data(id, |data| Replica {
                report,
                is_open: true,
                is_retired: Facts::of(data).is_some_and(|facts| facts.is_retired),
                homes: ledger::homes(data, id).into_iter().collect(),
                tail: Some(tail),
                last_child:
                    Facts::of(data).map(|it| RegionId(it.last_child)).filter(|id| id.0 != 0),
            }));
        }

        for (store, contact) in context.signs_of_life(&context.status(RegionId::FIRST)?.region) {
            inventory.met.insert(store);
            inventory.heard.extend(contact.is_alive().then_some(store));
            if let Contact::Hidden(address) = contact {
                inventory.hidden.insert(store, address);
            }
        }
        Ok(inventory)
    }

    /// Returns the data that none of the reported replicas holds.
    fn unopened(&self, reports: &[(Report, Tail)]) -> Vec<Replica> {
        let filled = reports.iter().filter(|(it, _)| it.commit > 0);
        let filled = BTreeSet::from_iter(filled.map(|(it, _)| it.region.id));
        let mut states = self.context.reader.read(|state| state.regions());
        states.retain(|it| it.applied.index > 0 && !filled.contains(&it.region.id));

        let store = self.context.store();
        let report = |RegionState { region, applied: LogId { term, index }, .. }| {
            // A learner of the parent has the data too, but no peer that a row could name.
            let peer = region.peer_on(store).map(|it| it.id).or(NodeId::new(u64::MAX))?;
            Some(Report {
                store,
                peer,
                term,
                commit: index,
                applied: index,
                is_leader: false,
                region,
            })
        };
        states.into_iter().filter_map(report).map(Replica::unopened).collect()
    }
}
