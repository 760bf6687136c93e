//! Tries seeds, and counts what happened in them.

use std::collections::BTreeMap;

use raft::RoleKind;

use crate::draw::{Draw, Limits};
use crate::finding::{Finding, play_caught};
use crate::moves::{Action, Move};
use crate::rig::Kind;
use crate::run::Run;

/// How often each thing has happened, so that a pass can say what it covers.
#[derive(Clone, Debug, Default)]
pub struct Tried {
    /// The runs, by their number of servers.
    pub runs: BTreeMap<u64, u64>,
    pub events: BTreeMap<&'static str, u64>,
}

impl Tried {
    pub fn add(&mut self, other: &Tried) {
        other.runs.iter().for_each(|(size, runs)| *self.runs.entry(*size).or_default() += runs);
        other.events.iter().for_each(|(name, count)| self.count(name, *count));
    }

    fn count(&mut self, name: &'static str, count: u64) {
        *self.events.entry(name).or_default() += count;
    }

    fn note(&mut self, run: &Run, moves: &[Move]) {
        let (net, safety) = (&run.net, &run.net.checks.safety);
        let of_moves = |which: fn(&Move) -> bool| moves.iter().filter(|it| which(it)).count();
        let arrived = |kind| net.arrived.get(&kind).copied().unwrap_or(0);
        let leaders = net.nodes.values().filter(|it| it.raw.role() == RoleKind::Leader);
        let events = [
            ("elections won", safety.leaders.len()),
            ("entries committed", safety.committed.len()),
            ("changes of members proposed", of_moves(|it| matches!(it, Move::ChangeMembers(..)))),
            ("reads asked for", net.checks.asked.len()),
            ("snapshots delivered", arrived(Kind::Snapshot)),
            ("transfers delivered", arrived(Kind::TimeoutNow)),
            ("crashes", of_moves(|it| matches!(it, Move::At(Action::Restart, _)))),
            ("stalled disks", of_moves(|it| matches!(it, Move::At(Action::HoldWrites, _)))),
            (
                "stalled state machines",
                of_moves(|it| matches!(it, Move::At(Action::HoldApplies, _))),
            ),
            ("late or repeated messages", of_moves(|it| matches!(it, Move::DeliverOne { .. }))),
            ("runs whose faults end with several leaders", usize::from(leaders.count() > 1)),
        ];
        *self.runs.entry(run.setup.servers).or_default() += 1;
        events.into_iter().for_each(|(name, count)| self.count(name, count as u64));
    }
}

/// Draws and plays the run of a seed, and then ends its faults.
pub fn try_seed(seed: u64, limits: &Limits, tried: &mut Tried) -> Option<Finding> {
    let mut draw = Draw::new(seed, limits);
    let (mut run, mut moves) = (Run::new(&draw.setup), Vec::new());
    for number in 0..=limits.moves {
        if number == limits.moves {
            tried.note(&run, &moves);
        }
        moves.push(if number < limits.moves { draw.next(&run) } else { Move::EndFaults });
        if let Err(failure) = play_caught(&mut run, &moves[number]) {
            return Some(Finding { setup: draw.setup, moves, failure });
        }
    }
    None
}
