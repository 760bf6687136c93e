//! Metrics for Prometheus, with the same names as in etcd where possible.
//!
//! ```text
//!  node, state machine ─► Figures ─────┬─► text ─► http ─► GET /metrics
//!  service ─────────────► ClusterView ─┘
//! ```
//!
//! The store counts all of this anyway ([`raftstore::node::metrics`]), and the values are only read
//! here, so metrics don't slow down commands. Names never change. Each metric's help
//! is its documentation, and `docs/server/metrics.md` picks those that an operator watches.
//!
//! Only the first region has series of its own, since a store may have thousands. The others are in
//! totals.
//!
//! We don't use a Prometheus library. Those want to own the counters (which would make updates more
//! expensive), or only support OpenMetrics.
//!
//! The metrics themselves are at the end of this file, and the HTTP server is in [`crate::http`].

mod cluster;

use std::fmt::{Display, Write as _};
use std::time::{SystemTime, UNIX_EPOCH};

pub use kv_db::node::Recovery;
use raft::RoleKind;
use raftstore::StoreId;
use raftstore::node::metrics::{HistogramView, NodeMetrics};
use raftstore::store::RegionStatus;

pub(crate) use self::cluster::ClusterView;
use crate::server::is_moving;

/// The raw values behind the metrics.
#[derive(Clone, Debug)]
pub struct Figures {
    pub store: StoreId,
    pub node: NodeMetrics,
    pub regions: Vec<RegionStatus>,
    pub keys: u64,
    pub state_bytes: u64,
    /// See [`crate::memory`].
    pub memory_used: u64,
    pub memory_max: u64,
    pub clients: usize,
    /// Memory for commands and replies.
    pub client_bytes: usize,
    /// The other stores, and whether each is connected.
    pub links: Vec<(StoreId, bool)>,
    pub recovery: Recovery,
}

impl Figures {
    /// Returns the metrics as text for Prometheus.
    #[must_use]
    pub fn to_text(&self) -> String {
        page(METRICS, self)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum MetricKind {
    /// Starts at 0 with the process, and never decreases.
    Counter,
    Gauge,
    /// Counts the values in each range.
    Histogram,
}

impl MetricKind {
    pub(super) fn name(self) -> &'static str {
        match self {
            MetricKind::Counter => "counter",
            MetricKind::Gauge => "gauge",
            MetricKind::Histogram => "histogram",
        }
    }
}

pub(super) struct Metric<From> {
    pub(super) name: &'static str,
    pub(super) kind: MetricKind,
    pub(super) help: &'static str,
    pub(super) samples: fn(&From, &mut Samples<'_>),
}

/// Writes the values of one metric.
pub(super) struct Samples<'a> {
    name: &'static str,
    text: &'a mut String,
}

impl Samples<'_> {
    pub(super) fn value(&mut self, value: impl Display) {
        self.line("", "", value);
    }

    /// Nothing is escaped, so the label must not contain quotes.
    pub(super) fn labelled(&mut self, label: &str, of: impl Display, value: impl Display) {
        self.line("", &format!("{{{label}=\"{of}\"}}"), value);
    }

    /// Divides all values by `scale`. The label, if any, looks like `name="value"`.
    pub(super) fn histogram(&mut self, label: Option<&str>, view: &HistogramView, scale: f64) {
        let first = label.map(|label| format!("{label},")).unwrap_or_default();
        let mut within = 0;
        for &(bound, count) in &view.buckets {
            within += count;
            self.line("_bucket", &format!("{{{first}le=\"{}\"}}", bound as f64 / scale), within);
        }
        self.line("_bucket", &format!("{{{first}le=\"+Inf\"}}"), view.count());

        let alone = label.map(|label| format!("{{{label}}}")).unwrap_or_default();
        self.line("_sum", &alone, view.sum as f64 / scale);
        self.line("_count", &alone, view.count());
    }

    fn line(&mut self, suffix: &str, labels: &str, value: impl Display) {
        // Writing to a string always works.
        let _ = writeln!(self.text, "{}{suffix}{labels} {value}", self.name);
    }
}

