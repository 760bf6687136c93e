//! Shrinks a failed run, and explains it.

use std::panic::{AssertUnwindSafe, catch_unwind};

use raft::{RoleKind, Transition};
use raftkv_check::panic_text;
use raftkv_check::shrink::{Attempt, leave_out};

use crate::moves::{Action, Move, Servers, Setting, Setup};
use crate::run::{Failure, Run};

/// A run whose last move fails.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    pub setup: Setup,
    pub moves: Vec<Move>,
    pub failure: Failure,
}

/// Carries out a move, and turns a panic into a failure.
pub fn play_caught(run: &mut Run, step: &Move) -> Result<(), Failure> {
    catch_unwind(AssertUnwindSafe(|| run.play(step)))
        .unwrap_or_else(|panic| Err(Failure::Panic(panic_text(&*panic).to_owned())))
}

impl Finding {
    /// Plays these moves up to the first failure, if there is one.
    pub fn of(setup: &Setup, moves: &[Move]) -> Option<Finding> {
        let mut run = Run::new(setup);
        moves.iter().enumerate().find_map(|(at, step)| {
            let failure = play_caught(&mut run, step).err()?;
            Some(Finding { setup: setup.clone(), moves: moves[..=at].to_vec(), failure })
        })
    }

    /// Returns a run with the same kind of failure, in which no move, pair of moves, server or
    /// option can go.
    pub fn shrunk(mut self) -> Finding {
        leave_out(self.moves.clone(), |moves| match self.like(&self.setup, moves) {
            Some(shorter) => {
                self = shorter;
                Attempt::Fails
            }
            None => Attempt::Differs,
        });

        loop {
            let smaller = self.variations().find_map(|(setup, moves)| self.like(&setup, &moves));
            let Some(smaller) = smaller else { return self };
            self = smaller;
        }
    }

    fn like(&self, setup: &Setup, moves: &[Move]) -> Option<Finding> {
        // Numbers in a panic's text may change as the run shrinks.
        let words = |text: &str| text.replace(char::is_numeric, "");
        Finding::of(setup, moves).filter(|other| match (&self.failure, &other.failure) {
            (Failure::Violation(one), Failure::Violation(other)) => one.property == other.property,
            (Failure::Panic(one), Failure::Panic(other)) => words(one) == words(other),
            (Failure::NoProgress(_), Failure::NoProgress(_)) => true,
            _ => false,
        })
    }

    /// Returns all runs that are one step simpler.
    fn variations(&self) -> impl Iterator<Item = (Setup, Vec<Move>)> {
        let Finding { setup, moves, .. } = self;
        let places = 0..moves.len();
        let pairs = places.clone().flat_map(move |one| (one..moves.len()).map(move |it| [one, it]));
        let except = move |gone: [usize; 2]| {
            let kept = moves.iter().enumerate().filter(|(at, _)| !gone.contains(at));
            kept.map(|(_, step)| step.clone()).collect::<Vec<_>>()
        };
        // A move may only be needed because it shifts the number of a message, or because a later
        // one is larger than necessary.
        let fewer = places.flat_map(move |at| with_one_simpler(except([at, at])));
        let joined = moves.windows(2).enumerate().filter_map(move |(at, pair)| match *pair {
            [Move::Exchange(one, Some(first)), Move::Exchange(other, Some(more))]
                if one == other =>
            {
                Some(
                    [&moves[..at], &[Move::Exchange(one, Some(first + more))], &moves[at + 2..]]
                        .concat(),
                )
            }
            _ => None,
        });
        let simpler = joined.chain(with_one_simpler(moves.clone())).chain(fewer);
        let moves_only = pairs.map(except).chain(simpler);

        let smaller = (1..=setup.servers).filter_map(|n| self.without_server(n));
        let plainer = simpler_setups(setup).into_iter().map(|it| (it, moves.clone()));
        smaller.chain(plainer).chain(moves_only.map(|it| (setup.clone(), it)))
    }

    fn without_server(&self, gone: u64) -> Option<(Setup, Vec<Move>)> {
        let one = |n: u64| (n != gone).then_some(n - u64::from(n > gone));
        let many = |servers: Servers| servers.iter().filter_map(one).collect();
        let renumbered = |step: &Move| {
            Some(match *step {
                Move::Elect(n, with) => Move::Elect(one(n)?, many(with)),
                Move::Exchange(among, rounds) => Move::Exchange(many(among), rounds),
                Move::DeliverOne { from, to, kind, nth } => {
                    Move::DeliverOne { from: one(from)?, to: one(to)?, kind, nth }
                }
                Move::TickAll { ticks, fast } => Move::TickAll { ticks, fast: many(fast) },
                Move::ChangeMembers(n, ref changes, transition) => {
                    let changes = changes.iter().filter_map(|(kind, of)| Some((*kind, one(*of)?)));
                    Move::ChangeMembers(one(n)?, changes.collect(), transition)
                }
                Move::At(action, n) => Move::At(action, one(n)?),
                Move::Between(call, n, other) => Move::Between(call, one(n)?, one(other)?),
                Move::DropMsgs | Move::EndFaults => step.clone(),
            })
        };

        let Setup { servers, voters, .. } = self.setup;
        let voters = voters - u64::from(gone <= voters);
        let setup = Setup { servers: servers - 1, voters, ..self.setup.clone() };
        (voters > 0).then(|| (setup, self.moves.iter().filter_map(renumbered).collect()))
    }

