# The edge site stays manageable while the hosts of the central site are cut off.
name: isolate-site
hypothesis:
  - name: the API has a leader
    check: { kind: leader }
  - name: the edge site is connected
    check: { kind: hosts-connected, selector: { site: edge } }
  - name: the central site is connected
    check: { kind: hosts-connected, selector: { site: central } }
    tolerance: 1m
  - name: the shop runs
    check: { kind: vms-running, selector: { app: shop } }
    tolerance: 1m
fault: { kind: isolate-site, site: central }
duration: 25s
recovery: 1m
blast_radius: { hosts: 2, vms: 10 }
