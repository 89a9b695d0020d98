# Prometheus alert rules for one NovaCron cluster, scraped by a job named `novacron`.
groups:
  - name: novacron-hosts
    rules:
      - alert: NovaCronHostUnreachable
        expr: |
          max(novacron_hosts{connectivity=~"disconnected|down"}) > 0
        for: 1m
        labels: { severity: critical }
        annotations: { summary: "Contact with at least one host is lost" }
      - alert: NovaCronHostCpu
        expr: |
          sum by (host, site) (rate(novacron_host_cpu_seconds_total{mode!~"idle|iowait"}[5m]))
          / sum by (host, site) (rate(novacron_host_cpu_seconds_total[5m])) > 0.9
        for: 15m
        labels: { severity: warning }
        annotations: { summary: "The host's CPUs are saturated" }
      - alert: NovaCronHostMemory
        expr: |
          avg_over_time(novacron_host_memory_used_bytes[5m]) / novacron_host_memory_size_bytes > 0.95
        for: 15m
        labels: { severity: warning }
        annotations: { summary: "The host is low on memory" }
      - alert: NovaCronHostPressure
        expr: |
          rate(novacron_host_pressure_seconds_total{resource=~"memory|io",kind="full"}[5m]) > 0.1
        for: 15m
        labels: { severity: warning }
        annotations: { summary: "The host's tasks are stalled on memory or I/O" }
      - alert: NovaCronHostClock
        expr: |
          abs(novacron_agent_clock_offset_seconds) > 5
        for: 10m
        labels: { severity: warning }
        annotations: { summary: "The host's clock is wrong" }
      - alert: NovaCronDiskFilling
        expr: |
          predict_linear(novacron_host_filesystem_avail_bytes[6h], 24 * 3600) < 0
        for: 60m
        labels: { severity: warning }
        annotations: { summary: "The file system is filling up" }
      - alert: NovaCronPoolFilling
        expr: |
          predict_linear(novacron_host_pool_avail_bytes[6h], 24 * 3600) < 0
        for: 60m
        labels: { severity: warning }
        annotations: { summary: "The storage pool is filling up" }
      - alert: NovaCronPoolFull
        expr: |
          novacron_host_pool_avail_bytes / novacron_host_pool_size_bytes < 0.05
        for: 5m
        labels: { severity: critical }
        annotations: { summary: "The storage pool is almost full" }
      - alert: NovaCronLinkDeadline
        expr: |
          avg_over_time(novacron_link_late_transfers[5m]) > 0.5
        for: 5m
        labels: { severity: warning }
        annotations: { summary: "The uplink is too slow for a replica, backup or upgrade" }
      - alert: NovaCronLinkFailed
        expr: |
          avg_over_time(novacron_link_interface_failed[5m]) > 0.5
        for: 2m
        labels: { severity: warning }
        annotations: { summary: "One of the host's uplinks has failed" }
      - alert: NovaCronLinkQuota
        expr: |
          max by (site) (novacron_link_quota_used_ratio) > 0.8
        labels: { severity: warning }
        annotations: { summary: "The site's monthly data quota is running out" }
      - alert: NovaCronLinkLoss
        expr: |
          max by (host, site) (avg_over_time(novacron_link_loss_ratio[5m])) > 0.05
        for: 15m
        labels: { severity: warning }
        annotations: { summary: "The host's DWCP link is losing packets" }
      - alert: NovaCronLinkRtt
        expr: |
          max by (host, site) (avg_over_time(novacron_link_rtt_seconds[5m])) > 1
        for: 15m
        labels: { severity: warning }
        annotations: { summary: "The host's DWCP link has a long round-trip time" }
  - name: novacron-vms
    rules:
      - alert: NovaCronVmSteal
        expr: |
          sum by (project, vm) (rate(novacron_vm_cpu_steal_seconds_total[5m])) / max by (project, vm) (novacron_vm_cpus) > 0.1
        for: 15m
        labels: { severity: warning }
        annotations: { summary: "The VM is waiting for host CPUs" }
      - alert: NovaCronVmFailed
        expr: |
          max(novacron_vms{state="failed"}) > 0
        for: 5m
        labels: { severity: warning }
        annotations: { summary: "At least one VM cannot start" }
  - name: novacron-members
    rules:
      - alert: NovaCronNoLeader
        expr: |
          absent(novacron_raft_leader == 1)
        for: 1m
        labels: { severity: critical }
        annotations: { summary: "No reachable member is the Raft leader" }
      - alert: NovaCronMemberDown
        expr: |
          up{job="novacron",role="member"} == 0
        for: 5m
        labels: { severity: warning }
        annotations: { summary: "The member cannot be scraped" }
      - alert: NovaCronMemberDiskFull
        expr: |
          novacron_member_disk_avail_bytes{job="novacron"} < 512 * 1024 * 1024
        for: 5m
        labels: { severity: critical }
        annotations: { summary: "The member is running out of space for the Raft log" }
      - alert: NovaCronLeaderChanges
        expr: |
          max(increase(novacron_raft_leader_changes_total[15m])) > 3.5
        for: 10m
        labels: { severity: warning }
        annotations: { summary: "The Raft leader changes often" }
      - alert: NovaCronDataKeysLocked
        expr: |
          novacron_data_keys_locked > 0
        for: 5m
        labels: { severity: critical }
        annotations: { summary: "The member cannot decrypt user-data, which blocks failover" }
      - alert: NovaCronApiErrors
        expr: |
          sum(rate(novacron_api_requests_total{status="5xx"}[1h])) / sum(rate(novacron_api_requests_total[1h])) > 14.4 * 0.001
          and sum(rate(novacron_api_requests_total{status="5xx"}[5m])) / sum(rate(novacron_api_requests_total[5m])) > 14.4 * 0.001
        for: 2m
        labels: { severity: critical }
        annotations: { summary: "The API is using up its error budget" }
      - alert: NovaCronTelemetryErrors
        expr: |
          rate(novacron_telemetry_errors_total{reason!="evicted-blocks"}[15m]) > 0
        for: 5m
        labels: { severity: warning }
        annotations: { summary: "The member is discarding samples" }
      - alert: NovaCronExportLag
        expr: |
          novacron_telemetry_export_lag_seconds > 900
        for: 15m
        labels: { severity: warning }
        annotations: { summary: "The export of metrics is behind" }
