//! Fault tolerance of simulated and real clusters.

#[macro_use]
mod basic;
mod batches;
mod checks;
mod costs;
mod damage;
mod effects;
mod failover;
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
mod proposals;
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
