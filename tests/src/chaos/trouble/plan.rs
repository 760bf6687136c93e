//! What a seed determines about a run with ordinary trouble.
//!
//! It has three to seven stores, some with unequal memory or with zones, or it grows from fewer. An
//! election timeout is 100 ms.

use std::collections::BTreeMap;

use kv_db::service::Zone;
use raft::ReadMode;
use raftstore::StoreId;

use super::episodes::Episode;
use super::half::HalfBroken;
use super::unequal::{MEMORY_MAX, SMALL_MEMORY_MAX};
use crate::chaos::faults::ChaosPlan;
use crate::chaos::regions::SPLIT_KEYS;
use crate::chaos::{REGION_SEEDS, REPAIR_SEEDS};
use crate::cluster::StoreProfile;
use crate::sim::SimOptions;
use crate::time::ms;

/// Including those that join.
const STORES_MAX: u64 = 9;

/// Prefixes among the split keys, outside of the ranges that clients scan.
pub(super) const SPARE_KEYS: [&str; 6] = ["a", "c", "g", "m", "u", "zz"];

/// What must occur in the seeds with ordinary trouble: each episode, and a case for each oracle.
pub const TROUBLE_KINDS: &[&str] = &[
    "judged: balance of a region",
    "judged: beside a late store",
    "judged: beside a lost region",
    "judged: beside a slow region",
    "judged: boundary set by hand",
    "judged: current report",
    "judged: election with cut links",
    "judged: lifetime in an idle region",
    "judged: memory of a store",
    "judged: new member beside a sick store",
    "judged: number of voters",
    "judged: old report",
    "judged: planner at rest",
    "judged: readiness with cut links",
    "judged: removal that has ended",
    "judged: request to healthy regions",
    "judged: request without a fault",
    "judged: third voter",
    "judged: vote of a small store",
    "judged: writes beside a small store",
    "judged: zone of a leader",
    "judged: zones of a region",
    "trouble: clocks step",
    "trouble: cut links",
    "trouble: full disk",
    "trouble: greedy clients",
    "trouble: growth",
    "trouble: hung disk",
    "trouble: late store",
    "trouble: late store, one region",
    "trouble: lost region",
    "trouble: orderly stop",
    "trouble: outage",
    "trouble: removal",
    "trouble: repeated crashes",
    "trouble: repeated freezes",
    "trouble: slow disks",
    "trouble: small store",
    "trouble: store joins",
    "trouble: zone lost",
];

/// Returns whether a seed has ordinary trouble instead of random faults.
pub fn is_trouble_seed(seed: u64) -> bool {
    (REGION_SEEDS..REPAIR_SEEDS).contains(&seed) && seed % 2 == 1
}

