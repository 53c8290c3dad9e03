# These rules expect one scrape job for each cluster, named `muster`. For other names, change each job="muster".
# Scrape at least once a minute: rates cover two minutes, so that an alert ends soon after its cause.
groups:
  - name: muster
    rules:
      - alert: MusterNoLeader
        expr: |
          (count by (job) (up{job="muster"}) or absent(up{job="muster"}))
          unless on (job) muster_has_leader{job="muster"} == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "No node of {{ $labels.job }} has a leader."
          description: Writes probably fail. Run `muster doctor` and start the missing nodes. If most disks are lost, follow docs/operations/recovery.md.

      - alert: MusterNodeDown
        expr: up{job="muster"} == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Prometheus cannot scrape {{ $labels.instance }}."
          description: Read the node's log and start it again. If its disk is lost, start an empty node, which replaces it.

      # The range covers the scrapes that fail while the node is down.
      - alert: MusterNodeCrashLooping
        expr: last_over_time(muster_conditions{job="muster", code="crash_loop"}[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has crashed or was killed three times within 15 minutes."
          description: Read its log, and check its memory limit. The alert ends 15 minutes after the last crash.

      - alert: MusterSplitBrain
        expr: count by (job) (muster_conditions{job="muster", code="split_brain"} > 0) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "A restored or recovered cluster and a related one both accept writes in {{ $labels.job }}."
          description: Stop the clients of one cluster, and delete nothing. `muster doctor` names both clusters.

      - alert: MusterNodeWaiting
        expr: muster_waiting{job="muster"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is running, but cannot serve: {{ $labels.reason }}."
          description: Keep its data directory. `muster doctor` says what the node is waiting for.

      # A pod that is Pending has no address, so it is not even down. Replace the 3 with your number of nodes.
      - alert: MusterNodeMissing
        expr: count by (job) (up{job="muster"}) < 3
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Prometheus finds only {{ $value }} nodes of {{ $labels.job }}."
          description: Look for a pod that cannot be scheduled. `muster doctor` names the missing node.

      # Remove this rule for a cluster of one or two nodes, where it always fires.
      - alert: MusterNoFailureTolerated
        expr: max by (job) (muster_failures_tolerated{job="muster"} and muster_raft_leader{job="muster"} == 1) == 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} stops taking writes if one more node fails."
          description: Pause all maintenance. `muster doctor` names the node that is down or unhealthy.

      - alert: MusterNodeCutOff
        expr: muster_has_leader{job="muster"} == 0 and on (job) muster_has_leader{job="muster"} == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has no leader, although other nodes have one."
          description: Writes through it fail, and its local reads return old data. `muster doctor` names the cause.

      - alert: MusterLinkBroken
        expr: muster_conditions{job="muster", code="link_broken"} > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has a broken link to a running node."
          description: Check the firewalls and the MTU. `muster doctor` names the link, and says how it fails.

      - alert: MusterLinkFlapping
        expr: muster_conditions{job="muster", code="link_flapping"} > 0
        labels: {severity: warning}
        annotations:
          summary: "A link of {{ $labels.instance }} has failed three times within 15 minutes."
          description: "`muster doctor` names the link. The alert ends 15 minutes after the last failure, or when one of its nodes restarts."

      - alert: MusterNodeLagging
        expr: muster_conditions{job="muster", code="lag"} > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is far behind the leader."
          description: It does not count as a spare. `muster doctor` names the cause.

      - alert: MusterDataCorrupt
        expr: muster_conditions{job="muster", code="corruption"} > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has corrupt data that it has not repaired."
          description: Keep its data directory, and run `muster cluster check`. See docs/operations/corruption.md.

      - alert: MusterChecksOverdue
        expr: muster_conditions{job="muster", code=~"checks_overdue|scrub_failed"} > 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot scrub its data, or has not checked it for two check intervals."
          description: Run `muster cluster check`, which says what prevents the checks.

      - alert: MusterDiskKeepsFailing
        expr: muster_recent_repairs{job="muster"} >= 3
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has needed {{ $value }} repairs in seven days."
          description: Its disk or its memory may be failing. `muster doctor` lists the repairs.

      - alert: MusterArchiveBehind
        expr: max by (job) (muster_archive_lag_seconds{job="muster"}) > 60
        labels: {severity: critical}
        annotations:
          summary: "The oldest write that {{ $labels.job }} has not archived is {{ $value | humanizeDuration }} old."
          description: These writes are only on the nodes' disks. `muster doctor` names the cause.

      - alert: MusterArchiveFailing
        expr: muster_conditions{job="muster", code="archive_failing"} > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot use the archive, or a restore would not return its data."
          description: "`muster doctor` shows the error, and what to do."

      - alert: MusterClockOffset
        expr: muster_conditions{job="muster", code="clock"} > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The clock of {{ $labels.instance }} is far from the majority's."
          description: It refuses ring writes with a TTL. Check the time synchronization of its machine.

      - alert: MusterFrequentElections
        expr: max by (job) (changes(muster_raft_term{job="muster"}[15m])) > 5
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} had more than five elections in 15 minutes."
          description: Look for slow disks, packet loss and CPU throttling. If you cannot remove the cause, raise --election-timeout.

      - alert: MusterDiskFull
        expr: muster_disk_full{job="muster"} == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} refuses new values, because its disk is full."
          description: Enlarge the disk or remove other programs' files. Deleting keys works only while 32 MiB are free. Writes resume by themselves.

      # A node needs up to 768 MiB of free space. Lower the threshold for disks below 4 GiB.
      - alert: MusterDiskLow
        expr: muster_disk_free_bytes{job="muster"} < 1.5 * 2^30
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has only {{ $value | humanize1024 }}B of free disk space."
          description: Enlarge the disk, delete keys, or lower `muster cluster config history-size`.

      - alert: MusterDiskSlow
        expr: max without (quantile) (muster_disk_sync_seconds{job="muster", quantile="0.99"}) > 0.1 or muster_disk_stalled_seconds{job="muster"} > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.instance }} hangs or needs more than 100 ms for a sync."
          description: Elections can fail at this speed. Stop other load on the disk, or move the node to a faster disk.

      - alert: MusterHttpErrors
        expr: |
          sum by (job, instance) (rate(muster_http_requests_total{job="muster", route!~"/livez|/readyz|/metrics", status="5xx"}[2m]))
            / sum by (job, instance) (rate(muster_http_requests_total{job="muster", route!~"/livez|/readyz|/metrics"}[2m])) > 0.05
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} fails {{ $value | humanizePercentage }} of its HTTP requests."
          description: Run `muster doctor` and read the node's log.

      - alert: MusterEtcdErrors
        expr: |
          sum by (job, instance) (rate(muster_etcd_requests_total{job="muster", code=~"Unavailable|ResourceExhausted|DeadlineExceeded|Internal|Unknown|DataLoss"}[2m]))
            / sum by (job, instance) (rate(muster_etcd_requests_total{job="muster"}[2m])) > 0.05
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} fails {{ $value | humanizePercentage }} of its etcd requests."
          description: Run `muster doctor`. If the code is ResourceExhausted, check the disk and reduce the load.

      - alert: MusterRingUnavailable
        expr: min by (job) (muster_ring_unavailable_slots{job="muster"}) > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} slots of the ring of {{ $labels.job }} have no live majority."
          description: Requests for their keys fail. `muster doctor` names the missing owners, and how to bring them back.

      - alert: MusterRegistryUnreachable
        expr: count by (job) (muster_conditions{job="muster", code="registry_unreachable"} > 0) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} nodes of {{ $labels.job }} cannot reach their registry."
          description: The cluster keeps running, but a replacement could not join. Start the registry.

      - alert: MusterAuthFailures
        expr: sum by (job) (rate(muster_auth_failures_total{job="muster"}[2m])) > 0.1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Clients of {{ $labels.job }} keep failing to authenticate."
          description: Look for a client with an old password. If there is none, restrict access to the client port.
