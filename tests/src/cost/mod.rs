//! What requests cost in simulated time, messages, syncs and bytes: `cargo sim --cost`.
//!
//! The stores are the database's, with their services and all of a server's settings. Disks and links take
//! time, and so does each step of a thread, but the same whatever its work is. So the same code has the
//! same figures on any machine, and they leave out CPU time.
//! `tests/costs.txt` records the default table.

mod cases;
mod run;
mod table;
mod totals;

use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;

pub use self::cases::CostOptions;
use self::table::Row;
pub use self::table::{CostChanges, Costs};
pub use self::totals::Totals;

/// Simulates the cases of these options, on all cores. Fails if one of them would be too long.
pub fn measure(options: &CostOptions) -> Result<Costs, String> {
    let cases = options.cases()?;
    let next = AtomicUsize::new(0);
    let work = || {
        let mut rows = Vec::new();
        loop {
            let at = next.fetch_add(1, Ordering::Relaxed);
            let Some(case) = cases.get(at) else { return rows };
            // The table has one line for a failure.
            let figures = run::figures(case).map_err(|why| why.replace('\n', " "));
            rows.push((at, Row { case: case.to_string(), figures }));
        }
    };

    let cores = thread::available_parallelism().map_or(1, usize::from);
    let mut rows: Vec<_> = thread::scope(|scope| {
        let workers: Vec<_> = (0..cores).map(|_| scope.spawn(work)).collect();
        let joined = workers.into_iter().map(thread::ScopedJoinHandle::join);
        joined.flat_map(|it| it.unwrap_or_else(|panic| std::panic::resume_unwind(panic))).collect()
    });
    rows.sort_by_key(|(at, _)| *at);
    Ok(Costs(rows.into_iter().map(|(_, row)| row).collect()))
}
