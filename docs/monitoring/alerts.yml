# Prometheus alerting rules for a Kvorum cluster. ../operate/monitoring.md says how to load them.
groups:
  - name: kvorum
    rules:
      - alert: KvorumNodeDown
        expr: up{job="kvorum"} == 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} cannot be scraped"
          description: "With three copies the cluster keeps serving. Start the node before another one fails."

      - alert: KvorumBelowQuorum
        expr: kvorum_partitions_below_quorum > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} cannot reach a quorum for {{ $value }} partitions"
          description: "Reads and writes of their keys fail. kv status names the nodes that are missing."

      - alert: KvorumPeerUnreachable
        expr: kvorum_peer_up == 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} cannot reach the node {{ $labels.peer }}"
          description: "If that node is up, check the network between the two."

      - alert: KvorumWritesUnavailable
        expr: sum without (operation) (rate(kvorum_requests_total{result=~"unavailable|unknown"}[5m])) > 0.1
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} cannot serve {{ $value | humanize }} requests a second"
          description: "Too few owners answer ({{ $labels.result }})."

      - alert: KvorumOverloaded
        expr: rate(kvorum_admission_refused_total[5m]) > 1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} rejects {{ $value | humanize }} requests a second"
          description: "The load exceeds the node's capacity. kv top shows where the time goes."

      - alert: KvorumDiskFull
        expr: kvorum_store_refuses_writes == 1 or kvorum_store_index_full == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "the disk of {{ $labels.instance }} is full"
          description: "The node refuses writes. Free space, or give it a larger disk."

      - alert: KvorumDiskLow
        expr: kvorum_disk_free_bytes < kvorum_disk_size_bytes / 10 and kvorum_disk_free_bytes < 10 * 1024 ^ 3
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value | humanize1024 }}B are free on the disk of {{ $labels.instance }} ({{ $labels.of }})"
          description: "When it is full, the node refuses writes."

      - alert: KvorumMemoryFull
        expr: kvorum_store_index_bytes / (kvorum_store_index_limit_bytes > 0) >= 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "the index of {{ $labels.instance }} has used up its memory"
          description: "The node refuses new keys. Raise its limit, add nodes, or delete keys."

      - alert: KvorumMemoryLow
        expr: kvorum_store_index_bytes / (kvorum_store_index_limit_bytes > 0) >= 0.9
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "the index of {{ $labels.instance }} takes {{ $value | humanizePercentage }} of its memory"
          description: "When it is used up, the node refuses new keys."

      - alert: KvorumRefilling
        expr: kvorum_store_refilling == 1
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is still being rebuilt after an hour"
          description: "It lost records. kv tasks shows the progress and any node that blocks it."

      - alert: KvorumDamagedRecords
        expr: increase(kvorum_records_damaged_total[1h]) > 0 or increase(kvorum_scrub_findings_total[1h]) > 0 or increase(kvorum_fragments_damaged_total[1h]) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} found damaged data"
          description: "It is repaired from the other replicas. If this continues, the disk is failing."

      - alert: KvorumLargeValuesAtRisk
        expr: kvorum_large_values_at_risk > 0
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} counts {{ $value }} large values below full redundancy"
          description: "Do not take another node away. kv status says what they wait for, and kv repair ls lists them."

      - alert: KvorumLargeValuesLost
        expr: kvorum_large_values_lost > 0
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} counts {{ $value }} lost large values"
          description: "Too few of their fragments are left. kv repair ls lists them, and says how to replace or remove each."

      - alert: KvorumLogSetAside
        expr: kvorum_logs_set_aside > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} could not read its log and started empty"
          description: "The old log was renamed to log.set-aside-N-REASON. Check the disk, then remove the old log."

      - alert: KvorumHintsRefused
        expr: increase(kvorum_hints_refused_total[10m]) > 0
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} has no space left for hints"
          description: "Writes that need a hint for their quorum fail. Bring the missing nodes back, or raise bearing_hints_mib."

      - alert: KvorumClockOff
        expr: abs(kvorum_clock_offset_seconds) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "the clock of {{ $labels.instance }} is off by {{ $value | humanizeDuration }}"
          description: "Fix the clock and enable NTP."

      - alert: KvorumCertificateExpires
        expr: (kvorum_certificate_expires_timestamp_seconds > 0) - time() < 14 * 86400
        labels: { severity: warning }
        annotations:
          summary: "the certificate of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}"
          description: "kv cert renew"

      - alert: KvorumCertificateUnusable
        expr: kvorum_certificate_unusable == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} has an unusable certificate ({{ $labels.what }})"
          description: "kv status says why. Do not restart the node before it is fixed."

      - alert: KvorumSlowDisk
        expr: histogram_quantile(0.99, sum by (instance, le) (rate(kvorum_sync_seconds_bucket{purpose="commit"}[5m]))) > 0.1
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "the p99 of disk syncs is {{ $value | humanizeDuration }} on {{ $labels.instance }}"
          description: "Every write waits for a sync of its owners' disks."

      - alert: KvorumQuotaNearlyUsed
        expr: >-
          max by (job, bucket) (kvorum_bucket_bytes / kvorum_bucket_quota_bytes) >= 0.9
          or max by (job, bucket) (kvorum_bucket_versions / kvorum_bucket_quota_versions) >= 0.9
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "bucket {{ $labels.bucket }} uses {{ $value | humanizePercentage }} of its quota"
          description: "At 100 % it refuses puts. Delete values or old versions, or raise the limit with kv bucket quota."

  - name: kvorum-mirror
    rules:
      - alert: KvorumMirrorDown
        expr: up{job="kvorum-mirror"} == 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "the mirror {{ $labels.instance }} cannot be scraped"
          description: "A mirror exits when it needs an operator. Its last message says why."

      - alert: KvorumMirrorLags
        expr: kvorum_mirror_lag_seconds > 300
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "the target of {{ $labels.instance }} is {{ $value | humanizeDuration }} behind"
          description: "A fail-over would lose the changes of that time. Read the mirror's warnings, and run kv status on both clusters."

      - alert: KvorumMirrorIncomplete
        expr: kvorum_mirror_incomplete_keys > 0
        labels: { severity: critical }
        annotations:
          summary: "the source of {{ $labels.instance }} may have lost values of {{ $value }} keys"
          description: "The mirror's warnings name the keys. The target may have their only copy."