    /// Returns each line of the script, with sentences on what it does.
    pub fn story(&self) -> Vec<(String, String)> {
        let mut run = Run::new(&self.setup);
        let mut lines = vec![(self.setup.to_string(), self.setup.sentence())];
        for step in &self.moves {
            let (before, old_members) = (facts(&run), members(&run));
            _ = play_caught(&mut run, step);

            let mut sentences = vec![step.sentence()];
            sentences.extend(facts(&run).into_iter().filter(|fact| !before.contains(fact)));
            let mut changed = members(&run);
            changed.retain(|it| !old_members.contains(it));
            for alike in changed.chunk_by(|one, other| one.1 == other.1) {
                let on: Servers = alike.iter().map(|(n, _)| *n).collect();
                sentences.push(format!("On {}, the members become {}", on.names(), alike[0].1));
            }
            lines.push((step.to_string(), sentences.join(". ") + "."));
        }
        lines
    }

    /// Returns a line on the log of each server, as it is at the failure.
    pub fn logs(&self) -> Vec<String> {
        let mut run = Run::new(&self.setup);
        self.moves.iter().for_each(|step| _ = play_caught(&mut run, step));

        let logs = run.net.nodes.iter().map(|(n, node)| {
            let raw = &node.raw;
            let entry = |index| raw.term_at(index).map_or("?".into(), |it| format!("{index}@{it}"));
            let entries = Vec::from_iter((1..=raw.last().index).map(entry)).join(" ");
            format!("n{n}: term {}, commit {}, log [{entries}]", raw.term(), raw.commit())
        });
        logs.collect()
    }

    pub fn script(&self) -> String {
        let block = |(line, says): &(String, String)| format!("\n# {says}\n{line}\n----\nok\n");
        let blocks: String = self.story().iter().map(block).collect();
        let failure = self.failure.to_string().replace('\n', " ");
        format!("# A run that `cargo refute` found. There, {failure}.\n{blocks}")
    }
}

/// Returns who leads, what each leader has committed, and whose options the recovery has changed.
fn facts(run: &Run) -> Vec<String> {
    let mut facts = Vec::new();
    for (n, node) in &run.net.nodes {
        let raw = &node.raw;
        if node.config.commit_hints && !run.setup.has(Setting::CommitHints) {
            facts.push(format!("n{n} restarts with commit hints"));
        }
        if raw.role() == RoleKind::Leader {
            facts.push(format!("n{n} leads term {}", raw.term()));
            if let Some(term) = raw.term_at(raw.commit()).filter(|term| *term > 0) {
                facts.push(format!("n{n} has committed entry {} from term {term}", raw.commit()));
            }
        }
    }
    facts
}

fn members(run: &Run) -> Vec<(u64, String)> {
    run.net.nodes.iter().map(|(n, node)| (*n, node.raw.membership().to_string())).collect()
}

fn simpler_setups(setup: &Setup) -> Vec<Setup> {
    let mut setups = vec![
        Setup { voters: setup.servers, ..setup.clone() },
        Setup { election_ticks: Setup::ELECTION_TICKS, ..setup.clone() },
    ];
    for at in 0..setup.settings.len() {
        let mut plainer = setup.clone();
        plainer.settings.remove(at);
        setups.push(plainer);
    }
    setups.retain(|it| it != setup);
    setups
}

fn with_one_simpler(moves: Vec<Move>) -> impl Iterator<Item = Vec<Move>> {
    (0..moves.len()).flat_map(move |at| {
        let replaced = |step| [&moves[..at], &[step], &moves[at + 1..]].concat();
        simpler(&moves[at]).into_iter().map(replaced).collect::<Vec<_>>()
    })
}

fn simpler(step: &Move) -> Vec<Move> {
    let fewer = |servers: Servers| servers.iter().map(move |n| servers.without(n));
    match *step {
        Move::Elect(n, with) => fewer(with).map(|with| Move::Elect(n, with)).collect(),
        Move::Exchange(among, rounds) => {
            let whole = rounds.map(|_| Move::Exchange(among, None));
            fewer(among).map(|among| Move::Exchange(among, rounds)).chain(whole).collect()
        }
        Move::DeliverOne { from, to, kind, nth } => {
            (1..nth).map(|nth| Move::DeliverOne { from, to, kind, nth }).collect()
        }
        Move::TickAll { ticks, fast } => {
            let shorter = (1..ticks).map(|ticks| Move::TickAll { ticks, fast });
            shorter.chain(fewer(fast).map(|fast| Move::TickAll { ticks, fast })).collect()
        }
        Move::ChangeMembers(n, ref changes, transition) => {
            let except = |at: usize| [&changes[..at], &changes[at + 1..]].concat();
            let smaller =
                (0..changes.len()).map(|at| Move::ChangeMembers(n, except(at), transition));
            let plain = Move::ChangeMembers(n, changes.clone(), Transition::Auto);
            // The run may only need some entry.
            let write = Move::At(Action::Propose, n);
            [write, plain].into_iter().filter(|it| it != step).chain(smaller).collect()
        }
        Move::At(..) | Move::Between(..) | Move::DropMsgs | Move::EndFaults => Vec::new(),
    }
}
