# Alert rules for dkv; see ../monitoring.md. Each cluster is one job, whose name begins with "dkv".
groups:
  - name: dkv-availability
    rules:
      - alert: DkvNodeDown
        expr: up{job=~"dkv.*"} == 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} does not answer Prometheus."
          runbook_url: dkv/docs/operations.md#a-node-does-not-come-back

      - alert: DkvMajorityLost
        expr: |
          max by (job) (dkv_raft_voters_reachable / dkv_raft_voters) <= 0.5
          or max by (job) (up{job=~"dkv.*"}) == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "No node of {{ $labels.job }} reaches a majority of the voters, so nothing can be written."
          runbook_url: dkv/docs/operations.md#a-majority-is-lost

      - alert: DkvNoLeader
        expr: dkv_server_has_leader == 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} has no leader and serves only stale reads."
          runbook_url: dkv/docs/operations.md#a-node-is-cut-off-or-behind

      - alert: DkvGroupNoLeader
        expr: |
          max by (job, group) (dkv_group_slots{group!="1"}) > 0
          unless max by (job, group) (dkv_group_has_leader) == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "Group {{ $labels.group }} of {{ $labels.job }} has no leader: {{ $value }} of 256 slots cannot be written."
          runbook_url: dkv/docs/operations.md#a-group-has-no-leader

      - alert: DkvShardsUnsettled
        expr: max by (job) (dkv_shards_settled) == 0
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: "Slots or replicas of {{ $labels.job }} have not come to rest for 30 minutes."
          runbook_url: dkv/docs/operations.md#shards-do-not-settle

      - alert: DkvVoterUnreachable
        expr: max by (job) (dkv_raft_voters - dkv_raft_voters_reachable) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Some voters of {{ $labels.job }} cannot reach each other, so it survives fewer failures."
          runbook_url: dkv/docs/operations.md#a-node-is-cut-off-or-behind

      - alert: DkvLinkDown
        expr: dkv_network_peer_link_down == 1
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "The link between {{ $labels.instance }} and {{ $labels.peer }} is down, although both are running."
          runbook_url: dkv/docs/operations.md#a-link-is-down

      - alert: DkvFollowerBehind
        expr: dkv_raft_peer_match_index < ignoring (peer) group_left dkv_raft_commit_index offset 1m
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.peer }} lacks entries that were committed a minute ago."
          runbook_url: dkv/docs/operations.md#a-node-is-cut-off-or-behind

      - alert: DkvLeaderChanges
        expr: max by (job) (increase(dkv_server_leader_changes_seen_total[10m])) > 5
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "The leader of {{ $labels.job }} changed more than 5 times in 10 minutes."
          runbook_url: dkv/docs/operations.md#the-leader-keeps-changing

      - alert: DkvVersionsDiffer
        expr: count by (job) (count by (job, version) (dkv_build_info)) > 1
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: "The nodes of {{ $labels.job }} run different versions."
          runbook_url: dkv/docs/upgrading.md

  - name: dkv-requests
    rules:
      - alert: DkvRequestsFail
        expr: |
          sum by (job) (rate(dkv_http_requests_total{route!~"/readyz|/livez|/metrics", code=~"5.."}[2m]))
          / sum by (job) (rate(dkv_http_requests_total{route!~"/readyz|/livez|/metrics"}[2m])) > 0.05
        for: 3m
        labels:
          severity: critical
        annotations:
          summary: "{{ $value | humanizePercentage }} of the requests to {{ $labels.job }} fail."
          runbook_url: dkv/docs/operations.md#writes-are-refused

      - alert: DkvWritesSlow
        expr: histogram_quantile(0.9, sum by (job, le) (rate(dkv_raft_commit_duration_seconds_bucket[2m]))) > 0.25
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "A tenth of the commits of {{ $labels.job }} take {{ $value | humanizeDuration }} or more."
          runbook_url: dkv/docs/operations.md#requests-are-slow

      # For a node that is meant to be at a distant site, add {cause!="network"}.
      - alert: DkvNodeSlow
        expr: avg_over_time(dkv_server_slow[2m]) > 0.5
        for: 3m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} is much slower than another node, because of its {{ $labels.cause }}."
          runbook_url: dkv/docs/operations.md#a-node-is-slow

      - alert: DkvClientsTurnedAway
        expr: rate(dkv_http_connections_refused_total[2m]) > 0
        for: 3m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} has no room for more connections."
          runbook_url: dkv/docs/operations.md#clients-get-429

  - name: dkv-room
    rules:
      - alert: DkvMemoryNearlyFull
        expr: max by (job) (dkv_server_trouble{code="memory_nearly_full"}) == 1
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.job }} uses over 80% of its limit on memory."
          runbook_url: dkv/docs/operations.md#the-store-is-full

      - alert: DkvMemoryFull
        expr: max by (job) (max_over_time(dkv_server_trouble{code="memory_full"}[1m])) == 1
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.job }} has reached its limit on memory and refuses sets."
          runbook_url: dkv/docs/operations.md#the-store-is-full

      - alert: DkvHistoryNearlyFull
        expr: max by (job) (dkv_server_trouble{code="history_nearly_full"}) == 1
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "The history of kept keys in {{ $labels.job }} uses over 70% of its memory."
          runbook_url: dkv/docs/history.md#the-history-is-full

      - alert: DkvHistoryFull
        expr: max by (job) (max_over_time(dkv_server_trouble{code="history_full"}[1m])) == 1
        labels:
          severity: critical
        annotations:
          summary: "The history in {{ $labels.job }} is full, so sets of kept keys are refused."
          runbook_url: dkv/docs/history.md#the-history-is-full

      - alert: DkvDiskLow
        expr: dkv_disk_free_bytes < 2 * dkv_kv_memory_bytes + 8 * dkv_disk_reserve_bytes
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} has only {{ $value | humanize1024 }}B free on its disk."
          runbook_url: dkv/docs/operations.md#a-disk-is-full

      - alert: DkvDiskFull
        expr: max without (code) (dkv_server_trouble{code=~"disk_full|disk_nearly_full"}) == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "The disk of {{ $labels.instance }} has no room for sets."
          runbook_url: dkv/docs/operations.md#a-disk-is-full

      - alert: DkvDiskSlow
        expr: histogram_quantile(0.9, rate(dkv_disk_fsync_duration_seconds_bucket[2m])) > 0.1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "A tenth of the fsyncs of {{ $labels.instance }} take {{ $value | humanizeDuration }} or more."
          runbook_url: dkv/docs/operations.md#requests-are-slow

  - name: dkv-integrity
    rules:
      - alert: DkvNodeDamaged
        expr: dkv_server_trouble{code="damaged"} == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} has damaged data, and finds no healthy majority from which to repair itself."
          runbook_url: dkv/docs/disks.md#a-node-cannot-repair-itself

      - alert: DkvDamageMended
        expr: changes(dkv_disk_mended_timestamp_seconds[15m]) > 0 or increase(dkv_disk_repairs_total[15m]) > 0
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} has found damage and repaired it. Nothing is lost, but its disk may be failing."
          runbook_url: dkv/docs/disks.md#a-node-has-repaired-itself

      - alert: DkvRestoredNodeYields
        expr: dkv_server_trouble{code="yielded"} == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} was restored, and serves nothing because another cluster has the same data."
          runbook_url: dkv/docs/operations.md#a-restored-node-yields

      - alert: DkvDigestsDiffer
        expr: max by (job) (max_over_time(dkv_server_trouble{code="digests_differ"}[5m])) == 1
        labels:
          severity: critical
        annotations:
          summary: "Replicas of {{ $labels.job }} have different states at the same index."
          runbook_url: dkv/docs/disks.md#digests-differ

  - name: dkv-security
    rules:
      - alert: DkvCertificateExpiring
        expr: dkv_server_trouble{code="certificate_expiring"} == 1
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "The certificate of {{ $labels.instance }} expires soon."
          runbook_url: dkv/docs/operations.md#a-certificate-expires-or-is-refused

      - alert: DkvCertificateExpired
        expr: dkv_server_trouble{code="certificate_expired"} == 1
        labels:
          severity: critical
        annotations:
          summary: "The certificate of {{ $labels.instance }} has expired, so new connections fail."
          runbook_url: dkv/docs/operations.md#a-certificate-expires-or-is-refused

      - alert: DkvCertificateUnusable
        expr: dkv_server_trouble{code="certificate_unusable"} == 1
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} cannot use its renewed files, and would not start with them."
          runbook_url: dkv/docs/operations.md#a-certificate-expires-or-is-refused

      - alert: DkvHandshakesFail
        expr: rate(dkv_tls_handshakes_failed_total[2m]) > 0.1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "TLS handshakes keep failing at {{ $labels.instance }}."
          runbook_url: dkv/docs/operations.md#a-certificate-expires-or-is-refused

      - alert: DkvAccessDenied
        expr: sum by (job) (rate(dkv_http_requests_total{code=~"401|403"}[2m])) > 0.1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Clients of {{ $labels.job }} keep getting 401 or 403."
          runbook_url: dkv/docs/operations.md#clients-get-401-or-403
