//! Splits a [`Cluster`] into regions, and spreads keys evenly over them.

use std::time::{Duration, Instant};

use bytes::Bytes;
use crossbeam::channel::unbounded;
use raftstore::{RegionId, StoreId};

use super::cluster::{Cluster, ClusterError, LocalStore, PATIENCE};
use crate::command::answer::Answer;
use crate::machine::callback::KvCallback;
use crate::service::RegionInfo;

/// More regions would have the same [`spread_key`] at their start.
pub const REGIONS_MAX: u16 = 50_000;

const SPLITS_IN_FLIGHT: usize = 256;

/// The planner runs several times within this period.
const STILL: Duration = Duration::from_secs(1);
const LOOK_PERIOD: Duration = Duration::from_millis(50);
const SETTLE_TIMEOUT: Duration = Duration::from_secs(300);

/// Returns a key that starts with `place`. Random places fall evenly into the regions that
/// a local cluster's `split` creates.
#[must_use]
pub fn spread_key(place: u16, rest: impl std::fmt::Display) -> Bytes {
    format!("bench:{place:04x}:{rest}").into()
}

/// Returns the first key of the region with this number, counting from 0.
fn bound(number: usize, regions: usize) -> Bytes {
    spread_key(((number << 16) / regions) as u16, "")
}

impl<S: LocalStore> Cluster<S> {
    /// Splits the [keys](spread_key) into this many equal regions, and waits until all have leaders
    /// and nothing moves. With one region, the cluster stays as it is.
    pub fn split(&self, regions: u16) -> Result<(), ClusterError> {
        let regions = usize::from(regions);
        if regions <= 1 {
            return Ok(());
        }

        // A region splits once at a time, so each round halves all of them.
        let mut stride = regions.next_power_of_two() / 2;
        while stride > 0 {
            let numbers = (stride..regions).step_by(2 * stride);
            self.split_at(numbers.map(|number| bound(number, regions)).collect())?;

            // A region starts on the stores of its parent, so spreading a few saves many moves.
            if stride == 1 || (64..128).contains(&(regions / stride)) {
                self.settle(STILL)?;
            }
            stride /= 2;
        }
        Ok(())
    }

    fn split_at(&self, mut keys: Vec<Bytes>) -> Result<(), ClusterError> {
        let (sender, answers) = unbounded();
        let (mut in_flight, mut progress) = (0, Instant::now());
        while in_flight > 0 || !keys.is_empty() {
            while in_flight < SPLITS_IN_FLIGHT
                && let Some(key) = keys.pop()
            {
                let (sender, asked) = (sender.clone(), key.clone());
                let callback = KvCallback::new(move |it: Answer| drop(sender.send((asked, it))));
                self.stores()[0].service().split(key, callback);
                in_flight += 1;
            }

            let (key, answer) = answers.recv().expect("this function holds a sender");
            in_flight -= 1;
            match answer {
                Ok(_) => progress = Instant::now(),
                Err(why) if progress.elapsed() > PATIENCE => {
                    return Err(ClusterError::Request(why));
                }
                // A split can safely be repeated.
                Err(_) => keys.push(key),
            }
        }
        Ok(())
    }

    /// Waits until all regions have leaders and their planned members, and have kept them for
    /// `still`. Returns the time of the last change.
    pub fn settle(&self, still: Duration) -> Result<Instant, ClusterError> {
        let start = Instant::now();
        let (mut changed, mut before) = (start, Vec::new());
        while changed.elapsed() < still {
            if start.elapsed() > SETTLE_TIMEOUT {
                return Err(ClusterError::Restless);
            }
            std::thread::sleep(LOOK_PERIOD);

            let regions = self.stores()[0].service().regions();
            let now: Vec<(RegionId, u64, Option<StoreId>)> = (regions.iter())
                .map(|info| (info.region.id, info.region.epoch.conf_ver, info.leader))
                .collect();
            if now != before || !regions.iter().all(is_in_place) {
                (changed, before) = (Instant::now(), now);
            }
        }
        Ok(changed)
    }
}

fn is_in_place(info: &RegionInfo) -> bool {
    let RegionInfo { region, wanted, leader, pending, .. } = info;
    let has_members = region.id == RegionId::FIRST
        || (region.voters().count() == wanted.len()
            && region.voters().all(|store| wanted.contains(&store)));
    leader.is_some() && pending.is_empty() && has_members
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn regions_get_equal_shares_of_the_places() {
        for regions in [2, 3, 100, usize::from(REGIONS_MAX)] {
            let bounds: Vec<Bytes> = (1..regions).map(|number| bound(number, regions)).collect();
            let mut counts = vec![0; regions];
            for key in (0..=u16::MAX).map(|place| spread_key(place, "x")) {
                counts[bounds.partition_point(|bound| *bound <= key)] += 1;
            }

            let share = (1 << 16) / regions;
            assert!(counts.iter().all(|count| (share..=share + 1).contains(count)), "{regions}");
        }
    }
}
