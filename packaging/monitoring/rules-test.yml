# Run with `promtool test rules rules-test.yml`.
rule_files: [rules.yml]
evaluation_interval: 1m
tests:
  - name: no rule fires within its threshold
    interval: 1m
    input_series:
      - { series: 'novacron_hosts{connectivity="disconnected"}', values: '0+0x90' }
      - { series: 'novacron_host_cpu_seconds_total{host="h1",mode="user"}', values: '0+50x90' }
      - { series: 'novacron_host_cpu_seconds_total{host="h1",mode="idle"}', values: '0+10x90' }
      - { series: 'novacron_host_memory_used_bytes{host="h1"}', values: '94+0x90' }
      - { series: 'novacron_host_memory_size_bytes{host="h1"}', values: '100+0x90' }
      - { series: 'novacron_host_pressure_seconds_total{host="h1",resource="io",kind="full"}', values: '0+5x90' }
      - { series: 'novacron_agent_clock_offset_seconds{host="h1"}', values: '4+0x90' }
      - { series: 'novacron_link_quota_used_ratio{host="h1",site="shop"}', values: '0.79+0x90' }
      - { series: 'novacron_link_late_transfers{host="h1"}', values: '0+0x90' }
      - { series: 'novacron_link_interface_failed{host="h1"}', values: '0+0x90' }
      - { series: 'novacron_host_filesystem_avail_bytes{host="h1"}', values: '2000-1x90' }
      - { series: 'novacron_host_pool_avail_bytes{host="h1"}', values: '2000-1x90' }
      - { series: 'novacron_host_pool_size_bytes{host="h1"}', values: '2000+0x90' }
      - { series: 'novacron_link_loss_ratio{host="h1"}', values: '0.04+0x90' }
      - { series: 'novacron_link_rtt_seconds{host="h1"}', values: '0.7+0x90' }
      - { series: 'novacron_vm_cpu_steal_seconds_total{project="default",vm="web"}', values: '0+10x90' }
      - { series: 'novacron_vm_cpus{project="default",vm="web"}', values: '2+0x90' }
      - { series: 'novacron_vms{state="failed"}', values: '0+0x90' }
      - { series: 'novacron_raft_leader{job="novacron",instance="m1"}', values: '1+0x90' }
      - { series: 'up{job="novacron",instance="m1",role="member"}', values: '1+0x90' }
      - { series: 'novacron_member_disk_avail_bytes{job="novacron",instance="m1"}', values: '1000000000+0x90' }
      - { series: 'novacron_raft_leader_changes_total{job="novacron",instance="m1"}', values: '9+0x90' }
      - { series: 'novacron_data_keys_locked{job="novacron",instance="m1"}', values: '0+0x90' }
      - { series: 'novacron_api_requests_total{status="5xx"}', values: '0+1x90' }
      - { series: 'novacron_api_requests_total{status="2xx"}', values: '0+99x90' }
      - { series: 'novacron_telemetry_errors_total{job="novacron",instance="m1"}', values: '9+0x90' }
      - { series: 'novacron_telemetry_export_lag_seconds{job="novacron",instance="m1"}', values: '600+0x90' }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 80m
        exp_samples: []
  - name: every rule fires beyond its threshold
    interval: 1m
    input_series:
      - { series: 'novacron_hosts{connectivity="disconnected"}', values: '2+0x90' }
      - { series: 'novacron_host_cpu_seconds_total{host="h1",mode="user"}', values: '0+58x90' }
      - { series: 'novacron_host_cpu_seconds_total{host="h1",mode="idle"}', values: '0+2x90' }
      - { series: 'novacron_host_memory_used_bytes{host="h1"}', values: '96+0x90' }
      - { series: 'novacron_host_memory_size_bytes{host="h1"}', values: '100+0x90' }
      - { series: 'novacron_host_pressure_seconds_total{host="h1",resource="io",kind="full"}', values: '0+7x90' }
      - { series: 'novacron_agent_clock_offset_seconds{host="h1"}', values: '-6+0x90' }
      - { series: 'novacron_link_quota_used_ratio{host="h1",site="shop"}', values: '0.81+0x90' }
      - { series: 'novacron_link_late_transfers{host="h1"}', values: '1+0x90' }
      - { series: 'novacron_link_interface_failed{host="h1"}', values: '1+0x90' }
      - { series: 'novacron_host_filesystem_avail_bytes{host="h1"}', values: '100-1x90' }
      - { series: 'novacron_host_pool_avail_bytes{host="h1"}', values: '100-1x90' }
      - { series: 'novacron_host_pool_size_bytes{host="h1"}', values: '2000+0x90' }
      - { series: 'novacron_link_loss_ratio{host="h1"}', values: '0.06+0x90' }
      - { series: 'novacron_link_rtt_seconds{host="h1"}', values: '1.2+0x90' }
      - { series: 'novacron_vm_cpu_steal_seconds_total{project="default",vm="web"}', values: '0+14x90' }
      - { series: 'novacron_vm_cpus{project="default",vm="web"}', values: '2+0x90' }
      - { series: 'novacron_vms{state="failed"}', values: '1+0x90' }
      - { series: 'novacron_raft_leader{job="novacron",instance="m1"}', values: '0+0x90' }
      - { series: 'up{job="novacron",instance="m1",role="member"}', values: '0+0x90' }
      - { series: 'novacron_member_disk_avail_bytes{job="novacron",instance="m1"}', values: '500000000+0x90' }
      - { series: 'novacron_raft_leader_changes_total{job="novacron",instance="m1"}', values: '0+1x90' }
      - { series: 'novacron_data_keys_locked{job="novacron",instance="m1"}', values: '1+0x90' }
      - { series: 'novacron_api_requests_total{status="5xx"}', values: '0+2x90' }
      - { series: 'novacron_api_requests_total{status="2xx"}', values: '0+98x90' }
      - { series: 'novacron_telemetry_errors_total{job="novacron",instance="m1"}', values: '0+1x90' }
      - { series: 'novacron_telemetry_export_lag_seconds{job="novacron",instance="m1"}', values: '1000+0x90' }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 80m
        exp_samples:
          - { labels: '{alertname="NovaCronHostUnreachable"}', value: 1 }
          - { labels: '{alertname="NovaCronHostCpu"}', value: 1 }
          - { labels: '{alertname="NovaCronHostMemory"}', value: 1 }
          - { labels: '{alertname="NovaCronHostPressure"}', value: 1 }
          - { labels: '{alertname="NovaCronHostClock"}', value: 1 }
          - { labels: '{alertname="NovaCronDiskFilling"}', value: 1 }
          - { labels: '{alertname="NovaCronPoolFilling"}', value: 1 }
          - { labels: '{alertname="NovaCronPoolFull"}', value: 1 }
          - { labels: '{alertname="NovaCronLinkLoss"}', value: 1 }
          - { labels: '{alertname="NovaCronLinkDeadline"}', value: 1 }
          - { labels: '{alertname="NovaCronLinkFailed"}', value: 1 }
          - { labels: '{alertname="NovaCronLinkQuota"}', value: 1 }
          - { labels: '{alertname="NovaCronLinkRtt"}', value: 1 }
          - { labels: '{alertname="NovaCronVmSteal"}', value: 1 }
          - { labels: '{alertname="NovaCronVmFailed"}', value: 1 }
          - { labels: '{alertname="NovaCronNoLeader"}', value: 1 }
          - { labels: '{alertname="NovaCronMemberDown"}', value: 1 }
          - { labels: '{alertname="NovaCronMemberDiskFull"}', value: 1 }
          - { labels: '{alertname="NovaCronLeaderChanges"}', value: 1 }
          - { labels: '{alertname="NovaCronDataKeysLocked"}', value: 1 }
          - { labels: '{alertname="NovaCronApiErrors"}', value: 1 }
          - { labels: '{alertname="NovaCronTelemetryErrors"}', value: 1 }
          - { labels: '{alertname="NovaCronExportLag"}', value: 1 }
