//! Shows the simulation of a seed in the lab.

use serde_json::Value;

use crate::chaos::{Cuts, run_recorded};
use crate::page::{PAGE_BYTES_MAX, page_within};
use crate::record::Recorder;

/// Returns a web page for a run. A long run is simulated at least twice, since the first time only
/// counts its events.
pub fn page(seed: u64, cuts: &Cuts) -> String {
    page_within(PAGE_BYTES_MAX, |recorder| record(seed, cuts, recorder))
}

fn record(seed: u64, cuts: &Cuts, recorder: &Recorder) -> Value {
    let ran = run_recorded(seed, cuts, 0, Some(recorder.clone()));
    if let Err(failed) = &ran {
        // The event already shows the time and the store.
        let what = failed.what.lines().next().unwrap_or_default();
        let place = what.split_once(": ").filter(|(place, _)| place.starts_with("at "));
        recorder.violated(place.map_or(what, |(_, what)| what));
    }
    let result = if ran.is_ok() { "No invariant is violated" } else { "An invariant is violated" };
    let again = format!("cargo run --release -p tests --bin sim -- --seed {seed}{cuts}");
    let about = format!("# {result} in this simulation. To repeat it: {again}");
    recorder.data(&format!("seed {seed}"), &about)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_page_shows_clients_and_faults_and_leaves_out_what_does_not_fit() {
        let cuts = Cuts { chaos_ms: Some(500), tail: Some(0), ..Cuts::default() };
        let whole = page(3, &cuts);
        for part in [r#""client":"asks""#, r#""answer":"done""#, r#""fault":true"#] {
            assert!(whole.contains(part), "{part} is missing");
        }

        let bytes_max = whole.len() / 2;
        let shortened = page_within(bytes_max, |recorder| record(3, &cuts, recorder));
        assert!((bytes_max / 2..bytes_max).contains(&shortened.len()), "{}", shortened.len());
    }
}
