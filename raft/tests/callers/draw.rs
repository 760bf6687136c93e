//! Draws the settings and the habits of a caller.

use fastrand::Rng;
use raft::{Config, ReadMode, ReadTag};

use crate::common::id;
use crate::legal::LEGAL;

/// Longer timeouts never run out during a run.
const TICKS_MAX: u32 = 20;

pub(crate) fn one_of<T: Clone>(random: &mut Rng, choices: &[T]) -> T {
    choices[random.usize(..choices.len())].clone()
}

/// Draws settings until [`Config::validate`] accepts them.
pub(crate) fn config(random: &mut Rng) -> Config {
    loop {
        let bytes = |random: &mut Rng| one_of(random, &[0, 1, 100, u64::MAX]);
        let ticks = |random: &mut Rng, usual: &[u32]| match random.u8(..16) {
            0 => one_of(random, &[0, 1, 1 << 30, u32::MAX / 2, 1 << 31, u32::MAX]),
            _ => one_of(random, usual),
        };
        let election_ticks = ticks(random, &[2, 3, 5, 10]);
        let start = election_ticks.saturating_add(ticks(random, &[0, 2]));
        let range = start..start.saturating_add(ticks(random, &[3, 8]));

        let config = Config {
            id: id(1),
            election_ticks,
            election_ticks_range: random.bool().then_some(range),
            heartbeat_ticks: ticks(random, &[1, 2, election_ticks.saturating_sub(1)]),
            append_bytes_max: bytes(random),
            inflight_max: one_of(random, &[0, 1, 3, usize::MAX]),
            inflight_bytes_max: bytes(random),
            apply_bytes_max: bytes(random),
            uncommitted_bytes_max: bytes(random),
            // Each start sets this, see `Resume`.
            applied: 0,
            pre_vote: random.bool(),
            check_quorum: random.bool(),
            eager_appends: random.bool(),
            lazy_commits: random.bool(),
            apply_unpersisted: random.u8(..4) == 0,
            commit_hints: random.bool(),
            disable_conf_change_validation: random.u8(..4) == 0,
            step_down_on_removal: random.bool(),
            disable_proposal_forwarding: random.bool(),
            read_mode: one_of(random, &[ReadMode::Safe, ReadMode::Lease]),
            read_tag: ReadTag::Random,
            is_restarted: random.u8(..4) == 0,
            write_ticks_max: ticks(random, &[0, 1, 4, 10]),
            patient_elections: random.bool(),
            seed: random.u64(..),
        };
        if config.validate().is_ok() {
            return config;
        }
    }
}

/// Draws other settings for a server in the same group as `other`.
pub(crate) fn config_beside(random: &mut Rng, other: &Config) -> Config {
    loop {
        let own = config(random);
        let keeps_leases = own.read_mode == other.read_mode
            && (own.read_mode == ReadMode::Safe || own.election_ticks == other.election_ticks);
        if keeps_leases {
            return own;
        }
    }
}

/// Returns whether a server's timeouts are random, and fit both the run and those of `other`.
pub(crate) fn is_timely(config: &Config, other: &Config) -> bool {
    let timeouts = |it: &Config| {
        it.election_ticks_range.clone().unwrap_or(it.election_ticks..2 * it.election_ticks)
    };
    let own = timeouts(config);
    let lets_other_campaign = config.pre_vote || own == timeouts(other);
    let hears_other = other.heartbeat_ticks < config.election_ticks;
    own.len() > 1 && own.end <= TICKS_MAX && lets_other_campaign && hears_other
}

pub(crate) fn notices_stalls(config: &Config) -> bool {
    (1..=TICKS_MAX).contains(&config.write_ticks_max)
}

/// How a caller treats its server. The default follows the crate's examples.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct Habits {
    pub(crate) join: Join,
    pub(crate) resume: Resume,
    /// Uses `ready_into`.
    pub(crate) lends_ready: bool,
    /// Writes, applies and saves snapshots in the background, and reports that in any order.
    pub(crate) has_threads: bool,
    /// The share of writes that are reported in parts.
    pub(crate) parts_percent: u8,
    /// The share of applies that use `apply_conf_change`.
    pub(crate) early_percent: u8,
    /// Uses `set_members` after each apply.
    pub(crate) saves_members: bool,
    /// Compacts the storage without `RawNode::compact`.
    pub(crate) compacts_quietly: bool,
    /// Has a storage whose `members_index` is `None`, and which returns the members at `Config::applied`.
    pub(crate) has_own_members: bool,
    pub(crate) choices: Choices,
}

/// Which of the [`LEGAL`] choices a storage has made.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct Choices {
    pub(crate) never_compacts: bool,
    pub(crate) compacts_at_start: bool,
    pub(crate) reads_one_entry: bool,
    pub(crate) lists_each_term: bool,
    pub(crate) skips_unsynced: bool,
    pub(crate) reverses_voters: bool,
    pub(crate) fetches_later: bool,
    pub(crate) keeps_snapshot: bool,
    pub(crate) sends_current_state: bool,
}

/// What the storage of a new server contains.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) enum Join {
    #[default]
    CurrentMembers,
    FirstMembers,
    Snapshot,
    Nothing,
}

/// Where applying continues after a restart.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) enum Resume {
    #[default]
    Snapshot,
    /// Leaves `Config::applied` at 0, and skips the entries that its snapshot covers.
    StartOfLog,
    /// Has a durable state machine.
    Applied,
}

pub(crate) fn habits(random: &mut Rng, config: &Config) -> Habits {
    if random.u8(..6) == 0 {
        return Habits::default();
    }
    let joins = [Join::CurrentMembers, Join::FirstMembers, Join::Snapshot, Join::Nothing];
    Habits {
        join: one_of(random, &joins),
        resume: one_of(random, &[Resume::Snapshot, Resume::StartOfLog, Resume::Applied]),
        lends_ready: random.bool(),
        has_threads: random.bool() && !config.apply_unpersisted,
        parts_percent: one_of(random, &[0, 50, 100]),
        early_percent: one_of(random, &[0, 50, 100]),
        saves_members: random.bool(),
        compacts_quietly: random.bool(),
        has_own_members: random.u8(..6) == 0,
        // With a generator of their own, a longer list leaves the rest of each seed as it is.
        choices: choices(&mut random.clone().fork()),
    }
}

fn choices(random: &mut Rng) -> Choices {
    let mut choices = Choices::default();
    for name in LEGAL {
        let choice = match name {
            "plain" => continue,
            "never compacts" => &mut choices.never_compacts,
            "compacts at the next start" => &mut choices.compacts_at_start,
            "returns one entry at a time" => &mut choices.reads_one_entry,
            "lists the term of each entry" => &mut choices.lists_each_term,
            "skips writes that need no sync" => &mut choices.skips_unsynced,
            "reverses the voters" => &mut choices.reverses_voters,
            "fetches in the background" => &mut choices.fetches_later,
            "keeps a snapshot while it suffices" => &mut choices.keeps_snapshot,
            "sends the state by other means" => &mut choices.sends_current_state,
            _ => panic!("the kit accepts a storage that {name}, but no caller has one"),
        };
        *choice = random.u8(..6) == 0;
    }
    choices
}
