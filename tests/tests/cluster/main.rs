//! Fault tolerance of simulated and real clusters.

/// Declares two tests for each scenario: on simulated clusters, and with real threads.
macro_rules! on_both_backends {
    ($($scenario:ident: $sim:ident, $threads:ident;)*) => {
        on_both_backends! { seeds = 20; $($scenario: $sim, $threads;)* }
    };
    (seeds = $seeds:literal; $($scenario:ident: $sim:ident, $threads:ident;)*) => {
        $(#[test]
        fn $sim() {
            crate::basic::sim($seeds, $scenario);
        }

        #[test]
        fn $threads() {
            crate::basic::threads($scenario);
        })*
    };
}

mod basic;
mod batches;
mod failures;
mod half_broken;
mod handover;
mod history;
mod latency;
#[cfg(feature = "stores")]
mod lua;
mod machines;
mod members;
mod mistakes;
mod outages;
mod raw;
mod reads;
mod regions;
mod repair;
mod reports;
mod restore;
mod routing;
mod scenario;
mod sim;
mod slow;
mod snapshots;
mod space;
mod split_faults;
mod splits;
mod stop;
mod suite;
mod time;