pub(super) fn page<From>(metrics: &[Metric<From>], figures: &From) -> String {
    let mut text = String::with_capacity(32 << 10);
    for Metric { name, kind, help, samples } in metrics {
        let _ = writeln!(text, "# HELP {name} {help}\n# TYPE {name} {}", kind.name());
        samples(figures, &mut Samples { name, text: &mut text });
    }
    text
}

const SECONDS: f64 = 1e9;

/// Returns the region that every store has.
fn first(from: &Figures) -> Option<&RegionStatus> {
    from.regions.iter().min_by_key(|status| status.region.id)
}

fn sum(from: &Figures, value: fn(&RegionStatus) -> u64) -> u64 {
    from.regions.iter().map(value).sum()
}

/// Returns the seconds since 1970. "Never" is infinite, so that it triggers no alert.
fn timestamp(time: Option<SystemTime>) -> String {
    let since = time.map(|time| time.duration_since(UNIX_EPOCH).unwrap_or_default());
    since.map_or("+Inf".to_owned(), |since| since.as_secs().to_string())
}

fn sending(from: &Figures) -> u64 {
    let count = from.node.counters.store;
    count.snapshots_begun.saturating_sub(count.snapshots_sent + count.snapshots_failed)
}

/// Creates the function that returns the samples of a metric.
macro_rules! samples {
    (|$from:ident| $value:expr) => {
        |$from, to| to.value($value)
    };
    (label $label:literal |$from:ident| $of:expr) => {
        |$from, to| to.labelled($label, $of, 1)
    };
    (links |$from:ident| $links:expr) => {
        |$from, to| {
            for (store, is_up) in &$links {
                to.labelled("store", store, u8::from(*is_up));
            }
        }
    };
    (stores |$store:ident| $value:expr) => {
        |from, to| {
            for $store in &from.stores {
                to.labelled("store", $store.id, $value);
            }
        }
    };
    (troubles |$from:ident| $stores:expr) => {
        |$from, to| cluster::troubles(&$stores, to)
    };
    (first |$region:ident| $value:expr) => {
        |from, to| {
            if let Some($region) = first(from) {
                let value: u64 = $value;
                to.labelled("region", $region.region.id.0, value);
            }
        }
    };
    (seconds |$from:ident| $histogram:expr) => {
        |$from, to| to.histogram(None, &$histogram, SECONDS)
    };
    (stages |$from:ident| $stages:expr) => {
        |$from, to| {
            for (stage, view) in &$stages {
                to.histogram(Some(&format!("stage=\"{stage}\"")), view, SECONDS);
            }
        }
    };
    (bytes |$from:ident| $histogram:expr) => {
        |$from, to| to.histogram(None, &$histogram, 1.0)
    };
}

/// Defines a list of metrics. We use nanoseconds here, but report times in seconds. Note that some values
/// are only updated on each tick.
macro_rules! metrics {
    ($list:ident of $source:ty: $($kind:ident $name:literal $help:literal $($how:ident $($label:literal)?)? |$from:ident| $value:expr;)*) => {
        pub(super) const $list: &[Metric<$source>] = &[$(Metric {
            name: $name,
            kind: MetricKind::$kind,
            help: $help,
            samples: samples!($($how $($label)?)? |$from| $value),
        }),*];
    };
}

