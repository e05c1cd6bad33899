# Run with `promtool test rules alerts.test.yml`. In each test, the job "consort" has the problem, and the job
# "consort-ok" is healthy or just below the threshold.
rule_files:
  - alerts.yml

tests:
  - interval: 1m
    input_series:
      - series: 'up{job="consort",instance="n1"}'
        values: 0x60
      - series: 'up{job="consort-ok",instance="n1"}'
        values: 1x60
      - series: 'up{job="web",instance="w1"}'
        values: 0x60
    alert_rule_test:
      - eval_time: 30s
        alertname: ConsortNodeDown
      - eval_time: 40m
        alertname: ConsortNodeDown
        exp_alerts:
          - exp_labels: {severity: warning, job: consort, instance: n1}
            exp_annotations:
              summary: "Prometheus cannot scrape n1."
              runbook: docs/runbook.md#consortnodedown

  - interval: 1m
    input_series:
      - series: 'consort_peer_reachable{job="consort",instance="n1",peer="n3"}'
        values: 0x60
      - series: 'consort_peer_reachable{job="consort-ok",instance="n1",peer="n3"}'
        values: 1x60
    alert_rule_test:
      - eval_time: 30s
        alertname: ConsortPeerUnreachable
      - eval_time: 40m
        alertname: ConsortPeerUnreachable
        exp_alerts:
          - exp_labels: {severity: warning, job: consort, instance: n1, peer: n3}
            exp_annotations:
              summary: "n1 cannot reach n3."
              runbook: docs/runbook.md#consortpeerunreachable

  - interval: 1m
    input_series:
      - series: 'consort_keyspace_status{job="consort",instance="n1",keyspace="a:",class="write"}'
        values: 3x60
      - series: 'consort_keyspace_status{job="consort-ok",instance="n1",keyspace="a:",class="write"}'
        values: 2x60
    alert_rule_test:
      - eval_time: 30s
        alertname: ConsortKeyspaceUnavailable
      - eval_time: 40m
        alertname: ConsortKeyspaceUnavailable
        exp_alerts:
          - exp_labels: {severity: critical, job: consort, instance: n1, keyspace: "a:", class: write}
            exp_annotations:
              summary: "n1 refuses writes in keyspace a:."
              runbook: docs/runbook.md#consortkeyspaceunavailable

  - interval: 1m
    input_series:
      - series: 'consort_partitions_without_leader{job="consort",instance="n1"}'
        values: 2x60
      - series: 'consort_catalogue_loaded{job="consort",instance="n1"}'
        values: 1x60
      - series: 'consort_partitions_without_leader{job="consort-ok",instance="n1"}'
        values: 0x60
      - series: 'consort_catalogue_loaded{job="consort-ok",instance="n1"}'
        values: 1x60
    alert_rule_test:
      - eval_time: 30s
        alertname: ConsortNoLeader
      - eval_time: 40m
        alertname: ConsortNoLeader
        exp_alerts:
          - exp_labels: {severity: critical, job: consort, instance: n1}
            exp_annotations:
              summary: "n1 lacks a leader for a partition or for the catalogue."
              runbook: docs/runbook.md#consortnoleader

  - interval: 1m
    input_series:
      - series: 'consort_replication_lag_seconds{job="consort",instance="n1",keyspace="a:",peer="n3"}'
        values: 0+60x60
      - series: 'consort_replication_lag_seconds{job="consort-ok",instance="n1",keyspace="a:",peer="n3"}'
        values: 9x60
    alert_rule_test:
      - eval_time: 30s
        alertname: ConsortReplicationLag
      - eval_time: 40m
        alertname: ConsortReplicationLag
        exp_alerts:
          - exp_labels: {severity: warning, job: consort, instance: n1, keyspace: "a:", peer: n3}
            exp_annotations:
              summary: "n3 lags behind n1 in keyspace a:."
              runbook: docs/runbook.md#consortreplicationlag

  - interval: 1m
    input_series:
      - series: 'consort_incomplete_copies{job="consort",instance="n1"}'
        values: 1x60
      - series: 'consort_incomplete_copies{job="consort-ok",instance="n1"}'
        values: 1x20 0x40
    alert_rule_test:
      - eval_time: 30s
        alertname: ConsortIncompleteCopies
      - eval_time: 40m
        alertname: ConsortIncompleteCopies
        exp_alerts:
          - exp_labels: {severity: warning, job: consort, instance: n1}
            exp_annotations:
              summary: "n1 has incomplete copies."
              runbook: docs/runbook.md#consortincompletecopies

  - interval: 1m
    input_series:
      - series: 'consort_leader_changes_total{job="consort",instance="n1"}'
        values: 0+10x60
      - series: 'consort_partitions_held{job="consort",instance="n1"}'
        values: 12x60
      - series: 'consort_leader_changes_total{job="consort-ok",instance="n1"}'
        values: 0+2x60
      - series: 'consort_partitions_held{job="consort-ok",instance="n1"}'
        values: 12x60
    alert_rule_test:
      - eval_time: 30s
        alertname: ConsortFrequentLeaderChanges
      - eval_time: 40m
        alertname: ConsortFrequentLeaderChanges
        exp_alerts:
          - exp_labels: {severity: warning, job: consort, instance: n1}
            exp_annotations:
              summary: "The partitions of n1 keep changing their leaders."
              runbook: docs/runbook.md#consortfrequentleaderchanges

  - interval: 1m
    input_series:
      - series: 'consort_digest_mismatches{job="consort",instance="n1"}'
        values: 1x60
      - series: 'consort_digest_mismatches{job="consort-ok",instance="n1"}'
        values: 0x60
    alert_rule_test:
      - eval_time: 40m
        alertname: ConsortReplicasDiverged
        exp_alerts:
          - exp_labels: {severity: critical, job: consort, instance: n1}
            exp_annotations:
              summary: "A replica on n1 differs from another."
              runbook: docs/runbook.md#consortreplicasdiverged

  - interval: 1m
    input_series:
      - series: 'consort_lost_writes_total{job="consort",instance="n1"}'
        values: 0x10 4x50
      - series: 'consort_lost_writes_total{job="consort-ok",instance="n1"}'
        values: 4x60
    alert_rule_test:
      - eval_time: 40m
        alertname: ConsortWritesLost
        exp_alerts:
          - exp_labels: {severity: critical, job: consort, instance: n1}
            exp_annotations:
              summary: "n1 lost writes in a failover."
              runbook: docs/runbook.md#consortwriteslost

  - interval: 1m
    input_series:
      - series: 'consort_replies_refused_total{job="consort",instance="n1"}'
        values: 0+3x60
      - series: 'consort_replies_unknown_total{job="consort",instance="n1"}'
        values: 0+3x60
      - series: 'consort_commands_total{job="consort",instance="n1"}'
        values: 0+100x60
      - series: 'consort_replies_refused_total{job="consort-ok",instance="n1"}'
        values: 0+2x60
      - series: 'consort_replies_unknown_total{job="consort-ok",instance="n1"}'
        values: 0+2x60
      - series: 'consort_commands_total{job="consort-ok",instance="n1"}'
        values: 0+100x60
    alert_rule_test:
      - eval_time: 30s
        alertname: ConsortCommandsFailing
      - eval_time: 40m
        alertname: ConsortCommandsFailing
        exp_alerts:
          - exp_labels: {severity: critical, job: consort, instance: n1}
            exp_annotations:
              summary: "More than 5% of the commands on n1 are refused or unknown."
              runbook: docs/runbook.md#consortcommandsfailing

  - interval: 1m
    input_series:
      - series: 'consort_command_duration_seconds_bucket{job="consort",instance="n1",keyspace="a:",class="write",le="0.5"}'
        values: 0+90x60
      - series: 'consort_command_duration_seconds_bucket{job="consort",instance="n1",keyspace="a:",class="write",le="1.0"}'
        values: 0+100x60
      - series: 'consort_command_duration_seconds_bucket{job="consort",instance="n1",keyspace="a:",class="write",le="+Inf"}'
        values: 0+100x60
      - series: 'consort_command_duration_seconds_bucket{job="consort-ok",instance="n1",keyspace="a:",class="write",le="0.5"}'
        values: 0+100x60
      - series: 'consort_command_duration_seconds_bucket{job="consort-ok",instance="n1",keyspace="a:",class="write",le="1.0"}'
        values: 0+100x60
      - series: 'consort_command_duration_seconds_bucket{job="consort-ok",instance="n1",keyspace="a:",class="write",le="+Inf"}'
        values: 0+100x60
    alert_rule_test:
      - eval_time: 30s
        alertname: ConsortHighLatency
      - eval_time: 40m
        alertname: ConsortHighLatency
        exp_alerts:
          - exp_labels: {severity: warning, job: consort, instance: n1, keyspace: "a:"}
            exp_annotations:
              summary: "Commands in keyspace a: are slow on n1."
              runbook: docs/runbook.md#consorthighlatency

  - interval: 1m
    input_series:
      - series: 'consort_fsync_duration_seconds_bucket{job="consort",instance="n1",le="0.1"}'
        values: 0+90x60
      - series: 'consort_fsync_duration_seconds_bucket{job="consort",instance="n1",le="0.25"}'
        values: 0+100x60
      - series: 'consort_fsync_duration_seconds_bucket{job="consort",instance="n1",le="+Inf"}'
        values: 0+100x60
      - series: 'consort_fsync_duration_seconds_bucket{job="consort-ok",instance="n1",le="0.1"}'
        values: 0+100x60
      - series: 'consort_fsync_duration_seconds_bucket{job="consort-ok",instance="n1",le="0.25"}'
        values: 0+100x60
      - series: 'consort_fsync_duration_seconds_bucket{job="consort-ok",instance="n1",le="+Inf"}'
        values: 0+100x60
    alert_rule_test:
      - eval_time: 30s
        alertname: ConsortSlowFsync
      - eval_time: 40m
        alertname: ConsortSlowFsync
        exp_alerts:
          - exp_labels: {severity: warning, job: consort, instance: n1}
            exp_annotations:
              summary: "The disk of n1 is slow."
              runbook: docs/runbook.md#consortslowfsync

  - interval: 1m
    input_series:
      - series: 'consort_alarm{job="consort",instance="n1",name="ConsortPeerRejected"}'
        values: 1x60
      - series: 'consort_alarm{job="consort-ok",instance="n1",name="ConsortPeerRejected"}'
        values: 0x60
    alert_rule_test:
      - eval_time: 40m
        alertname: ConsortPeerRejected
        exp_alerts:
          - exp_labels: {severity: warning, job: consort, instance: n1, name: ConsortPeerRejected}
            exp_annotations:
              summary: "n1 could not connect to a peer again."
              runbook: docs/runbook.md#consortpeerrejected

  - interval: 1m
    input_series:
      - series: 'consort_alarm{job="consort",instance="n1",name="ConsortNoRoom"}'
        values: 1x60
      - series: 'consort_alarm{job="consort-ok",instance="n1",name="ConsortNoRoom"}'
        values: 0x60
    alert_rule_test:
      - eval_time: 40m
        alertname: ConsortNoRoom
        exp_alerts:
          - exp_labels: {severity: warning, job: consort}
            exp_annotations:
              summary: "Copies wait for memory or disk space."
              runbook: docs/runbook.md#consortnoroom

  - interval: 1m
    input_series:
      - series: 'consort_alarm{job="consort",instance="n1",name="ConsortTooFewCopies"}'
        values: 1x60
      - series: 'consort_alarm{job="consort-ok",instance="n1",name="ConsortTooFewCopies"}'
        values: 0x60
    alert_rule_test:
      - eval_time: 40m
        alertname: ConsortTooFewCopies
        exp_alerts:
          - exp_labels: {severity: warning, job: consort}
            exp_annotations:
              summary: "A keyspace has fewer copies than configured."
              runbook: docs/runbook.md#consorttoofewcopies

  - interval: 1m
    input_series:
      - series: 'consort_alarm{job="consort",instance="n1",name="ConsortAckRegionsLowered"}'
        values: 1x60
      - series: 'consort_alarm{job="consort-ok",instance="n1",name="ConsortAckRegionsLowered"}'
        values: 0x60
    alert_rule_test:
      - eval_time: 40m
        alertname: ConsortAckRegionsLowered
        exp_alerts:
          - exp_labels: {severity: warning, job: consort}
            exp_annotations:
              summary: "Writes are still acknowledged on one site after a fault."
              runbook: docs/runbook.md#consortackregionslowered

  - interval: 1m
    input_series:
      - series: 'consort_indirect_links{job="consort",instance="n1"}'
        values: 1x60
      - series: 'consort_indirect_links{job="consort-ok",instance="n1"}'
        values: 0x60
    alert_rule_test:
      - eval_time: 40m
        alertname: ConsortLinkIndirect
        exp_alerts:
          - exp_labels: {severity: warning, job: consort, instance: n1}
            exp_annotations:
              summary: "n1 cannot dial a peer directly."
              runbook: docs/runbook.md#consortlinkindirect

  - interval: 1m
    input_series:
      - series: 'consort_feed_stalled{job="consort",instance="n1",stream="out",db="0"}'
        values: 1x60
      - series: 'consort_feed_stalled{job="consort-ok",instance="n1",stream="out",db="0"}'
        values: 0x60
    alert_rule_test:
      - eval_time: 40m
        alertname: ConsortFeedStalled
        exp_alerts:
          - exp_labels: {severity: warning, job: consort, stream: out, db: "0"}
            exp_annotations:
              summary: "The change feed out is full or far behind."
              runbook: docs/runbook.md#consortfeedstalled

  - interval: 1m
    input_series:
      - series: 'consort_unfit{job="consort",instance="n1"}'
        values: 1x60
      - series: 'consort_unfit{job="consort-ok",instance="n1"}'
        values: 0x60
    alert_rule_test:
      - eval_time: 40m
        alertname: ConsortNodeUnfit
        exp_alerts:
          - exp_labels: {severity: warning, job: consort, instance: n1}
            exp_annotations:
              summary: "n1 is up but cannot work properly."
              runbook: docs/runbook.md#consortnodeunfit

  - interval: 1m
    input_series:
      - series: 'consort_alarm{job="consort",instance="n1",name="ConsortLongScript"}'
        values: 1x60
      - series: 'consort_alarm{job="consort",instance="n2",name="ConsortLongScript"}'
        values: 0x60
    alert_rule_test:
      - eval_time: 40m
        alertname: ConsortLongScript
        exp_alerts:
          - exp_labels: {severity: warning, job: consort, instance: n1, name: ConsortLongScript}
            exp_annotations:
              summary: "n1 is busy running a script."
              runbook: docs/runbook.md#consortlongscript

  - interval: 1m
    input_series:
      - series: 'consort_overloaded{job="consort",instance="n1",resource="disk"}'
        values: 1x60
      - series: 'consort_overloaded{job="consort",instance="n1",resource="link"}'
        values: 0x60
    alert_rule_test:
      - eval_time: 40m
        alertname: ConsortOverloaded
        exp_alerts:
          - exp_labels: {severity: warning, job: consort, instance: n1, resource: disk}
            exp_annotations:
              summary: "Work waits for the disk of n1."
              runbook: docs/runbook.md#consortoverloaded

  - interval: 1m
    input_series:
      - series: 'consort_disk_full{job="consort",instance="n1"}'
        values: 1x60
      - series: 'consort_disk_full{job="consort-ok",instance="n1"}'
        values: 0x60
    alert_rule_test:
      - eval_time: 40m
        alertname: ConsortDiskFull
        exp_alerts:
          - exp_labels: {severity: critical, job: consort, instance: n1}
            exp_annotations:
              summary: "The disk of n1 is full."
              runbook: docs/runbook.md#consortdiskfull

  - interval: 1m
    input_series:
      - series: 'consort_damaged_files{job="consort",instance="n1"}'
        values: 1x60
      - series: 'consort_damaged_files{job="consort-ok",instance="n1"}'
        values: 0x38 1x2 0x20
    alert_rule_test:
      - eval_time: 30s
        alertname: ConsortFileDamaged
      - eval_time: 40m
        alertname: ConsortFileDamaged
        exp_alerts:
          - exp_labels: {severity: critical, job: consort, instance: n1}
            exp_annotations:
              summary: "n1 has a damaged file that it has not repaired."
              runbook: docs/runbook.md#consortfiledamaged

  - interval: 1m
    input_series:
      - series: 'consort_repaired_files_total{job="consort",instance="n1"}'
        values: 0x20 1x40
      - series: 'consort_repaired_files_total{job="consort-ok",instance="n1"}'
        values: 3x60
    alert_rule_test:
      - eval_time: 30s
        alertname: ConsortFileRepaired
      - eval_time: 40m
        alertname: ConsortFileRepaired
        exp_alerts:
          - exp_labels: {severity: warning, job: consort, instance: n1}
            exp_annotations:
              summary: "n1 has repaired a damaged file. Its disk may be failing."
              runbook: docs/runbook.md#consortfilerepaired

  - interval: 1m
    input_series:
      - series: 'consort_memory_used_bytes{job="consort",instance="n1"}'
        values: 95x60
      - series: 'consort_memory_limit_bytes{job="consort",instance="n1"}'
        values: 100x60
      - series: 'consort_evicted_keys_total{job="consort",instance="n1"}'
        values: 0x60
      - series: 'consort_memory_used_bytes{job="consort-ok",instance="n1"}'
        values: 80x60
      - series: 'consort_memory_limit_bytes{job="consort-ok",instance="n1"}'
        values: 100x60
      - series: 'consort_evicted_keys_total{job="consort-ok",instance="n1"}'
        values: 0x60
      # A cache stays at its limit, and a node without a limit has none to reach.
      - series: 'consort_memory_used_bytes{job="consort-cache",instance="n1"}'
        values: 99x60
      - series: 'consort_memory_limit_bytes{job="consort-cache",instance="n1"}'
        values: 100x60
      - series: 'consort_evicted_keys_total{job="consort-cache",instance="n1"}'
        values: 0+9x60
      - series: 'consort_memory_used_bytes{job="consort-unlimited",instance="n1"}'
        values: 99x60
      - series: 'consort_memory_limit_bytes{job="consort-unlimited",instance="n1"}'
        values: 0x60
    alert_rule_test:
      - eval_time: 30s
        alertname: ConsortMemoryNearLimit
      - eval_time: 40m
        alertname: ConsortMemoryNearLimit
        exp_alerts:
          - exp_labels: {severity: warning, job: consort, instance: n1}
            exp_annotations:
              summary: "n1 uses more than 90% of maxmemory."
              runbook: docs/runbook.md#consortmemorynearlimit

  - interval: 1m
    input_series:
      - series: 'consort_error_replies_total{job="consort",instance="n1",code="OOM"}'
        values: 0+5x60
      - series: 'consort_error_replies_total{job="consort-ok",instance="n1",code="OOM"}'
        values: 7x60
    alert_rule_test:
      - eval_time: 30s
        alertname: ConsortOutOfMemory
      - eval_time: 40m
        alertname: ConsortOutOfMemory
        exp_alerts:
          - exp_labels: {severity: critical, job: consort, instance: n1}
            exp_annotations:
              summary: "n1 refuses writes for lack of memory."
              runbook: docs/runbook.md#consortoutofmemory

  - interval: 1m
    input_series:
      - series: 'consort_connected_clients{job="consort",instance="n1"}'
        values: 95x60
      - series: 'consort_max_clients{job="consort",instance="n1"}'
        values: 100x60
      - series: 'consort_connected_clients{job="consort-ok",instance="n1"}'
        values: 80x60
      - series: 'consort_max_clients{job="consort-ok",instance="n1"}'
        values: 100x60
    alert_rule_test:
      - eval_time: 30s
        alertname: ConsortClientsNearLimit
      - eval_time: 40m
        alertname: ConsortClientsNearLimit
        exp_alerts:
          - exp_labels: {severity: warning, job: consort, instance: n1}
            exp_annotations:
              summary: "n1 is close to its limit on clients."
              runbook: docs/runbook.md#consortclientsnearlimit

  - interval: 1m
    input_series:
      - series: 'consort_clock_skew_alarm{job="consort",instance="n1"}'
        values: 1x60
      - series: 'consort_clock_skew_alarm{job="consort-ok",instance="n1"}'
        values: 0x60
    alert_rule_test:
      - eval_time: 30s
        alertname: ConsortClockSkew
      - eval_time: 40m
        alertname: ConsortClockSkew
        exp_alerts:
          - exp_labels: {severity: warning, job: consort, instance: n1}
            exp_annotations:
              summary: "The clock of n1 disagrees with another."
              runbook: docs/runbook.md#consortclockskew

  - interval: 1m
    input_series:
      - series: 'consort_backup_last_failed{job="consort",instance="n1"}'
        values: 1x60
      - series: 'consort_backup_last_failed{job="consort-ok",instance="n1"}'
        values: 0x60
      - series: 'consort_backup_last_failed{job="consort",instance="n2"}'
        values: 1x60
    alert_rule_test:
      - eval_time: 30s
        alertname: ConsortBackupFailed
      - eval_time: 40m
        alertname: ConsortBackupFailed
        exp_alerts:
          - exp_labels: {severity: warning, job: consort}
            exp_annotations:
              summary: "The latest backup of consort failed."
              runbook: docs/runbook.md#consortbackupfailed

  - interval: 1m
    input_series:
      - series: 'consort_backup_age_seconds{job="consort",instance="n1"}'
        values: 93000+60x60
      - series: 'consort_backup_age_seconds{job="consort-ok",instance="n1"}'
        values: 80000+60x60
      - series: 'consort_backup_age_seconds{job="consort",instance="n2"}'
        values: 93000+60x60
    alert_rule_test:
      - eval_time: 30s
        alertname: ConsortBackupOld
      - eval_time: 40m
        alertname: ConsortBackupOld
        exp_alerts:
          - exp_labels: {severity: warning, job: consort}
            exp_annotations:
              summary: "The latest backup of consort is more than a day old."
              runbook: docs/runbook.md#consortbackupold

  - interval: 1m
    input_series:
      - series: 'consort_tls_certificate_expiry_timestamp_seconds{job="consort",instance="n1"}'
        values: 1123200x60
      - series: 'consort_tls_ca_expiry_timestamp_seconds{job="consort",instance="n1"}'
        values: 1296000x60
      - series: 'consort_tls_certificate_expiry_timestamp_seconds{job="consort-ok",instance="n1"}'
        values: 1296000x60
      - series: 'consort_tls_ca_expiry_timestamp_seconds{job="consort-ok",instance="n1"}'
        values: 1296000x60
      - series: 'consort_tls_certificate_expiry_timestamp_seconds{job="consort",instance="n2"}'
        values: 1296000x60
      - series: 'consort_tls_ca_expiry_timestamp_seconds{job="consort",instance="n2"}'
        values: 1123200x60
    alert_rule_test:
      - eval_time: 30s
        alertname: ConsortCertificateExpiring
      - eval_time: 40m
        alertname: ConsortCertificateExpiring
        exp_alerts:
          - exp_labels: {severity: warning, job: consort, instance: n1}
            exp_annotations:
              summary: "The certificate of n1, or its CA, expires in less than 14 days."
              runbook: docs/runbook.md#consortcertificateexpiring
          - exp_labels: {severity: warning, job: consort, instance: n2}
            exp_annotations:
              summary: "The certificate of n2, or its CA, expires in less than 14 days."
              runbook: docs/runbook.md#consortcertificateexpiring
