//! Server configuration and its trade-offs.

use std::fmt;
use std::ops::Range;

use crate::progress::Window;
use crate::types::{Index, NodeId};

/// How linearizable reads are confirmed (§8, T§6.4).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ReadMode {
    /// One round of heartbeats for each batch of reads. Unlike leases, this doesn't
    /// depend on clocks.
    #[default]
    Safe,
    /// Skips the heartbeats if a quorum has responded recently (T§6.4.1), and falls back to
    /// [`Self::Safe`] otherwise. Requires [`Config::check_quorum`], and must be used by all servers
    /// of a group, with the same [`Config::election_ticks`].
    ///
    /// This relies on clocks. Ticks must have the same duration on all servers, with a tolerance of
    /// 20%. Reads can be stale if one server's ticks take more than 1.5 times as long as another's,
    /// or if a server resumes from a suspension and processes other input before the missed ticks.
    ///
    /// Elections may also take longer, since servers refuse to vote for an election timeout after
    /// hearing from a leader.
    ///
    /// This is stricter than etcd's lease mode, where a leader trusts its lease until the next
    /// quorum check even though its followers may have stopped waiting by then.
    Lease,
}

/// Where a follower gets the number that tells its reads from those before a restart.
///
/// It puts this *tag* before the context of each read that it forwards, and drops replies that lack
/// it. Otherwise, a late reply to an earlier read with the same context could confirm a stale index.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ReadTag {
    /// [`RawNode::new`](crate::RawNode::new) draws it from the system. It is only compared, so it
    /// changes no decision.
    #[default]
    Random,
    /// For simulations that need the same bytes in each run, and for platforms without entropy. Give
    /// other bytes at each start.
    Given([u8; 8]),
    /// Messages carry the bare context. The caller's contexts must be unique across restarts.
    Off,
}

/// The configuration of a server. [`Config::new`] uses defaults that are suitable for
/// a key-value store.
#[derive(Clone, Debug)]
pub struct Config {
    pub id: NodeId,
    /// The number of ticks without a message from the leader after which a server may start an
    /// election. The duration of a leader's lease is derived from it, and it is the timeout for
    /// leadership transfers. Must be greater than `heartbeat_ticks`, typically by a factor of ten.
    /// If it is too low, a slow disk or a short pause can depose a healthy leader.
    pub election_ticks: u32,
    /// The range to draw randomized election timeouts from (§5.2), `election_ticks..2 *
    /// election_ticks` by default. Split votes are more likely if the range is narrow.
    pub election_ticks_range: Option<Range<u32>>,
    /// Ticks between heartbeats, at least 1.
    pub heartbeat_ticks: u32,
    /// Maximum size of the entries in an append (see [`Entry::size`](crate::Entry::size)), except
    /// that larger entries are sent on their own. If this is too high, appends delay heartbeats.
    pub append_bytes_max: u64,
    /// Maximum number of appends in flight to each follower. A larger window hides more latency,
    /// but a slow follower then has a longer queue to work through.
    pub inflight_max: usize,
    /// The same limit in bytes of payload, unlimited by default. Must not be less than
    /// `append_bytes_max`, or replication would stall after each full append. One append may
    /// exceed it, so 0 allows one at a time.
    pub inflight_bytes_max: u64,
    /// Maximum size of the entries being applied, i.e. returned by [`apply`](crate::Ready::apply)
    /// but not yet reported as applied. A single entry may exceed it.
    pub apply_bytes_max: u64,
    /// Maximum payload of a leader's unapplied proposals, in bytes. It refuses any more, or a
    /// leader without a quorum would eventually run out of memory.
    pub uncommitted_bytes_max: u64,
    /// The last index that the application has durably applied. [`apply`](crate::Ready::apply) will
    /// return everything after it again.
    ///
    /// This commits the log up to here, whatever its terms are. So only count the state from a
    /// received snapshot once the stored log has been reset to that snapshot.
    pub applied: Index,
    /// Hold a pre-vote before each election, so that a server returning from a partition can't
    /// disrupt a healthy leader (T§9.6). Without it, give all servers the same election timeouts, or
    /// a quick one that can't win may keep restarting the timers of the others.
    pub pre_vote: bool,
    /// Make a leader step down if it has not heard from a quorum for an election timeout, and make
    /// followers refuse to vote while they still hear from the leader (T§6.2, T§4.2.3).
    pub check_quorum: bool,
    /// Send an append for every proposal, like etcd. By default, everything proposed since the last
    /// `ready()` is combined (this is faster).
    pub eager_appends: bool,
    /// Let a new commit index travel with the next append or heartbeat, and persist it with the next
    /// write, instead of sending and writing it on its own. This halves the number of messages if
    /// proposals arrive one at a time, but followers may apply entries up to `heartbeat_ticks` later.
    /// Membership changes are always announced immediately.
    pub lazy_commits: bool,
    /// Whether to apply committed entries before they are on the local disk. You can't lose any
    /// data, since a quorum has persisted the entries, but the state machine may be ahead of the
    /// local log after a crash. Only use this if the application persists and then applies one
    /// `Ready` at a time.
    pub apply_unpersisted: bool,
    /// Whether to include commit indexes in votes and replies, and to commit entries based on them.
    /// Without this, a group can get stuck if its leader fails before it has announced the commit
    /// of a membership change. It also tells the leader how far each follower has committed. The
    /// overhead is 8 bytes per reply and 16 per vote. Servers without this option ignore the hints,
    /// so it can be enabled one server at a time.
    pub commit_hints: bool,
    /// Accepts all membership changes, for applications that perform their own validation. The
    /// *leader* must have applied each change before any server proposes the next.
    pub disable_conf_change_validation: bool,
    /// Step down as leader after applying an entry that removes or demotes this server. Otherwise,
    /// its heartbeats prevent elections until the application stops it or transfers the leadership.
    pub step_down_on_removal: bool,
    /// Refuse proposals on followers rather than forwarding them to the leader.
    pub disable_proposal_forwarding: bool,
    pub read_mode: ReadMode,
    pub read_tag: ReadTag,
    /// True if this server may have run before. With [`ReadMode::Lease`], a restarted server may
    /// have promised not to vote, so it neither votes nor campaigns for an election timeout.
    /// A stored hard state implies this. Set it if a server may have lost that. It only delays a new
    /// group's first election.
    pub is_restarted: bool,
    /// The number of ticks after which a disk write is considered stalled, or 0 for no limit. A
    /// stalled leader transfers its leadership if the rest of the group can commit without it. A
    /// stalled follower doesn't campaign. This should be at least the election timeout; otherwise,
    /// a single slow sync can cause a leader change.
    pub write_ticks_max: u32,
    /// Whether to increase election timeouts while no leader can be elected. This helps if the
    /// network's round-trip time is close to the timeout, but delays the recovery from
    /// ordinary split votes.
    pub patient_elections: bool,
    /// Seed for the randomized election timeouts. The server id is mixed in, so all servers of a
    /// group can share a seed.
    pub seed: u64,
}

