//! The checks of the stages of the core. `tests/course/stages` says what each one requires.
//!
//! A check must accept every solution that the paper and the text of the stage allow. So it runs
//! real servers, gives them time, and never compares their messages with ours.

mod commit;
mod election;
mod follower;
mod log;
mod members;
mod prevote;
mod random;
mod reads;
mod replication;
mod snapshots;
mod terms;

use raft::ConfState;

use crate::common::build::voters;
use crate::common::ids;
use crate::group::Group;
use crate::peer;
use crate::verdict::Check;

/// Lists checks under the names of their functions.
macro_rules! named {
    ($($check:ident),+ $(,)?) => {
        pub(super) const CHECKS: &[(&str, crate::verdict::Check)] = &[$((stringify!($check), $check)),+];
    };
}

use named;

pub(crate) fn by_name(name: &str) -> Option<Check> {
    let tables = [
        election::CHECKS,
        terms::CHECKS,
        log::CHECKS,
        follower::CHECKS,
        replication::CHECKS,
        commit::CHECKS,
        peer::CHECKS,
        #[cfg(feature = "sim")]
        crate::store::CHECKS,
        snapshots::CHECKS,
        reads::CHECKS,
        members::CHECKS,
        prevote::CHECKS,
        random::CHECKS,
    ];
    tables.into_iter().flatten().find(|(known, _)| *known == name).map(|(_, check)| *check)
}

/// Starts voters 1 to 3, and the learners 4 and 5.
fn with_learners() -> Group {
    Group::prepared(5, |_, setup| setup.members(voters(&[1, 2, 3])).learners(&[4, 5]))
}

/// Starts the voter 1, and the learner 2.
fn sole_voter() -> Group {
    Group::prepared(2, |_, setup| setup.members(voters(&[1])).learners(&[2]))
}

/// Starts a group that is changing from the voters 1, 2, 3 to 1, 4, 5.
fn joint() -> Group {
    changing(&[1, 2, 3], &[1, 4, 5])
}

fn changing(old: &[u64], new: &[u64]) -> Group {
    let joint = || ConfState { voters_outgoing: ids(old), ..voters(new) };
    Group::prepared(5, |_, setup| setup.members(joint()))
}

/// Starts a group that is changing from the voters 1, 2, 3 to 3, 4, 5. Server 2 will be a learner.
fn leaving() -> Group {
    let (voters_outgoing, learners_next) = (ids(&[1, 2, 3]), ids(&[2]));
    let joint = ConfState { voters_outgoing, learners_next, ..voters(&[3, 4, 5]) };
    Group::prepared(5, |_, setup| setup.members(joint.clone()))
}

/// Groups that have every kind of member between them. Server 1 votes in each.
const SHAPES: [fn() -> Group; 6] =
    [|| Group::new(1), || Group::new(2), sole_voter, with_learners, joint, leaving];

/// A way to start a group, servers to cut off, and whether server 1 and the rest are a quorum.
type QuorumCase = (fn() -> Group, &'static [u64], bool);

const MAJORITIES: [QuorumCase; 12] = [
    (|| Group::new(3), &[], true),
    (|| Group::new(3), &[3], true),
    (|| Group::new(3), &[2, 3], false),
    (|| Group::new(1), &[], true),
    (|| Group::new(5), &[2, 3], true),
    (|| Group::new(5), &[3, 4, 5], false),
    (|| Group::new(4), &[4], true),
    (|| Group::new(4), &[3, 4], false),
    (|| Group::new(2), &[2], false),
    (|| Group::new(7), &[2, 4, 6], true),
    (|| Group::new(7), &[2, 3, 4, 5], false),
    (|| Group::prepared(5, |_, setup| setup.members(voters(&[1, 4, 5]))), &[4], true),
];

const MEMBERSHIPS: [QuorumCase; 11] = [
    (with_learners, &[3, 4, 5], true),
    (with_learners, &[2, 3], false),
    (joint, &[3, 5], true),
    (joint, &[2, 3], false),
    (joint, &[4, 5], false),
    (|| changing(&[1, 2, 3], &[1]), &[2, 3], false),
    (|| changing(&[1], &[1, 2, 3]), &[2, 3], false),
    (leaving, &[3], true),
    (leaving, &[2, 5], true),
    (leaving, &[4, 5], false),
    (sole_voter, &[2], true),
];
