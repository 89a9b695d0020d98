# The rest of the cluster works while one host is cut off. The host then reconnects with its VMs.
name: isolate-host
hypothesis:
  - name: the API has a leader
    check: { kind: leader }
  - name: two hosts are connected
    check: { kind: hosts-connected, min: 2 }
  # A tolerance above the duration only requires the recovery.
  - name: all hosts are connected
    check: { kind: hosts-connected }
    tolerance: 1m
  - name: the shop runs
    check: { kind: vms-running, selector: { app: shop } }
    tolerance: 1m
fault: { kind: isolate-host, host: h3 }
duration: 25s
recovery: 1m
blast_radius: { hosts: 1, vms: 10 }
