//! Records the order in which commands are applied.
//!
//! Searching for a valid order takes exponential time in the number of unanswered commands, while
//! verifying the order of the log takes one pass.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::fmt::{self, Debug};
use std::io::{self, Read, Write};

use raftstore::State;

use super::answers::StateEvent;
use crate::linearizability::{CallOutcome, History};

thread_local! {
    /// A store creates its state with `default()`, so there is no other way to hear from it.
    pub(super) static NOTICES: RefCell<Vec<Notice>> = const { RefCell::new(Vec::new()) };
}

/// What the tested state has done during a step of the simulation.
pub(super) enum Notice {
    Saved {
        commands: usize,
        bytes: Vec<u8>,
    },
    /// It never sees the simulated disk, so no fault excuses this.
    Failed(String),
}

fn note_error(method: &str, error: &io::Error) {
    NOTICES.with_borrow_mut(|all| all.push(Notice::Failed(format!("`{method}` fails: {error}"))));
}

/// A state whose commands begin with their position in the history, see [`numbered`].
#[derive(Clone, Default, PartialEq)]
pub(crate) struct Ordered<S> {
    pub(super) state: S,
    /// Each command's position, and its index in the log.
    pub(super) order: Vec<(usize, u64)>,
}

impl<S: Debug> Debug for Ordered<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.state.fmt(f)
    }
}

impl<S: State> State for Ordered<S> {
    const IS_COMPARABLE: bool = S::IS_COMPARABLE;
    const VERSION: u32 = S::VERSION;

    type Answer = S::Answer;

    fn apply(&mut self, _: &[u8]) -> S::Answer {
        unreachable!("a store calls `apply_at`")
    }

    fn apply_at(&mut self, index: u64, mut command: &[u8]) -> S::Answer {
        self.order.push((read_number(&mut command).expect("every command is numbered"), index));
        self.state.apply_at(index, command)
    }

    fn end_batch(&mut self) -> io::Result<()> {
        self.state.end_batch().inspect_err(|error| note_error("end_batch", error))
    }

    fn save(&self, out: &mut dyn Write) -> io::Result<()> {
        out.write_all(&self.order.len().to_le_bytes())?;
        for &(position, index) in &self.order {
            out.write_all(&position.to_le_bytes())?;
            out.write_all(&(index as usize).to_le_bytes())?;
        }

        // The store would retry for ever, and the test would pass without a single save.
        let mut saved = Vec::new();
        self.state.save(&mut saved).expect("`save` must be able to write to memory");
        let notice = Notice::Saved { commands: self.order.len(), bytes: saved.clone() };
        NOTICES.with_borrow_mut(|all| all.push(notice));
        out.write_all(&saved)
    }

    fn load(_: &mut dyn Read) -> io::Result<Ordered<S>> {
        unreachable!("a store calls `load_at`")
    }

    fn load_at(&self, index: u64, saved: &mut dyn Read) -> io::Result<Ordered<S>> {
        let count = read_number(saved)?;
        let order = (0..count).map(|_| Ok((read_number(saved)?, read_number(saved)? as u64)));
        let order = order.collect::<io::Result<_>>()?;

        let mut own = Vec::new();
        saved.read_to_end(&mut own)?;
        let state = self.state.load_at(index, &mut &own[..]);
        Ok(Ordered { state: state.inspect_err(|error| note_error("load", error))?, order })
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
    order: &[(usize, u64)],
) -> Option<S> {
    let mut state = S::default();
    let mut applied = BTreeSet::new();
    let mut now = 0;
    for &(position, index) in order {
        let call = &history.calls()[position];
        let StateEvent::Command(command) = &call.op else { return None };
        let expected = Some(state.apply_at(index, command));
        state.end_batch().ok()?;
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
