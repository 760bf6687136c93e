//! Clients whose pipelines and scripts span regions, and which use no sessions. They thus share
//! batches, and each checks that it gets the results of its own request.
//!
//! A write increments two counters of its client and two that all clients share, and then reads the
//! first one again.

use std::cell::Cell;
use std::ops::RangeInclusive;
use std::rc::Rc;

use bytes::Bytes;
use kv_db::redis::script::Script;
use kv_db::{Answer, Op, OpResult, Program, Request};

use crate::clients::TestClient;

/// Between the keys at which regions split, and outside of the ranges that other clients scan.
const PLACES: [&str; 5] = ["b", "h", "n", "t", "zy"];
const SHARED: [&str; 2] = ["d hot", "y hot"];

/// Its keys are its arguments, of which it may only declare some.
const SCRIPT: &str = "local counts = {}
    for at, key in ipairs(ARGV) do counts[at] = redis.call('incr', key) end
    return {ok = table.concat(counts, ' ') .. ' ' .. redis.call('get', ARGV[1])}";

pub(crate) struct PipelineClient {
    rng: fastrand::Rng,
    keys: [Bytes; 4],
    /// What its own counters may be, since some outcomes are unknown.
    own: RangeInclusive<i64>,
    /// The highest shared count that any client has seen.
    highest: Rc<Cell<i64>>,
    /// The same when the request was sent.
    floor: i64,
    is_write: bool,
}

impl PipelineClient {
    pub(crate) fn new(number: usize, highest: Rc<Cell<i64>>, seed: u64) -> PipelineClient {
        let mut rng = fastrand::Rng::with_seed(seed);
        let mut own =
            |name| format!("{} {name} {number}", PLACES[rng.usize(..PLACES.len())]).into();
        let keys = [own("data"), own("flag"), SHARED[0].into(), SHARED[1].into()];
        PipelineClient { rng, keys, own: 0..=0, highest, floor: 0, is_write: false }
    }

    /// Replaces some increments with computed commands. The clock stands still while a program runs, so
    /// this pipeline is never cut, and takes effect whole.
    fn mix(&mut self, request: &Request) -> Program {
        let (mut ops, mut scripts) = (Vec::new(), Vec::new());
        for op in &request.ops {
            match op {
                Op::Add { key, .. } if self.rng.bool() => {
                    let args = vec!["INCRBYFLOAT".into(), key.clone(), "1".into()];
                    scripts.push((
                        Script::add_slot(&mut ops),
                        Script::command(vec![key.clone()], args),
                    ));
                }
                op => ops.push(op.clone()),
            }
        }
        Program::new(ops, scripts, /* is_transaction */ false)
    }
}

impl TestClient for PipelineClient {
    fn next(&mut self) -> Option<Request> {
        (self.is_write, self.floor) = (self.rng.u8(..4) > 0, self.highest.get());
        let op = |key: Bytes| if self.is_write { Op::add(key, 1) } else { Op::get(key) };
        let ops = self.keys.clone().map(op).into_iter().chain([Op::get(self.keys[0].clone())]);
        Some(Request::new(ops.collect()))
    }

    fn as_program(&mut self, request: &Request) -> Option<Program> {
        match if self.is_write { self.rng.u8(..12) } else { u8::MAX } {
            0 | 1 if cfg!(feature = "stores") => {
                let declared = self.rng.choice([0, 2, 4, 4]).unwrap_or_default();
                Some(Program::eval(SCRIPT, self.keys[..declared].to_vec(), self.keys.to_vec()))
            }
            // Without Lua, a program of plain commands has the same reads, checks and writes.
            0 | 1 => Some(Program::new(request.ops.clone(), Vec::new(), true)),
            2 | 3 => Some(self.mix(request)),
            _ => None,
        }
    }

    fn told(&mut self, answer: &Answer) -> Result<(), String> {
        let (step, (least, most)) = (i64::from(self.is_write), self.own.clone().into_inner());
        let results = match answer {
            Ok(response) => &response.results,
            Err(why) => {
                self.own = least..=most + step * i64::from(why.is_unknown());
                return Ok(());
            }
        };

        let Some(&[data, flag, one, other, again]) = numbers(results).as_deref() else {
            return Err(format!("a pipeline gets the results of another: {results:?}"));
        };
        if data != flag || data != again || one != other {
            return Err(format!("a pipeline is torn or out of order: {results:?}"));
        }
        if !self.own.contains(&(data - step)) || one - step < self.floor {
            let (own, floor) = (&self.own, self.floor);
            return Err(format!(
                "a write is lost or repeated: {results:?} after {own:?} and {floor}"
            ));
        }

        self.own = data..=most + step;
        self.highest.set(self.highest.get().max(one));
        Ok(())
    }
}

/// Returns the counts in the results of a request, including the encoded replies of a program.
fn numbers(results: &[OpResult]) -> Option<Vec<i64>> {
    let mut numbers = Vec::new();
    for result in results {
        match result {
            OpResult::Integer(number) => numbers.push(*number),
            OpResult::Value(None) => numbers.push(0),
            OpResult::Value(Some(text)) => {
                for word in
                    str::from_utf8(text).ok()?.split_whitespace().filter(|it| !it.starts_with('$'))
                {
                    numbers.push(word.parse().ok()?);
                }
            }
            _ => return None,
        }
    }
    Some(numbers)
}
