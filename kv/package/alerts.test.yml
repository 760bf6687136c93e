# promtool test rules kv/package/alerts.test.yml
# Each case lists all alerts that fire at one moment. Series have one value a minute.
rule_files: [alerts.yml]
evaluation_interval: 1m
tests:
  - name: one restart
    interval: 1m
    input_series:
      - {series: 'up{job="raftkv",instance="a"}', values: 1 1 0 1x9}
      - {series: 'raftkv_disk_wal_recovery_duration_seconds{job="raftkv",instance="a"}', values: 0.1 0.1 stale 0.2x9}
    promql_expr_test:
      - expr: &firing group by (alertname, severity) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples: []

  - name: all stores are down
    interval: 1m
    input_series:
      - {series: 'up{job="raftkv",instance="a"}', values: 1 0x9}
      - {series: 'up{job="raftkv",instance="b"}', values: 1 0x9}
    promql_expr_test:
      - expr: *firing
        eval_time: 2m
        exp_samples:
          - {labels: '{alertname="RaftkvClusterDown",severity="critical"}', value: 1}
          - {labels: '{alertname="RaftkvStoreDown",severity="warning"}', value: 1}

  - name: all stores have left the service discovery
    interval: 1m
    input_series:
      - {series: 'up{job="raftkv",instance="a"}', values: 1 stale}
    promql_expr_test:
      - expr: *firing
        eval_time: 2m
        exp_samples:
          - {labels: '{alertname="RaftkvClusterDown",severity="critical"}', value: 1}

  - name: a store has failed and stays down
    interval: 1m
    input_series:
      - {series: 'up{job="raftkv",instance="a"}', values: 1x40}
      - {series: 'up{job="raftkv",instance="b"}', values: 1 0x20}
    promql_expr_test:
      - expr: *firing
        eval_time: 11m
        exp_samples:
          - {labels: '{alertname="RaftkvStoreFailed",severity="critical"}', value: 1}
          - {labels: '{alertname="RaftkvStoreDown",severity="warning"}', value: 1}

  - name: a store fails and restarts between scrapes
    interval: 1m
    input_series:
      - {series: 'up{job="raftkv",instance="a"}', values: 1x40}
      - {series: 'raftkv_disk_wal_recovery_duration_seconds{job="raftkv",instance="a"}', values: 0.1 0.3 0.2 0.4}
    promql_expr_test:
      - expr: *firing
        eval_time: 3m
        exp_samples:
          - {labels: '{alertname="RaftkvStoreRestarts",severity="critical"}', value: 1}

  - name: a region has lost its majority
    interval: 1m
    input_series:
      - {series: 'up{job="raftkv",instance="a"}', values: 1x40}
      - {series: 'raftkv_server_is_in_touch{job="raftkv",instance="a"}', values: 1x40}
      - {series: 'raftkv_regions_without_leader{job="raftkv",instance="a"}', values: 2x9}
    promql_expr_test:
      - expr: *firing
        eval_time: 2m
        exp_samples:
          - {labels: '{alertname="RaftkvRegionsWithoutLeader",severity="critical"}', value: 1}

  - name: a repair has left one copy, until new stores join
    interval: 1m
    input_series:
      - {series: 'up{job="raftkv",instance="a"}', values: 1x40}
      - {series: 'raftkv_server_is_in_touch{job="raftkv",instance="a"}', values: 1x40}
      - {series: 'raftkv_regions_under_replicated{job="raftkv",instance="a"}', values: 1x9 0x9}
    promql_expr_test:
      - {expr: *firing, eval_time: 4m, exp_samples: []}
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - {labels: '{alertname="RaftkvRegionsUnderReplicated",severity="warning"}', value: 1}
      - {expr: *firing, eval_time: 11m, exp_samples: []}

  - name: a store that is cut off is not believed
    interval: 1m
    input_series:
      - {series: 'up{job="raftkv",instance="a"}', values: 1x40}
      - {series: 'raftkv_server_is_in_touch{job="raftkv",instance="a"}', values: 0x9}
      - {series: 'raftkv_regions_without_leader{job="raftkv",instance="a"}', values: 9x9}
      - {series: 'raftkv_regions_under_replicated{job="raftkv",instance="a"}', values: 9x9}
      - {series: 'raftkv_store_trouble{job="raftkv",instance="a"}', values: 1x9}
    promql_expr_test:
      - expr: *firing
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="RaftkvStoreOutOfTouch",severity="critical"}', value: 1}

  - name: trouble in the cluster
    interval: 1m
    input_series:
      - {series: 'up{job="raftkv",instance="a"}', values: 1x40}
      - {series: 'raftkv_server_is_in_touch{job="raftkv",instance="a"}', values: 1x40}
      - {series: 'raftkv_regions_pending{job="raftkv",instance="a"}', values: 1x40}
      - {series: 'raftkv_regions_crowded{job="raftkv",instance="a"}', values: 1x40}
      - {series: 'raftkv_store_lacks_zone{job="raftkv",instance="a"}', values: 1x40}
      - {series: 'raftkv_store_trouble{job="raftkv",instance="a"}', values: 1x40}
      - {series: 'raftkv_store_has_shortage{job="raftkv",instance="a"}', values: 1x40}
    promql_expr_test:
      - expr: *firing
        eval_time: 31m
        exp_samples:
          - {labels: '{alertname="RaftkvRegionsPending",severity="warning"}', value: 1}
          - {labels: '{alertname="RaftkvRegionsCrowded",severity="warning"}', value: 1}
          - {labels: '{alertname="RaftkvStoreWithoutZone",severity="warning"}', value: 1}
          - {labels: '{alertname="RaftkvStoreInTrouble",severity="warning"}', value: 1}
          - {labels: '{alertname="RaftkvShortage",severity="warning"}', value: 1}

  - name: trouble on one store
    interval: 1m
    input_series:
      - {series: 'up{job="raftkv",instance="a"}', values: 1x40}
      - {series: 'raftkv_disk_is_full{job="raftkv",instance="a"}', values: 1x20}
      - {series: 'raftkv_disk_wal_oldest_write_seconds{job="raftkv",instance="a"}', values: 0+60x20}
      - {series: 'raftkv_memory_used_bytes{job="raftkv",instance="a"}', values: 90x20}
      - {series: 'raftkv_memory_max_bytes{job="raftkv",instance="a"}', values: 100x20}
      - {series: 'raftkv_disk_wal_fsync_duration_seconds_bucket{job="raftkv",instance="a",le="0.5"}', values: 0+9x20}
      - {series: 'raftkv_disk_wal_fsync_duration_seconds_bucket{job="raftkv",instance="a",le="+Inf"}', values: 0+9x20}
      - {series: 'raftkv_raft_groups_applied_index_lag{job="raftkv",instance="a"}', values: 20000x20}
      - {series: 'raftkv_server_leader_changes_seen_total{job="raftkv",instance="a"}', values: 0+1x20}
      - {series: 'raftkv_raft_groups{job="raftkv",instance="a"}', values: 1x20}
      - {series: 'raftkv_snapshot_send_failures_total{job="raftkv",instance="a"}', values: 0+1x20}
      - {series: 'raftkv_tls_certificate_expiry_timestamp_seconds{job="raftkv",instance="a"}', values: 86400x20}
    promql_expr_test:
      - expr: *firing
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="RaftkvDiskFull",severity="critical"}', value: 1}
          - {labels: '{alertname="RaftkvLogStalled",severity="critical"}', value: 1}
          - {labels: '{alertname="RaftkvMemoryLow",severity="warning"}', value: 1}
          - {labels: '{alertname="RaftkvSlowDisk",severity="warning"}', value: 1}
          - {labels: '{alertname="RaftkvSlowApply",severity="warning"}', value: 1}
          - {labels: '{alertname="RaftkvFrequentElections",severity="warning"}', value: 1}
          - {labels: '{alertname="RaftkvSnapshotsFail",severity="warning"}', value: 1}
          - {labels: '{alertname="RaftkvCertificateExpires",severity="warning"}', value: 1}