metrics! {
    METRICS of Figures:
    Gauge "raftkv_server_id" "Always 1. The label has the id of the store."
        label "store" |from| from.store;
    Gauge "raftkv_server_version" "Always 1. The label has the version of the program."
        label "version" |_from| env!("CARGO_PKG_VERSION");
    Gauge "raftkv_cluster_version"
        "Version of the log and network format that all stores support. Increases after an upgrade."
        first |r| r.region.version.into();
    Gauge "raftkv_server_is_failed" "1 if the store has failed and needs to be restarted."
        |from| u8::from(from.node.is_failed);
    Gauge "raftkv_server_has_leader" "1 if the region has a leader."
        first |r| r.leader.is_some().into();
    Gauge "raftkv_server_is_leader" "1 if this store is the leader of the region."
        first |r| (r.role == RoleKind::Leader).into();
    Counter "raftkv_server_leader_changes_seen_total"
        "Number of leader changes seen by this store, in all regions."
        |from| from.node.counters.store.leader_changes;
    Counter "raftkv_server_elections_won_total" "Number of elections won by this store, in all regions."
        |from| from.node.counters.store.elections_won;
    Counter "raftkv_server_proposals_total" "Number of commands received."
        |from| from.node.counters.store.proposals;
    Counter "raftkv_server_proposals_failed_total"
        "Number of commands that could not be proposed, e.g. because this store is not the leader or there is too much uncommitted data."
        |from| from.node.counters.store.proposals_failed;
    Gauge "raftkv_server_proposals_pending" "Number of commands that are waiting to be committed and applied."
        |from| sum(from, |r| r.pending_proposals as u64);
    Counter "raftkv_server_proposals_committed_total"
        "Number of log entries committed."
        |from| from.node.counters.store.committed;
    Counter "raftkv_server_proposals_applied_total" "Number of log entries applied."
        |from| from.node.counters.applied;
    Histogram "raftkv_server_apply_duration_seconds" "Time it takes to apply a batch of entries."
        seconds |from| from.node.apply_times;
    Histogram "raftkv_write_stage_seconds" "Time that a sample of this leader's writes spends in each stage."
        stages |from| from.node.write_stages;
    Counter "raftkv_server_slow_apply_total" "Number of batches that took longer than 0.1 s to apply."
        |from| from.node.counters.slow_applies;
    Counter "raftkv_server_busy_total" "Number of commands and reads refused because the store was overloaded."
        |from| from.node.counters.busy;
    Counter "raftkv_server_reads_total" "Number of reads received."
        |from| from.node.counters.store.reads;
    Gauge "raftkv_server_read_indexes_pending" "Number of reads that are waiting to be confirmed."
        |from| sum(from, |r| r.pending_reads as u64);
    Counter "raftkv_server_read_indexes_failed_total" "Number of reads that were not confirmed in time."
        |from| from.node.counters.store.reads_expired;
    Gauge "raftkv_server_reads_running" "Number of confirmed reads that are being processed."
        |from| from.node.reading;
    Gauge "raftkv_raft_groups" "Number of regions on this store."
        |from| from.regions.len();
    Gauge "raftkv_raft_groups_led" "Number of regions for which this store is the leader."
        |from| sum(from, |r| (r.role == RoleKind::Leader).into());
    Gauge "raftkv_raft_groups_without_leader" "Number of regions on this store whose leader it does not know."
        |from| sum(from, |r| r.leader.is_none().into());
    Gauge "raftkv_raft_groups_applied_index_lag"
        "Number of committed entries that have not been applied yet, in all regions on this store."
        |from| sum(from, |r| r.commit.saturating_sub(r.applied));
    Gauge "raftkv_raft_term" "Current Raft term."
        first |r| r.term;
    Gauge "raftkv_raft_commit_index" "Index of the last committed entry."
        first |r| r.commit;
    Gauge "raftkv_raft_applied_index" "Index of the last applied entry."
        first |r| r.applied;
    Gauge "raftkv_raft_applied_index_lag" "Number of committed entries that have not been applied yet."
        first |r| r.commit.saturating_sub(r.applied);
    Gauge "raftkv_raft_last_index" "Index of the last entry in the log."
        first |r| r.last;
    Gauge "raftkv_raft_compacted_index" "Index of the last entry that was removed from the log."
        first |r| r.compacted;
    Counter "raftkv_raft_rounds_total" "Number of times that the ready loop had something to write, send or apply."
        |from| from.node.counters.store.rounds;
    Counter "raftkv_network_messages_sent_total" "Number of Raft messages sent."
        |from| from.node.counters.store.messages_out;
    Counter "raftkv_network_messages_received_total" "Number of Raft messages received."
        |from| from.node.counters.store.messages_in;
    Counter "raftkv_network_messages_refused_total"
        "Number of Raft messages that were rejected as invalid or sent to an unknown region."
        |from| from.node.counters.store.messages_refused;
    Counter "raftkv_network_messages_dropped_total"
        "Number of Raft messages dropped because a queue was full or there was no connection."
        |from| from.node.counters.messages_dropped;
    Gauge "raftkv_network_store_is_connected" "1 if there is a connection to the other store."
        links |from| from.links;
    Histogram "raftkv_disk_wal_fsync_duration_seconds" "Latency of syncs of the log."
        seconds |from| from.node.sync_times;
    Gauge "raftkv_disk_wal_oldest_write_seconds"
        "Age of the oldest write or sync that has not completed yet."
        |from| from.node.counters.oldest_write_millis as f64 / 1000.0;
    Counter "raftkv_disk_wal_fsyncs_total" "Number of syncs of the log."
        |from| from.node.counters.syncs;
    Counter "raftkv_disk_wal_fsync_failures_total"
        "Number of syncs that failed. The store stops after the first one."
        |from| from.node.counters.sync_failures;
    Counter "raftkv_disk_wal_write_failures_total"
        "Number of writes that failed, other than because the disk was full. The store stops after the first one."
        |from| from.node.counters.write_failures;
    Counter "raftkv_disk_wal_appends_total" "Number of batches appended to the log."
        |from| from.node.counters.appends;
    Counter "raftkv_disk_wal_write_bytes_total" "Number of bytes appended to the log."
        |from| from.node.counters.log_bytes;
    Histogram "raftkv_disk_wal_batch_bytes" "Size of the batches appended to the log."
        bytes |from| from.node.batch_bytes;
    Counter "raftkv_disk_wal_carried_bytes_total"
        "Number of bytes that were copied to a new segment so that an old one could be deleted."
        |from| from.node.log.carried_bytes;
    Counter "raftkv_disk_wal_segments_started_total" "Number of log segments created."
        |from| from.node.log.started;
    Counter "raftkv_disk_wal_segments_dropped_total"
        "Number of log segments deleted."
        |from| from.node.log.dropped;
    Gauge "raftkv_disk_wal_segments" "Number of log segments."
        |from| from.node.log.segments;
    Gauge "raftkv_disk_wal_file_bytes" "Disk space taken up by the log, including files that were allocated in advance."
        |from| from.node.log.file_bytes;
    Gauge "raftkv_disk_wal_live_bytes" "Size of the log records that are still needed."
        |from| from.node.log.live_bytes;
    Gauge "raftkv_disk_is_full" "1 if writes are refused because a disk is almost full: that of this store, or on a leader, those of too many followers."
        |from| u8::from(from.node.counters.is_disk_full);
    Gauge "raftkv_disk_wal_recovery_records" "Number of log records read at startup."
        |from| from.recovery.records;
    Gauge "raftkv_disk_wal_recovery_bytes" "Number of log bytes read at startup."
        |from| from.recovery.bytes;
    Gauge "raftkv_disk_wal_recovery_torn_bytes"
        "Size of the incomplete write that was removed from the end of the log at startup."
        |from| from.recovery.torn_bytes;
    Gauge "raftkv_disk_wal_recovery_duration_seconds" "Time it took to read the log at startup."
        |from| from.recovery.took.as_secs_f64();
    Counter "raftkv_snapshot_sends_total" "Number of snapshots that this store started to send."
        |from| from.node.counters.store.snapshots_begun;
    Counter "raftkv_snapshot_sends_arrived_total" "Number of snapshots sent successfully."
        |from| from.node.counters.store.snapshots_sent;
    Counter "raftkv_snapshot_send_failures_total" "Number of snapshots that could not be sent."
        |from| from.node.counters.store.snapshots_failed;
    Gauge "raftkv_snapshot_sending" "Number of snapshots being sent right now."
        |from| sending(from);
    Counter "raftkv_snapshot_sent_bytes_total"
        "Number of snapshot bytes sent so far, including snapshots that are not complete yet."
        |from| from.node.counters.snapshot_bytes_sent;
    Histogram "raftkv_snapshot_send_duration_seconds" "Time it takes to send a snapshot successfully."
        seconds |from| from.node.send_times;
    Gauge "raftkv_snapshot_receiving" "Number of snapshots being received right now."
        |from| from.node.receiving;
    Counter "raftkv_snapshot_received_bytes_total"
        "Number of snapshot bytes received so far, including snapshots that are not complete yet."
        |from| from.node.counters.snapshot_bytes_received;
    Counter "raftkv_snapshot_receive_failures_total"
        "Number of snapshots that were rejected, incomplete or corrupted."
        |from| from.node.counters.snapshot_receive_failures;
    Histogram "raftkv_snapshot_receive_duration_seconds"
        "Time it takes to receive a snapshot and write it to disk."
        seconds |from| from.node.receive_times;
    Counter "raftkv_snapshot_receives_taken_total" "Number of received snapshots that replaced the log."
        |from| from.node.counters.store.snapshots_taken;
    Counter "raftkv_snapshot_receives_refused_total" "Number of received snapshots that turned out not to be needed."
        |from| from.node.counters.store.snapshots_refused;
    Counter "raftkv_snapshot_installs_total" "Number of snapshots loaded into the state machine."
        |from| from.node.counters.store.snapshots_installed;
    Counter "raftkv_state_hashes_total"
        "Number of times the data was hashed to compare it with other stores."
        |from| from.node.counters.store.states_hashed;
    Gauge "raftkv_state_keys" "Number of keys on this store, including expired ones that have yet to be deleted."
        |from| from.keys;
    Gauge "raftkv_state_bytes" "Total size of all keys, values, sessions and watches on this store."
        |from| from.state_bytes;
    Gauge "raftkv_memory_used_bytes" "Amount of memory allocated by the process."
        |from| from.memory_used;
    Gauge "raftkv_memory_max_bytes" "Memory limit. Writes that add data are refused once it is exceeded."
        |from| from.memory_max;
    Gauge "raftkv_clients" "Number of connected clients."
        |from| from.clients;
    Gauge "raftkv_client_bytes" "Size of the requests and replies that are buffered for clients."
        |from| from.client_bytes;
    Gauge "raftkv_tls_certificate_expiry_timestamp_seconds"
        "Time at which the certificate in use or its authority expires, in seconds since 1970. +Inf without TLS."
        |from| timestamp(from.node.certificate_expiry);
}

