//! Functions whose parameters have become generic since release 0.2.0. `.ci/api` can only compare
//! their text, so this file has the compiler check that they still have their old types.

use std::time::Duration;

use benches::store::regions::load::{Load, Run, Shape};
use kv::store::RunningStore;

type GoesOn = fn(u64) -> bool;

const _: fn(&mut Load, &[RunningStore], Shape, usize, GoesOn) -> Run = Load::drive;
const _: fn(&mut Load, &[RunningStore], Shape, usize, Duration) -> Run = Load::during;
const _: fn(&mut Load, &[RunningStore]) = Load::fill;
