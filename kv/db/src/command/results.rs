//! What a region tells a router besides the results of operations. The encoding of a [`Response`] has
//! no place for it, so it travels as a further [`OpResult::Integer`].

use raft::Index;

use crate::command::{OpResult, Response};

/// The response to a [`Step::Lock`](super::step::Step::Lock) or a
/// [`Step::Try`](super::step::Step::Try).
#[derive(Debug)]
pub(crate) enum Locked {
    /// The index of the lock, and the results that its share would have.
    Held(Index, Vec<OpResult>),
    /// The session has executed the request before, with these results. Nothing was locked.
    Executed(Vec<OpResult>),
    /// The home has this other generation. Nothing was locked.
    Outdated(u64),
}

/// No lock has this index.
const OUTDATED: Index = Index::MAX;

impl Locked {
    pub(crate) fn wrap(self) -> Response {
        let (index, mut results) = match self {
            Locked::Held(index, results) => (index, results),
            Locked::Executed(results) => (0, results),
            Locked::Outdated(generation) => (OUTDATED, vec![OpResult::Count(generation)]),
        };
        results.insert(0, OpResult::Integer(index.cast_signed()));
        Response { results }
    }

    pub(crate) fn of(Response { mut results }: Response) -> Option<Locked> {
        let &OpResult::Integer(index) = results.first()? else { return None };
        results.remove(0);
        Some(match index.cast_unsigned() {
            0 => Locked::Executed(results),
            OUTDATED => match results[..] {
                [OpResult::Count(generation)] => Locked::Outdated(generation),
                _ => return None,
            },
            index => Locked::Held(index, results),
        })
    }
}

/// The response to a router's read.
#[derive(Debug)]
pub(crate) struct Marked {
    pub(crate) results: Vec<OpResult>,
    /// Changes with every write to what was read.
    pub(crate) mark: u64,
}

impl Marked {
    pub(crate) fn wrap(mut self) -> Response {
        self.results.push(OpResult::Integer(self.mark.cast_signed()));
        Response { results: self.results }
    }

    #[inline]
    pub(crate) fn of(Response { mut results }: Response) -> Option<Marked> {
        let OpResult::Integer(mark) = results.pop()? else { return None };
        Some(Marked { results, mark: mark.cast_unsigned() })
    }
}
