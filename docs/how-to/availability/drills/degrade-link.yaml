# A host behind a slow and lossy link stays connected, and keeps sending its metrics.
name: degrade-link
hypothesis:
  - name: all hosts are connected
    check: { kind: hosts-connected }
  - name: the shop runs
    check: { kind: vms-running, selector: { app: shop } }
  - name: all hosts send metrics
    check:
      kind: metric
      query: { metric: novacron_host_cpus, window_ms: 15000, aggregate: count }
      min: 3
    tolerance: 10s
fault: { kind: degrade-link, host: h3, loss_percent: 5, delay_ms: 200 }
duration: 20s
recovery: 30s
blast_radius: { hosts: 1, vms: 10 }
