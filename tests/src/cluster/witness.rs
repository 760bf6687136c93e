//! Works out in which order a simulated cluster with several regions has executed its writes.
//!
//! A single state machine applies the entries of all regions, in the order in which any store first
//! did. A transaction counts at its commit. The result is only a hint for the linearizability check.

use std::collections::{BTreeMap, BTreeSet};

use kv_db::command::summary::{StepSummary, committed_locks};
use kv_db::{KvCallback, KvMachine, Op, OpResult, Request, Session};
use raft::{Entries, Entry, LogId, Run};
use raftstore::command::Command;
use raftstore::{Machine, Region, RegionId};

/// Returns the writes without the retries in sessions. A transaction across regions has the
/// writes of its whole batch, in order only for each key.
pub(super) fn executed(first: Region, entries: &[(RegionId, LogId, Entry)]) -> Vec<Request> {
    let mut machine = KvMachine::in_memory();
    machine.create(first);

    let mut shares = BTreeMap::<_, Vec<Op>>::new();
    let mut commands = BTreeSet::new();
    let mut requests = Vec::new();
    for (region, at, entry) in entries {
        let Some(results) = apply(&mut machine, *region, *at, entry) else { continue };
        let Ok(command) = Command::decode(&entry.data) else { continue };

        match StepSummary::of(command.body) {
            Some(StepSummary::Lock { share, .. }) => {
                _ = shares.insert((*region, at.index), share.ops);
            }
            Some(StepSummary::Commit { lock }) if results == [OpResult::Exists(true)] => {
                let locks = committed_locks(command.body).into_iter().chain([(*region, lock)]);
                requests.push(Request::new(
                    locks.filter_map(|it| shares.remove(&it)).flatten().collect(),
                ));
            }
            Some(_) => {}
            None => {
                let request = Request::decode(&entry.data.slice_ref(command.body)).ok();
                requests.extend(request.filter(|request| match request.session {
                    Some(Session::Command { id, sequence }) => commands.insert((id, sequence)),
                    _ => true,
                }));
            }
        }
    }
    requests.retain(|request| !request.ops.iter().all(Op::is_read_only));
    requests
}

/// Returns the results of an entry, unless it's refused.
fn apply(
    machine: &mut KvMachine,
    region: RegionId,
    at: LogId,
    entry: &Entry,
) -> Option<Vec<OpResult>> {
    machine.applied(region)?;
    let (callback, answer) = KvCallback::pair();
    machine.proposed(region, at, callback);
    machine.apply(region, &Run::new(at.term, at.index, vec![entry.clone()]).map(Entries::from)?);
    Some(answer.try_recv().ok()?.ok()?.results)
}
