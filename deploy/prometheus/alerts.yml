# Alert rules for Consort. They expect one scrape job per cluster, with "consort" in its name.
# `promtool test rules alerts.test.yml` tests them.
groups:
  - name: consort
    rules:
      - alert: ConsortNodeDown
        expr: up{job=~".*consort.*"} == 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "Prometheus cannot scrape {{ $labels.instance }}."
          runbook: docs/runbook.md#consortnodedown

      - alert: ConsortPeerUnreachable
        expr: consort_peer_reachable == 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} cannot reach {{ $labels.peer }}."
          runbook: docs/runbook.md#consortpeerunreachable

      - alert: ConsortKeyspaceUnavailable
        expr: consort_keyspace_status == 3
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} refuses {{ $labels.class }}s in keyspace {{ $labels.keyspace }}."
          runbook: docs/runbook.md#consortkeyspaceunavailable

      - alert: ConsortNoLeader
        expr: consort_partitions_without_leader > 0 or consort_catalogue_loaded == 0
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} lacks a leader for a partition or for the catalogue."
          runbook: docs/runbook.md#consortnoleader

      - alert: ConsortReplicationLag
        expr: consort_replication_lag_seconds > 10
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.peer }} lags behind {{ $labels.instance }} in keyspace {{ $labels.keyspace }}."
          runbook: docs/runbook.md#consortreplicationlag

      - alert: ConsortIncompleteCopies
        expr: consort_incomplete_copies > 0
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} has incomplete copies."
          runbook: docs/runbook.md#consortincompletecopies

      - alert: ConsortNoRoom
        expr: max by (job) (consort_alarm{name="ConsortNoRoom"}) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Copies wait for memory or disk space."
          runbook: docs/runbook.md#consortnoroom

      - alert: ConsortTooFewCopies
        expr: max by (job) (consort_alarm{name="ConsortTooFewCopies"}) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "A keyspace has fewer copies than configured."
          runbook: docs/runbook.md#consorttoofewcopies

      - alert: ConsortAckRegionsLowered
        expr: max by (job) (consort_alarm{name="ConsortAckRegionsLowered"}) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Writes are still acknowledged on one site after a fault."
          runbook: docs/runbook.md#consortackregionslowered

      - alert: ConsortFrequentLeaderChanges
        expr: increase(consort_leader_changes_total[15m]) > 6 * consort_partitions_held
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The partitions of {{ $labels.instance }} keep changing their leaders."
          runbook: docs/runbook.md#consortfrequentleaderchanges

      - alert: ConsortReplicasDiverged
        expr: consort_digest_mismatches > 0
        labels:
          severity: critical
        annotations:
          summary: "A replica on {{ $labels.instance }} differs from another."
          runbook: docs/runbook.md#consortreplicasdiverged

      - alert: ConsortWritesLost
        expr: increase(consort_lost_writes_total[1h]) > 0
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} lost writes in a failover."
          runbook: docs/runbook.md#consortwriteslost

      - alert: ConsortCommandsFailing
        expr: |
          (rate(consort_replies_refused_total[5m]) + rate(consort_replies_unknown_total[5m]))
            / rate(consort_commands_total[5m]) > 0.05
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "More than 5% of the commands on {{ $labels.instance }} are refused or unknown."
          runbook: docs/runbook.md#consortcommandsfailing

      - alert: ConsortHighLatency
        expr: |
          histogram_quantile(0.99, sum without (class) (
            rate(consort_command_duration_seconds_bucket{class=~"read|write", keyspace!="(none)"}[5m])
          )) > 0.5
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Commands in keyspace {{ $labels.keyspace }} are slow on {{ $labels.instance }}."
          runbook: docs/runbook.md#consorthighlatency

      - alert: ConsortNodeUnfit
        expr: consort_unfit > 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} is up but cannot work properly."
          runbook: docs/runbook.md#consortnodeunfit

      - alert: ConsortLongScript
        expr: consort_alarm{name="ConsortLongScript"} == 1
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} is busy running a script."
          runbook: docs/runbook.md#consortlongscript

      - alert: ConsortOverloaded
        expr: consort_overloaded > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Work waits for the {{ $labels.resource }} of {{ $labels.instance }}."
          runbook: docs/runbook.md#consortoverloaded

      - alert: ConsortPeerRejected
        expr: consort_alarm{name="ConsortPeerRejected"} > 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} could not connect to a peer again."
          runbook: docs/runbook.md#consortpeerrejected

      - alert: ConsortLinkIndirect
        expr: consort_indirect_links > 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} cannot dial a peer directly."
          runbook: docs/runbook.md#consortlinkindirect

      - alert: ConsortFeedStalled
        expr: max by (job, stream, db) (consort_feed_stalled) > 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "The change feed {{ $labels.stream }} is full or far behind."
          runbook: docs/runbook.md#consortfeedstalled

      - alert: ConsortSlowFsync
        expr: histogram_quantile(0.99, rate(consort_fsync_duration_seconds_bucket[5m])) > 0.1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "The disk of {{ $labels.instance }} is slow."
          runbook: docs/runbook.md#consortslowfsync

      - alert: ConsortDiskFull
        expr: consort_disk_full == 1
        labels:
          severity: critical
        annotations:
          summary: "The disk of {{ $labels.instance }} is full."
          runbook: docs/runbook.md#consortdiskfull

      - alert: ConsortFileDamaged
        expr: consort_damaged_files > 0
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} has a damaged file that it has not repaired."
          runbook: docs/runbook.md#consortfiledamaged

      - alert: ConsortFileRepaired
        expr: increase(consort_repaired_files_total[1h]) > 0
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} has repaired a damaged file. Its disk may be failing."
          runbook: docs/runbook.md#consortfilerepaired

      - alert: ConsortMemoryNearLimit
        expr: |
          consort_memory_used_bytes / (consort_memory_limit_bytes > 0) > 0.9
            unless on (job) rate(consort_evicted_keys_total[15m]) > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} uses more than 90% of maxmemory."
          runbook: docs/runbook.md#consortmemorynearlimit

      - alert: ConsortOutOfMemory
        expr: sum without (code) (rate(consort_error_replies_total{code="OOM"}[5m])) > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} refuses writes for lack of memory."
          runbook: docs/runbook.md#consortoutofmemory

      - alert: ConsortClientsNearLimit
        expr: consort_connected_clients / consort_max_clients > 0.9
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} is close to its limit on clients."
          runbook: docs/runbook.md#consortclientsnearlimit

      - alert: ConsortClockSkew
        expr: consort_clock_skew_alarm == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The clock of {{ $labels.instance }} disagrees with another."
          runbook: docs/runbook.md#consortclockskew

      - alert: ConsortBackupFailed
        expr: max by (job) (consort_backup_last_failed) == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The latest backup of {{ $labels.job }} failed."
          runbook: docs/runbook.md#consortbackupfailed

      - alert: ConsortBackupOld
        expr: min by (job) (consort_backup_age_seconds) > 26 * 3600
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The latest backup of {{ $labels.job }} is more than a day old."
          runbook: docs/runbook.md#consortbackupold

      - alert: ConsortCertificateExpiring
        expr: |
          consort_tls_certificate_expiry_timestamp_seconds - time() < 14 * 86400
            or consort_tls_ca_expiry_timestamp_seconds - time() < 14 * 86400
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The certificate of {{ $labels.instance }}, or its CA, expires in less than 14 days."
          runbook: docs/runbook.md#consortcertificateexpiring