/// What happens before the regions begin to change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Opening {
    Nothing,
    /// See [`super::growth`].
    Growth,
    /// See [`super::unequal`], also for the next.
    Late,
    Small(StoreId),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::chaos) struct TroublePlan {
    pub(super) opening: Opening,
    pub(in crate::chaos) stores: BTreeMap<StoreId, StoreProfile>,
    pub(super) replicas: u64,
    pub(super) leader_zone: Option<Zone>,
    pub(super) split_keys: Vec<&'static str>,
    /// The size of a value after each of these keys, so that the regions differ.
    pub(super) ballast: Vec<(&'static str, usize)>,
    /// Whether an operator also moves regions and leaders. The planner leaves those alone, so this
    /// excludes zones and limited memory.
    pub(super) moves_by_hand: bool,
    /// Otherwise, the first trouble meets a planner at work.
    pub(super) rests_first: bool,
    /// Each with its own seed.
    pub(super) episodes: Vec<(Episode, u64)>,
    /// One more at the end.
    pub(super) half_broken: (HalfBroken, u64),
}

impl TroublePlan {
    /// Replaces the faults and the extreme options of a plan, and keeps the kinds of its clients.
    pub(in crate::chaos) fn soften(plan: &mut ChaosPlan) {
        let rng = &mut fastrand::Rng::with_seed(plan.seed.rotate_left(40));
        let stores = [3, 4, 5, 5, 6, 6, 6, 7][rng.usize(..8)];
        let mut trouble = TroublePlan::draw(stores, rng);

        plan.options = SimOptions::for_faults(stores, plan.seed);
        trouble.draw_opening(&mut plan.options, &mut fastrand::Rng::with_seed(!plan.seed));
        // As in a real store, an append is a small part of the memory.
        if let Some(least) = trouble.stores.values().filter_map(|it| it.memory_max).min() {
            plan.options.shrink_appends(least / 64);
        }
        plan.options.image_every = 1000;
        plan.options.compact_entries = [20, 200][rng.usize(..2)];
        if rng.u8(..4) == 0 {
            plan.options.read_mode = ReadMode::Lease;
        }
        if rng.u8(..4) == 0 {
            plan.options.dead_ticks = rng.u64(80..110);
        }

        plan.chaos = ms(rng.u64(500..1000));
        plan.pause = ms(20)..ms(80);
        plan.tail = 0;
        plan.dead.clear();
        plan.lists = plan.lists.min(1);
        plan.shared = plan.shared.min(2);
        plan.patience = ms(1500);
        plan.think = ms(rng.u64(50..200));

        let sets_clocks = trouble.episodes.iter().any(|(episode, _)| *episode == Episode::Clocks);
        plan.faults.resources.locks = usize::from(!sets_clocks && rng.u8(..8) == 0);
        plan.faults.regions.bankers = 1;
        plan.faults.regions.pipelines /= 2;
        plan.faults.trouble = Some(trouble);
    }

    /// Gives a third of the runs an opening, and the stores that it needs.
    fn draw_opening(&mut self, options: &mut SimOptions, rng: &mut fastrand::Rng) {
        (options.stores, self.opening) = match rng.u8(..9) {
            0 => (rng.u64(1..=2), Opening::Growth),
            1 => (rng.u64(3..=4), Opening::Late),
            // The last founders become learners.
            2 if rng.bool() => (4, Opening::Small(StoreId(4))),
            2 => (rng.u64(3..=4), Opening::Small(StoreId(rng.u64(1..=3)))),
            _ => return,
        };
        (self.replicas, self.moves_by_hand) = (3, false);

        for (id, profile) in &mut self.stores {
            profile.memory_max = match self.opening {
                Opening::Small(small) if small == *id => Some(SMALL_MEMORY_MAX),
                Opening::Small(_) | Opening::Late => Some(MEMORY_MAX),
                Opening::Growth | Opening::Nothing => None,
            };
        }
        if self.opening != Opening::Growth {
            self.half_broken.0 = HalfBroken::Late;
            options.checkpoint_bytes = SMALL_MEMORY_MAX;
        }
    }

    fn draw(stores: u64, rng: &mut fastrand::Rng) -> TroublePlan {
        let zones = [0, 0, 0, 2, 3, 3][rng.usize(..6)];
        let zone = |number: u64| format!("z{}", number.checked_rem(zones)?).parse().ok();
        let sizes = rng.u8(..5);
        let mut profile = |id: u64| {
            let memory_max = match sizes {
                0 | 1 => Some(rng.u64(128..256) << 10),
                2 => Some(if id == 2 { 128 << 10 } else { 4 << 20 }),
                _ => None,
            };
            (StoreId(id), StoreProfile { memory_max, zone: zone(id) })
        };
        let profiles: BTreeMap<_, _> = (1..=STORES_MAX).map(&mut profile).collect();

        let count = rng.usize(3..8);
        let split_keys = rng.choose_multiple(SPLIT_KEYS, count);
        let ballast = SPARE_KEYS.map(|key| (key, rng.usize(..5000))).into();
        let count = if rng.u8(..4) == 0 { 2 } else { 1 };
        TroublePlan {
            opening: Opening::Nothing,
            moves_by_hand: profiles.values().all(|it| *it == StoreProfile::default()),
            stores: profiles,
            replicas: if stores >= 5 && rng.u8(..8) == 0 { 5 } else { 3 },
            leader_zone: zone(rng.u64(..)).filter(|_| rng.bool()),
            split_keys,
            ballast,
            rests_first: rng.u8(..3) == 0,
            episodes: (0..count).map(|_| (Episode::draw(zones > 0, rng), rng.u64(..))).collect(),
            half_broken: (HalfBroken::draw(sizes > 2, rng), rng.u64(..)),
        }
    }
}