metrics! {
    CLUSTER_METRICS of ClusterView:
    Gauge "raftkv_server_is_in_touch"
        "1 if this store knows a live leader of region 1, or of more than half of all regions."
        |from| u8::from(from.is_in_touch);
    Gauge "raftkv_regions" "Number of regions in the cluster."
        |from| from.regions.len();
    Gauge "raftkv_regions_without_leader" "Number of regions in the cluster that have no leader, as far as this store knows."
        |from| from.without_leader();
    Gauge "raftkv_regions_pending" "Number of regions with a member that is silent, is lagging or has no data yet."
        |from| from.count(|info| !info.pending.is_empty());
    Gauge "raftkv_regions_under_replicated" "Number of regions that have fewer voters in the cluster than the setting replicas asks for."
        |from| from.count(|info| info.copies.is_some());
    Gauge "raftkv_regions_moving" "Number of regions that are moving to other stores."
        |from| from.count(is_moving);
    Gauge "raftkv_regions_crowded" "Number of regions with too many voters in one zone."
        |from| from.count(|info| info.crowded.is_some());
    Gauge "raftkv_store_trouble" "1 if the store has this kind of trouble."
        troubles |from| from.stores;
    Gauge "raftkv_store_lacks_zone" "1 if the store has no zone, although others do."
        stores |store| u8::from(store.lacks_zone);
    Gauge "raftkv_store_regions" "Number of regions on the store, other than region 1."
        stores |store| store.regions;
    Gauge "raftkv_store_entries_behind" "Number of log entries that the store is missing, in all regions that have a leader."
        stores |store| store.behind.saturating_add(store.behind_in_first);
    Gauge "raftkv_store_has_shortage"
        "1 if the store can't hand over its regions, or holds up a replica or a split, for lack of memory, disk space, healthy stores or a majority."
        stores |store| u8::from(store.shortage.is_some());
}

#[cfg(test)]
mod tests;
