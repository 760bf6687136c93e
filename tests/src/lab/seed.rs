//! Shows the simulation of a seed in the lab.

use crate::chaos::{Cuts, run_recorded};
use crate::record::Recorder;

/// From the start and from the end of a long run.
const PAGE_EVENTS: [usize; 2] = [2000, 18_000];

/// Returns a web page for a run. This runs the seed twice, since it first needs to know the
/// number of events.
pub fn page(seed: u64, cuts: &Cuts) -> String {
    let record = |gap| {
        let recorder = Recorder::without(gap);
        let ran = run_recorded(seed, cuts, 0, Some(recorder.clone()));
        (recorder, ran)
    };
    let [first, last] = PAGE_EVENTS;
    let (counted, _) = record(0..usize::MAX);
    let (recorder, ran) = record(first..counted.count().saturating_sub(last));
    if let Err(failed) = &ran {
        // The event already shows the time and the store.
        let what = failed.what.lines().next().unwrap_or_default();
        let place = what.split_once(": ").filter(|(place, _)| place.starts_with("at "));
        recorder.violated(place.map_or(what, |(_, what)| what));
    }
    let result = if ran.is_ok() { "No invariant is violated" } else { "An invariant is violated" };
    let again = format!("cargo run --release -p tests --bin sim -- --seed {seed}{cuts}");
    let about = format!("# {result} in this simulation. To repeat it: {again}");
    super::page(&[recorder.data(&format!("seed {seed}"), &about)], false)
}