impl Config {
    /// Returns the default configuration for server `id`: elections after 10 to 19 ticks,
    /// heartbeats every 2 ticks, and up to 256 appends of 1 MiB in flight. Pre-vote and
    /// check-quorum are enabled.
    #[must_use]
    pub fn new(id: NodeId) -> Config {
        Config {
            id,
            election_ticks: 10,
            election_ticks_range: None,
            heartbeat_ticks: 2,
            append_bytes_max: 1 << 20,
            inflight_max: 256,
            inflight_bytes_max: u64::MAX,
            apply_bytes_max: 64 << 20,
            uncommitted_bytes_max: 1 << 30,
            applied: 0,
            pre_vote: true,
            check_quorum: true,
            eager_appends: false,
            lazy_commits: false,
            apply_unpersisted: false,
            commit_hints: false,
            disable_conf_change_validation: false,
            step_down_on_removal: true,
            disable_proposal_forwarding: false,
            read_mode: ReadMode::Safe,
            read_tag: ReadTag::Random,
            is_restarted: false,
            write_ticks_max: 0,
            patient_elections: false,
            seed: 0,
        }
    }

    pub(crate) fn window(&self) -> Window {
        // An empty window must have room, or nothing would ever be sent.
        Window { appends_max: self.inflight_max, bytes_max: self.inflight_bytes_max.max(1) }
    }

    /// Checks that the settings make sense together.
    ///
    /// # Errors
    /// Returns the first problem found.
    pub fn validate(&self) -> Result<(), ConfigError> {
        let broken = |rule| Err(ConfigError(rule));
        if self.heartbeat_ticks == 0 {
            return broken("heartbeat_ticks must be at least 1");
        }
        if self.election_ticks <= self.heartbeat_ticks {
            return broken("election_ticks must be larger than heartbeat_ticks");
        }
        if self.election_ticks > u32::MAX / 2 {
            return broken("election_ticks must be at most 2147483647");
        }
        if let Some(range) = &self.election_ticks_range {
            if range.is_empty() {
                return broken("election_ticks_range must not be empty");
            }
            if range.start < self.election_ticks {
                return broken("election_ticks_range must not start below election_ticks");
            }
        }
        if self.inflight_max == 0 {
            return broken("inflight_max must be at least 1");
        }
        if self.inflight_bytes_max < self.append_bytes_max {
            return broken("inflight_bytes_max must be at least append_bytes_max");
        }
        if self.apply_bytes_max == 0 {
            return broken("apply_bytes_max must be at least 1");
        }
        if self.read_mode == ReadMode::Lease && !self.check_quorum {
            return broken("lease reads need check_quorum");
        }
        Ok(())
    }
}

/// A problem with the settings in a [`Config`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ConfigError(&'static str);

impl fmt::Display for ConfigError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.0)
    }
}

impl std::error::Error for ConfigError {}
