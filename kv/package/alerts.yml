# Alert rules for Prometheus. They assume that one job named raftkv scrapes all stores of a cluster.
# The rules about the whole cluster only believe stores that are in touch with it.
groups:
  - name: raftkv
    rules:
      - alert: RaftkvClusterDown
        expr: max by (job) (up{job="raftkv"}) == 0 or absent(up{job="raftkv"})
        for: 30s
        labels: {severity: critical}
        annotations: {summary: "no store answers, or Prometheus knows of none"}
      # A store that fails exits before the next scrape. It then stays down, or keeps restarting.
      - alert: RaftkvStoreDown
        expr: up{job="raftkv"} == 0
        for: 1m
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.instance }} has stopped, can't be reached or is still starting"}
      - alert: RaftkvStoreFailed
        expr: up{job="raftkv"} == 0
        for: 10m
        labels: {severity: critical}
        annotations: {summary: "{{ $labels.instance }} stays down; if it has failed, its log says why"}
      - alert: RaftkvStoreRestarts
        expr: changes(raftkv_disk_wal_recovery_duration_seconds[15m]) > 2
        labels: {severity: critical}
        annotations: {summary: "{{ $labels.instance }} keeps restarting, perhaps due to its disk; its log says why"}
      - alert: RaftkvLogStalled
        expr: raftkv_disk_wal_oldest_write_seconds > 30
        labels: {severity: critical}
        annotations: {summary: "{{ $labels.instance }} can't write: its disk hangs or has lost files. Read its log before you stop it"}
      - alert: RaftkvStoreOutOfTouch
        expr: raftkv_server_is_in_touch == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} is cut off, or the cluster has lost its majority"
          description: "Start or reconnect the missing stores. If they are lost for good, see raftkv ctl repair in docs/server/recovery.md#recover-from-a-lost-quorum"
      - alert: RaftkvRegionsWithoutLeader
        expr: min by (job) (raftkv_regions_without_leader and on (job, instance) raftkv_server_is_in_touch == 1) > 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} regions serve nothing, most likely because they have lost their majority"
          description: "Start the voters that raftkv ctl regions lists. If they are lost for good, see raftkv ctl repair in docs/server/recovery.md#recover-from-a-lost-quorum"
      - alert: RaftkvRegionsPending
        expr: min by (job) (raftkv_regions_pending and on (job, instance) raftkv_server_is_in_touch == 1) > 0
        for: 15m
        labels: {severity: warning}
        annotations: {summary: "{{ $value }} regions have a member that doesn't keep up; see raftkv ctl regions"}
      - alert: RaftkvRegionsUnderReplicated
        expr: min by (job) (raftkv_regions_under_replicated and on (job, instance) raftkv_server_is_in_touch == 1) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} regions have fewer copies than wanted, as after a repair"
          description: "See copies= in raftkv ctl regions. If stores are missing, add them with raftkv server --join"
      - alert: RaftkvRegionsCrowded
        expr: min by (job) (raftkv_regions_crowded and on (job, instance) raftkv_server_is_in_touch == 1) > 0
        for: 30m
        labels: {severity: warning}
        annotations: {summary: "{{ $value }} regions have too many voters in one zone; see raftkv ctl regions"}
      - alert: RaftkvStoreWithoutZone
        expr: min by (job, store) (raftkv_store_lacks_zone and on (job, instance) raftkv_server_is_in_touch == 1) == 1
        for: 15m
        labels: {severity: warning}
        annotations: {summary: "Store {{ $labels.store }} has no zone, but others do; restart it with --zone"}
      - alert: RaftkvStoreInTrouble
        expr: max by (job, store, kind) (raftkv_store_trouble and on (job, instance) raftkv_server_is_in_touch == 1) == 1
        for: 1m
        labels: {severity: warning}
        annotations: {summary: "store {{ $labels.store }} is {{ $labels.kind }}; see raftkv ctl stores"}
      - alert: RaftkvShortage
        expr: max by (job, store) (raftkv_store_has_shortage and on (job, instance) raftkv_server_is_in_touch == 1) == 1
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "a move or a split waits; see lacks= for store {{ $labels.store }} in raftkv ctl stores"}
      - alert: RaftkvDiskFull
        expr: raftkv_disk_is_full == 1
        labels: {severity: critical}
        annotations: {summary: "{{ $labels.instance }} refuses writes, because its disk or those of its followers are full"}
      - alert: RaftkvMemoryLow
        expr: raftkv_memory_used_bytes / raftkv_memory_max_bytes > 0.8
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.instance }} is close to its --max-memory"}
      - alert: RaftkvSlowDisk
        expr: histogram_quantile(0.99, rate(raftkv_disk_wal_fsync_duration_seconds_bucket[5m])) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations: {summary: "syncs on {{ $labels.instance }} take a fifth of the default election timeout"}
      - alert: RaftkvSlowApply
        expr: raftkv_raft_groups_applied_index_lag > 10000
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.instance }} applies entries more slowly than they are committed"}
      - alert: RaftkvFrequentElections
        expr: increase(raftkv_server_leader_changes_seen_total[15m]) / raftkv_raft_groups > 4
        labels: {severity: warning}
        annotations: {summary: "the regions on {{ $labels.instance }} keep changing their leaders"}
      - alert: RaftkvSnapshotsFail
        expr: increase(raftkv_snapshot_send_failures_total[15m]) > 3
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.instance }} can't send snapshots"}
      - alert: RaftkvCertificateExpires
        expr: raftkv_tls_certificate_expiry_timestamp_seconds - time() < 30 * 86400
        labels: {severity: warning}
        annotations: {summary: "the certificate of {{ $labels.instance }} expires within 30 days"}
