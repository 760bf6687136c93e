//! Chooses the next membership change.
//!
//! This only depends on the region, and on the leader's view of its members. New stores start
//! as learners. After catching up, a learner can replace a voter in a single step, through a
//! joint configuration (T§4.2.1).
//!
//! Unless `replicas` was chosen, a leader with fewer than three voters makes it three, as soon as three
//! staying stores are ready. That is one change, and [`Region::change_members`] then records the number.
//!
//! No step leads to voters of which only a minority is ready. They could commit nothing, not even
//! the change that would undo the step.

use std::cmp::Ordering;

use raft::{ConfChange, ConfChangeKind, ConfChangeSingle, NodeId};

use super::{Region, VOTERS_MIN, is_quorum};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Health {
    /// The store responds, and has almost all log entries.
    pub(crate) is_ready: bool,
    /// The store has been silent for so long that it may be replaced.
    pub(crate) is_dead: bool,
    /// Other regions still need the store, so it must remain a member.
    pub(crate) is_retained: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum MemberStep {
    Change(ConfChange),
    Transfer(NodeId),
}

impl MemberStep {
    pub(crate) fn change(changes: &[(ConfChangeKind, NodeId)]) -> MemberStep {
        let single = |&(kind, node): &(ConfChangeKind, NodeId)| ConfChangeSingle { kind, node };
        let changes = changes.iter().map(single).collect();
        MemberStep::Change(ConfChange { changes, ..ConfChange::default() })
    }

    /// Returns the members of which a majority must work after this step: the new voters, or the
    /// new leader. Returns `None` if the step only concerns learners.
    pub(crate) fn relies_on(&self, region: &Region) -> Option<Vec<NodeId>> {
        let changes = match self {
            MemberStep::Transfer(to) => return Some(vec![*to]),
            MemberStep::Change(change) => &change.changes,
        };

        let mut voters = region.conf.voters.clone();
        for ConfChangeSingle { kind, node } in changes {
            voters.retain(|id| id != node);
            if *kind == ConfChangeKind::AddNode {
                voters.push(*node);
            }
        }
        (voters != region.conf.voters).then_some(voters)
    }

    /// Returns the learners that get a vote.
    pub(crate) fn promoted(&self) -> impl Iterator<Item = NodeId> {
        let changes = match self {
            MemberStep::Change(change) => &change.changes[..],
            MemberStep::Transfer(_) => &[],
        };
        changes.iter().filter(|it| it.kind == ConfChangeKind::AddNode).map(|it| it.node)
    }

    /// Returns whether the region can still commit after this step, if only the members for which
    /// `works` is true respond.
    pub(crate) fn keeps_quorum(&self, region: &Region, works: impl Fn(NodeId) -> bool) -> bool {
        self.relies_on(region).is_none_or(|all| !all.is_empty() && is_quorum(&all, works))
    }
}

/// Returns the members that keep the region from its desired state because they aren't ready.
pub(crate) fn awaited(
    region: &Region,
    mut leader: NodeId,
    is_ready: impl Fn(NodeId) -> bool,
) -> Vec<NodeId> {
    // Skip the steps that are possible without them.
    let mut region = region.clone();
    let health = |id| Health { is_ready: is_ready(id), ..Health::default() };
    loop {
        let change = match next_step(&region, leader, health) {
            Some(MemberStep::Transfer(to)) => {
                leader = to;
                continue;
            }
            Some(MemberStep::Change(change)) => change,
            None if region.conf.voters_outgoing.is_empty() => break,
            None => ConfChange::leave_joint(),
        };
        if region.change_members(&change).is_err() {
            break;
        }
    }

    let wanted = next_step(&region, leader, |_| Health { is_ready: true, ..Health::default() });
    let mut members = wanted.and_then(|step| step.relies_on(&region)).unwrap_or_default();
    members.retain(|id| !is_ready(*id));
    members
}

/// Returns the next change for the leader (`me`), or `None` if the region is in its desired state
/// or has to wait for a member. A change that has to wait holds up no other.
pub(crate) fn next_step(
    region: &Region,
    me: NodeId,
    health: impl Fn(NodeId) -> Health,
) -> Option<MemberStep> {
    use ConfChangeKind::{AddLearnerNode, AddNode, RemoveNode};
    let (voters, learners) = (&region.conf.voters, &region.conf.learners);
    if !region.conf.voters_outgoing.is_empty() {
        // Raft takes care of this.
        return None;
    }
    let stays = |id: &NodeId| region.peer(*id).is_some_and(|peer| !peer.is_leaving);
    let is_ready = |id: &NodeId| health(*id).is_ready;
    let change = |changes: &[(ConfChangeKind, NodeId)]| {
        let step = MemberStep::change(changes);
        step.keeps_quorum(region, |id| id == me || is_ready(&id)).then_some(step)
    };

    let is_member = |id: &NodeId| voters.contains(id) || learners.contains(id);
    let peers = || region.peers.iter().map(|peer| peer.id);
    if let Some(new) = peers().find(|id| stays(id) && !is_member(id)) {
        return change(&[(AddLearnerNode, new)]);
    }

    let is_able = |id: &NodeId| stays(id) && (*id == me || is_ready(id));
    let spares = || learners.iter().copied().filter(is_able);
    let spare = spares().next();
    // Two voters fail with either store, so the second only gets its vote together with the third.
    let missing =
        (VOTERS_MIN as usize).saturating_sub(voters.iter().filter(|id| is_able(id)).count());
    let can_grow = region.may_grow() && (1..=spares().count()).contains(&missing);
    // Dead voters first, since losing another one could cost us the quorum.
    let others = || voters.iter().copied().filter(|id| *id != me);
    let mut gone =
        others().filter(|id| health(*id).is_dead).chain(others().filter(|id| !stays(id)));
    let step = match (voters.len() as u64).cmp(&region.replicas) {
        _ if !stays(&me) => {
            let next = others().find(|id| stays(id) && is_ready(id));
            next.map(MemberStep::Transfer).or_else(|| change(&[(AddNode, spare?)]))
        }
        _ if can_grow => change(&Vec::from_iter(spares().take(missing).map(|id| (AddNode, id)))),
        Ordering::Greater => {
            let mut surplus =
                gone.chain(others().find(|id| !is_ready(id))).chain(others().next_back());
            surplus.find_map(|id| change(&[(AddLearnerNode, id)]))
        }
        Ordering::Less => spare.and_then(|spare| change(&[(AddNode, spare)])),
        Ordering::Equal => gone.find_map(|id| change(&[(AddNode, spare?), (AddLearnerNode, id)])),
    };

    let may_leave = |id: &NodeId| !stays(id) && !voters.contains(id) && !health(*id).is_retained;
    // After a repair, a learner may stem from a plan that was lost.
    let surplus = peers().chain(learners.iter().copied()).find(may_leave);
    step.or_else(|| change(&[(RemoveNode, surplus?)]))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::StoreChange;
    use crate::region::StoreId;

    fn id(id: u64) -> NodeId {
        NodeId::new(id).expect("not zero")
    }

    fn region(stores: u64) -> Region {
        let founders: Vec<StoreId> = (1..=stores).map(StoreId).collect();
        Region { version: crate::VERSION, ..Region::first(&founders) }
    }

    fn join(region: &mut Region, start: u64, replaces: Option<u64>) {
        let (address, replaces) = ("a:1".to_owned(), replaces.map(StoreId));
        region.change_stores(&StoreChange::Join { start, address, replaces }).expect("possible");
    }

    /// Applies steps until none are left, and returns the leader. We assume that the stores in
    /// `dead` don't respond.
    fn settle(region: &mut Region, leader: u64, dead: &[u64]) -> u64 {
        settle_with(region, leader, dead, true)
    }

    fn settle_with(region: &mut Region, mut leader: u64, dead: &[u64], may_replace: bool) -> u64 {
        let alive = |of: &NodeId| !dead.contains(&of.get());
        let health = |of| Health {
            is_ready: alive(&of),
            is_dead: may_replace && !alive(&of),
            is_retained: false,
        };
        for _ in 0..50 {
            match next_step(region, id(leader), health) {
                None if region.conf.voters_outgoing.is_empty() => return leader,
                None => region.change_members(&ConfChange::leave_joint()).expect("it is joint"),
                Some(MemberStep::Transfer(to)) => leader = to.get(),
                Some(MemberStep::Change(change)) => {
                    region.change_members(&change).expect("possible");
                }
            }
            for half in [&region.conf.voters, &region.conf.voters_outgoing] {
                assert!(
                    half.iter().filter(|id| alive(id)).count() * 2 > half.len() || half.is_empty()
                );
            }
            assert!(region.conf.voters.contains(&id(leader)));
        }
        panic!("there is always another step: {region:?}");
    }

    fn voters(region: &Region) -> Vec<u64> {
        region.voters().map(|store| store.0).collect()
    }

    #[test]
    fn a_spare_store_learns_and_replaces_one_that_dies() {
        let mut region = region(3);
        join(&mut region, 7, None);
        assert_eq!(settle(&mut region, 1, &[]), 1);
        assert_eq!((voters(&region), &region.conf.learners[..]), (vec![1, 2, 3], &[id(4)][..]));
        settle(&mut region, 1, &[2]);
        assert_eq!((voters(&region), &region.conf.learners[..]), (vec![1, 3, 4], &[id(2)][..]));
    }

    #[test]
    fn a_leader_hands_over_before_it_leaves() {
        let mut region = region(3);
        join(&mut region, 7, Some(1));
        assert_eq!(settle(&mut region, 1, &[]), 2);
        assert_eq!((voters(&region), region.peers.len()), (vec![2, 3, 4], 3));
    }

    #[test]
    fn a_store_that_must_stay_for_now_holds_up_no_other_removal() {
        let mut region = region(3);
        for (start, store) in [(7, 4), (8, 5)] {
            join(&mut region, start, None);
            settle(&mut region, 1, &[]);
            assert!(region.has_member_on(StoreId(store)));
        }
        for store in [4, 5] {
            region.change_stores(&StoreChange::Leave(StoreId(store))).expect("three stay");
        }

        let next = |retained: &[u64]| {
            let is_retained = |of: NodeId| retained.contains(&of.get());
            let health =
                |of| Health { is_ready: true, is_dead: false, is_retained: is_retained(of) };
            next_step(&region, id(1), health)
        };
        assert_eq!(next(&[4]), Some(MemberStep::change(&[(ConfChangeKind::RemoveNode, id(5))])));
        assert_eq!(next(&[4, 5]), None);
    }

    #[test]
    fn a_third_store_that_never_runs_does_not_make_the_second_a_voter() {
        let mut region = region(1);
        for start in [7, 8] {
            join(&mut region, start, None);
        }
        settle(&mut region, 1, &[3]);
        assert_eq!((voters(&region), region.replicas), (vec![1], 1));
        settle(&mut region, 1, &[]);
        assert_eq!((voters(&region), region.replicas), (vec![1, 2, 3], 3));
    }

    #[test]
    fn the_only_store_can_be_replaced() {
        let mut region = region(1);
        join(&mut region, 7, Some(1));
        assert_eq!(settle(&mut region, 1, &[]), 2);
        assert_eq!((voters(&region), region.peers.len()), (vec![2], 1));
    }

    /// Whichever stores fail, every request must complete as long as a majority is alive.
    #[test]
    fn every_change_completes_and_keeps_a_quorum() {
        for seed in 0..2000 {
            let mut rng = fastrand::Rng::with_seed(seed);
            let (mut region, mut leader) = (region(rng.u64(1..=5)), 1);
            for start in 1..12 {
                let store = StoreId(rng.u64(1..region.next_store));
                let change = match rng.u8(..5) {
                    0 | 1 => {
                        join(&mut region, start, rng.bool().then_some(store.0));
                        continue;
                    }
                    2 => StoreChange::Leave(store),
                    3 => StoreChange::Keep(store),
                    _ => StoreChange::Replicas(rng.u64(1..=5)),
                };
                // Not all of these are possible.
                let _ = region.change_stores(&change);
                let minority = (region.conf.voters.len() - 1) / 2;
                let others =
                    region.conf.voters.iter().map(|id| id.get()).filter(|of| *of != leader);
                let dead: Vec<u64> = others.take(rng.usize(..=minority)).collect();
                leader = settle(&mut region, leader, &dead);
            }
            leader = settle(&mut region, leader, &[]);
            let staying = region.peers.iter().filter(|peer| !peer.is_leaving).count() as u64;
            assert!(region.conf.voters.contains(&id(leader)), "seed {seed}");
            let expected = region.replicas.min(staying);
            assert_eq!(region.conf.voters.len() as u64, expected, "seed {seed}: {region:?}");
        }
    }

    /// Several requests arrive at once, while a minority is down but not yet given up on.
    #[test]
    fn shrinking_keeps_a_quorum_or_names_the_stores_it_waits_for() {
        let mut waits = 0;
        for seed in 0..2000 {
            let mut rng = fastrand::Rng::with_seed(seed);
            let stores = rng.u64(3..=7);
            let mut region = region(stores);
            let down: Vec<u64> = (0..(stores - 1) / 2).map(|_| rng.u64(2..=stores)).collect();

            let replicas = rng.u64(1..stores);
            region.change_stores(&StoreChange::Replicas(replicas)).expect("enough stores");
            for _ in replicas..stores {
                let leave = StoreChange::Leave(StoreId(rng.u64(1..=stores)));
                region.change_stores(&leave).expect("enough stores");
            }
            let is_done = |region: &Region| {
                region.conf.voters.len() as u64 == replicas
                    && region.peers.iter().all(|peer| !peer.is_leaving)
            };

            let awaited = awaited(&region, id(1), |of| !down.contains(&of.get()));
            let leader = settle_with(&mut region, 1, &down, false);
            assert_eq!(is_done(&region), awaited.is_empty(), "seed {seed}: {region:?}");
            waits += awaited.len().min(1);

            settle(&mut region, leader, &[]);
            assert!(is_done(&region), "seed {seed}: {region:?}");

            // The choice only lasts if it was more than the removals required.
            let is_spent = region.peers.len() as u64 == replicas;
            let leader = region.conf.voters[0].get();
            (1..=3).for_each(|start| join(&mut region, start, None));
            settle(&mut region, leader, &[]);
            let expected = if is_spent { replicas.max(VOTERS_MIN) } else { replicas };
            assert_eq!(region.conf.voters.len() as u64, expected, "seed {seed}: {region:?}");
        }
        assert!(waits > 100, "only {waits} changes had to wait");
    }
}
