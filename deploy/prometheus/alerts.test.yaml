# promtool test rules alerts.test.yaml
#
# Each test compares all firing alerts, so it also shows that the other rules stay quiet.
rule_files: [alerts.yaml]
tests:
  - name: the leader loses one follower, and then its majority
    interval: 1m
    input_series:
      - {series: 'up{job="muster", instance="a"}', values: 1x40}
      - {series: 'up{job="muster", instance="b"}', values: 1x14 0x25}
      - {series: 'up{job="muster", instance="c"}', values: 1x40}
      - {series: 'muster_has_leader{job="muster", instance="a"}', values: 1x29 0x10}
      - {series: 'muster_raft_leader{job="muster", instance="a"}', values: 1x40}
      - {series: 'muster_failures_tolerated{job="muster", instance="a"}', values: 1x14 0x25}
    promql_expr_test:
      - expr: &firing count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 19m
        exp_samples: []
      - expr: *firing
        eval_time: 29m
        exp_samples:
          - {labels: '{alertname="MusterNodeDown", instance="b"}', value: 1}
          - {labels: '{alertname="MusterNoFailureTolerated"}', value: 1}
      - expr: *firing
        eval_time: 32m
        exp_samples:
          - {labels: '{alertname="MusterNodeDown", instance="b"}', value: 1}
          - {labels: '{alertname="MusterNoFailureTolerated"}', value: 1}
          - &no-leader {labels: '{alertname="MusterNoLeader"}', value: 1}

  - name: a cluster and its successor both have a leader
    interval: 1m
    input_series:
      - {series: 'up{job="muster", instance="a"}', values: 1x3}
      - {series: 'muster_has_leader{job="muster", instance="a"}', values: 1x3}
      - {series: 'muster_raft_leader{job="muster", instance="a"}', values: 1x3}
      - {series: 'muster_conditions{job="muster", instance="a", code="split_brain"}', values: 0 1x2}
    promql_expr_test:
      - {expr: *firing, eval_time: 3m, exp_samples: [{labels: '{alertname="MusterSplitBrain"}', value: 1}]}

  - name: a node keeps crashing and misses scrapes, and a link keeps failing
    interval: 1m
    input_series:
      - {series: 'muster_has_leader{job="muster", instance="a"}', values: 1x6}
      - {series: 'muster_conditions{job="muster", instance="a", code="link_flapping"}', values: 0 1x3 0}
      - {series: 'muster_conditions{job="muster", instance="b", code="crash_loop"}', values: 0 1 stale _ 1 0}
    promql_expr_test:
      - expr: *firing
        eval_time: 3m
        exp_samples:
          - {labels: '{alertname="MusterNodeCrashLooping", instance="b"}', value: 1}
          - {labels: '{alertname="MusterLinkFlapping", instance="a"}', value: 1}
      - {expr: *firing, eval_time: 5m, exp_samples: []}

  - name: a pod cannot be scheduled
    interval: 1m
    input_series:
      - {series: 'up{job="muster", instance="a"}', values: 1x20}
      - {series: 'up{job="muster", instance="b"}', values: 1x20}
      - {series: 'up{job="muster", instance="c"}', values: 1x9 stale}
      - {series: 'muster_has_leader{job="muster", instance="a"}', values: 1x20}
    promql_expr_test:
      - {expr: *firing, eval_time: 14m, exp_samples: []}
      - {expr: *firing, eval_time: 16m, exp_samples: [{labels: '{alertname="MusterNodeMissing"}', value: 1}]}

  - name: no node leads
    interval: 1m
    input_series:
      - {series: 'up{job="muster", instance="a"}', values: 1x5}
      - {series: 'muster_has_leader{job="muster", instance="a"}', values: 0x5}
    promql_expr_test:
      - {expr: *firing, eval_time: 0m, exp_samples: []}
      - {expr: *firing, eval_time: 2m, exp_samples: [*no-leader]}

  - name: a node is cut off, until its link is repaired
    interval: 1m
    input_series:
      - {series: 'muster_has_leader{job="muster", instance="a"}', values: 1x5}
      - {series: 'muster_has_leader{job="muster", instance="b"}', values: 0x3 1 1}
      - {series: 'muster_conditions{job="muster", instance="a", code="link_broken"}', values: 1x3 0 0}
    promql_expr_test:
      - expr: *firing
        eval_time: 3m
        exp_samples:
          - {labels: '{alertname="MusterLinkBroken", instance="a"}', value: 1}
          - {labels: '{alertname="MusterNodeCutOff", instance="b"}', value: 1}
      - {expr: *firing, eval_time: 4m, exp_samples: []}

  # The tests below have no targets, so MusterNoLeader fires in all of them.
  - name: one node restarts, and another keeps waiting
    interval: 1m
    input_series:
      - {series: 'muster_waiting{job="muster", instance="a", reason="starting"}', values: 0x8 1 1 0}
      - {series: 'muster_waiting{job="muster", instance="b", reason="rebuild"}', values: 1x11}
    promql_expr_test:
      - expr: *firing
        eval_time: 10m
        exp_samples: [*no-leader, {labels: '{alertname="MusterNodeWaiting", instance="b"}', value: 1}]

  - name: a rolling restart is quiet, and more elections are not
    interval: 1m
    input_series:
      - {series: 'muster_raft_term{job="muster", instance="a"}', values: 1 2 3 4x20 5+1x10}
    promql_expr_test:
      - {expr: *firing, eval_time: 10m, exp_samples: [*no-leader]}
      - expr: *firing
        eval_time: 32m
        exp_samples: [*no-leader, {labels: '{alertname="MusterFrequentElections"}', value: 1}]

  - name: disks are full, low, slow or stalled
    interval: 1m
    input_series:
      - {series: 'muster_disk_full{job="muster", instance="ok"}', values: 0x20}
      - {series: 'muster_disk_free_bytes{job="muster", instance="ok"}', values: 2000000000x20}
      - {series: 'muster_disk_sync_seconds{job="muster", instance="ok", quantile="0.99"}', values: 0.05x20}
      - {series: 'muster_disk_stalled_seconds{job="muster", instance="ok"}', values: 0x20}
      - {series: 'muster_disk_full{job="muster", instance="full"}', values: 1x20}
      - {series: 'muster_disk_free_bytes{job="muster", instance="low"}', values: 1073741824x20}
      - {series: 'muster_disk_sync_seconds{job="muster", instance="slow", quantile="0.99"}', values: 0.2x20}
      - {series: 'muster_disk_stalled_seconds{job="muster", instance="stalled"}', values: 1+60x20}
    promql_expr_test:
      - expr: *firing
        eval_time: 16m
        exp_samples:
          - *no-leader
          - {labels: '{alertname="MusterDiskFull", instance="full"}', value: 1}
          - {labels: '{alertname="MusterDiskLow", instance="low"}', value: 1}
          - {labels: '{alertname="MusterDiskSlow", instance="slow"}', value: 1}
          - {labels: '{alertname="MusterDiskSlow", instance="stalled"}', value: 1}
    alert_rule_test:
      - alertname: MusterDiskLow
        eval_time: 16m
        exp_alerts:
          - exp_labels: {job: muster, instance: low, severity: warning}
            exp_annotations:
              summary: low has only 1GiB of free disk space.
              description: Enlarge the disk, delete keys, or lower `muster cluster config history-size`.

  - name: server errors count, and probes and client errors do not
    interval: 1m
    input_series:
      - {series: 'muster_http_requests_total{job="muster", instance="ok", route="/readyz", status="5xx"}', values: 0+30x20}
      - {series: 'muster_http_requests_total{job="muster", instance="ok", route="/txn", status="4xx"}', values: 0+30x20}
      - {series: 'muster_http_requests_total{job="muster", instance="bad", route="/txn", status="2xx"}', values: 0+90x15 1350x5}
      - {series: 'muster_http_requests_total{job="muster", instance="bad", route="/txn", status="5xx"}', values: 0+10x15 150x5}
      - {series: 'muster_etcd_requests_total{job="muster", instance="ok", method="Range", code="OutOfRange"}', values: 0+30x20}
      - {series: 'muster_etcd_requests_total{job="muster", instance="bad", method="Txn", code="OK"}', values: 0+90x15 1350x5}
      - {series: 'muster_etcd_requests_total{job="muster", instance="bad", method="Txn", code="Unavailable"}', values: 0+10x15 150x5}
    promql_expr_test:
      - expr: *firing
        eval_time: 15m
        exp_samples:
          - *no-leader
          - {labels: '{alertname="MusterHttpErrors", instance="bad"}', value: 1}
          - {labels: '{alertname="MusterEtcdErrors", instance="bad"}', value: 1}
      - {expr: *firing, eval_time: 17m, exp_samples: [*no-leader]}

  - name: one isolated node does not make the ring unavailable
    interval: 1m
    input_series:
      - {series: 'muster_ring_unavailable_slots{job="muster", instance="a"}', values: 256x20}
      - {series: 'muster_ring_unavailable_slots{job="muster", instance="b"}', values: 0x9 12x10}
    promql_expr_test:
      - {expr: *firing, eval_time: 9m, exp_samples: [*no-leader]}
      - expr: *firing
        eval_time: 13m
        exp_samples: [*no-leader, {labels: '{alertname="MusterRingUnavailable"}', value: 1}]

  - name: a few wrong passwords are quiet, and a stream of them is not
    interval: 1m
    input_series:
      - {series: 'muster_auth_failures_total{job="muster", instance="a"}', values: 0+1x20 80+60x20}
    promql_expr_test:
      - {expr: *firing, eval_time: 20m, exp_samples: [*no-leader]}
      - expr: *firing
        eval_time: 40m
        exp_samples: [*no-leader, {labels: '{alertname="MusterAuthFailures"}', value: 1}]

  - name: a short lag is quiet, and lasting faults are not
    interval: 1m
    input_series:
      - {series: 'muster_conditions{job="muster", instance="a", code="lag"}', values: 1 1 0 1x10}
      - {series: 'muster_conditions{job="muster", instance="b", code="corruption"}', values: 0x4 1x8}
      - {series: 'muster_conditions{job="muster", instance="c", code="clock"}', values: 0x4 1x8}
    promql_expr_test:
      - {expr: *firing, eval_time: 4m, exp_samples: [*no-leader]}
      - expr: *firing
        eval_time: 10m
        exp_samples:
          - *no-leader
          - {labels: '{alertname="MusterNodeLagging", instance="a"}', value: 1}
          - {labels: '{alertname="MusterDataCorrupt", instance="b"}', value: 1}
          - {labels: '{alertname="MusterClockOffset", instance="c"}', value: 1}

  - name: checks that have stopped, and a disk that keeps needing repairs
    interval: 1m
    input_series:
      - {series: 'muster_conditions{job="muster", instance="a", code="checks_overdue"}', values: 1x70}
      - {series: 'muster_conditions{job="muster", instance="b", code="checks_overdue"}', values: 1x30 0x40}
      - {series: 'muster_recent_repairs{job="muster", instance="c"}', values: 2x30 3x40}
    promql_expr_test:
      - {expr: *firing, eval_time: 20m, exp_samples: [*no-leader]}
      - expr: *firing
        eval_time: 65m
        exp_samples:
          - *no-leader
          - {labels: '{alertname="MusterChecksOverdue", instance="a"}', value: 1}
          - {labels: '{alertname="MusterDiskKeepsFailing", instance="c"}', value: 1}

  - name: the archive works, and then fails
    interval: 1m
    input_series:
      - {series: 'muster_archive_lag_seconds{job="muster", instance="a"}', values: 1x5 60+60x5}
      - {series: 'muster_conditions{job="muster", instance="a", code="archive_failing"}', values: 0x5 1x5}
    promql_expr_test:
      - {expr: *firing, eval_time: 5m, exp_samples: [*no-leader]}
      - expr: *firing
        eval_time: 8m
        exp_samples:
          - *no-leader
          - {labels: '{alertname="MusterArchiveBehind"}', value: 1}
          - {labels: '{alertname="MusterArchiveFailing", instance="a"}', value: 1}

  - name: a registry restarts, and is then lost
    interval: 1m
    input_series:
      - {series: 'muster_conditions{job="muster", instance="a", code="registry_unreachable"}', values: 1 1 0x10 1x15}
    promql_expr_test:
      - {expr: *firing, eval_time: 15m, exp_samples: [*no-leader]}
      - expr: *firing
        eval_time: 25m
        exp_samples: [*no-leader, {labels: '{alertname="MusterRegistryUnreachable"}', value: 1}]
