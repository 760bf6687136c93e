//! Records the order in which commands are applied.
//!
//! Searching for a valid order takes exponential time in the number of unanswered commands, while
//! verifying the order of the log takes one pass.

use std::collections::BTreeSet;
use std::fmt::{self, Debug};
use std::io::{self, Read, Write};

use raftstore::State;

use super::answers::StateEvent;
use crate::linearizability::{CallOutcome, History};

/// A state whose commands begin with their position in the history, see [`numbered`].
#[derive(Clone, Default, PartialEq)]
pub(crate) struct Ordered<S> {
    pub(super) state: S,
    pub(super) order: Vec<usize>,
}

impl<S: Debug> Debug for Ordered<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.state.fmt(f)
    }
}

impl<S: State> State for Ordered<S> {
    const IS_COMPARABLE: bool = S::IS_COMPARABLE;

    type Answer = S::Answer;

    fn apply(&mut self, mut command: &[u8]) -> S::Answer {
        self.order.push(read_number(&mut command).expect("every command is numbered"));
        self.state.apply(command)
    }

    fn save(&self, out: &mut dyn Write) -> io::Result<()> {
        out.write_all(&self.order.len().to_le_bytes())?;
        self.order.iter().try_for_each(|at| out.write_all(&at.to_le_bytes()))?;
        self.state.save(out)
    }

    fn load(saved: &mut dyn Read) -> io::Result<Ordered<S>> {
        let count = read_number(saved)?;
        let order = (0..count).map(|_| read_number(saved)).collect::<io::Result<_>>()?;
        Ok(Ordered { state: S::load(saved)?, order })
    }
}

pub(super) fn numbered(position: usize, command: &[u8]) -> Vec<u8> {
    [&position.to_le_bytes(), command].concat()
}

fn read_number(from: &mut dyn Read) -> io::Result<usize> {
    let mut bytes = [0; size_of::<usize>()];
    from.read_exact(&mut bytes)?;
    Ok(usize::from_le_bytes(bytes))
}

/// Applies the commands in this order. Returns the state, if that respects real time and gives all
/// answers.
pub(super) fn replay<S: State<Answer: PartialEq>>(
    history: &History<StateEvent, Option<S::Answer>>,
    order: &[usize],
) -> Option<S> {
    let mut state = S::default();
    let mut applied = BTreeSet::new();
    let mut now = 0;
    for &position in order {
        let call = &history.calls()[position];
        let StateEvent::Command(command) = &call.op else { return None };
        let expected = Some(state.apply(command));
        now = call.invoked.max(now);

        let fits = match &call.outcome {
            CallOutcome::Answered { at, answer } => now < *at && *answer == expected,
            CallOutcome::Unknown => true,
            CallOutcome::Refused => false,
        };
        if !fits || !applied.insert(position) {
            return None;
        }
    }

    let mut others = history.calls().iter().enumerate().filter(|(at, _)| !applied.contains(at));
    let is_incomplete = others
        .any(|(_, call)| matches!(call.outcome, CallOutcome::Answered { answer: Some(_), .. }));
    (!is_incomplete).then_some(state)
}
