//! Shows the simulation of a seed in the lab.

use std::ops::Range;

use crate::chaos::{Cuts, run_recorded};
use crate::record::Recorder;

/// From the start and from the end of a long run.
const PAGE_EVENTS: [usize; 2] = [2000, 10_000];

/// Larger files are slow to open.
const PAGE_BYTES_MAX: usize = 4 << 20;

/// Returns a web page for a run. This runs the seed at least twice, since it first needs to know
/// the number of events.
pub fn page(seed: u64, cuts: &Cuts) -> String {
    page_within(seed, cuts, PAGE_BYTES_MAX)
}

/// Returns a page with as many events as fit into `bytes_max`, up to [`PAGE_EVENTS`].
fn page_within(seed: u64, cuts: &Cuts, bytes_max: usize) -> String {
    let counted = Recorder::without(0..usize::MAX);
    // The next run has the same outcome.
    let _ = run_recorded(seed, cuts, 0, Some(counted.clone()));

    let mut shown = PAGE_EVENTS;
    loop {
        let [first, last] = shown;
        let page = page_without(seed, cuts, first..counted.count().saturating_sub(last));
        if page.len() < bytes_max || last == 0 {
            return page;
        }
        shown = shown.map(|events| events * (bytes_max * 9 / 10) / page.len());
    }
}

fn page_without(seed: u64, cuts: &Cuts, gap: Range<usize>) -> String {
    let recorder = Recorder::without(gap);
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
    super::page(&[recorder.data(&format!("seed {seed}"), &about)], false)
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
        let shortened = page_within(3, &cuts, bytes_max);
        assert!((bytes_max / 2..bytes_max).contains(&shortened.len()), "{}", shortened.len());
    }
}
