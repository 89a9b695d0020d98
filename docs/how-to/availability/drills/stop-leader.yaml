# The other members elect a new leader, and no VM notices. The old leader then rejoins.
name: stop-leader
hypothesis:
  - name: the API has a leader
    check: { kind: leader }
    tolerance: 15s
  - name: all members are reachable
    check: { kind: members-reachable }
    tolerance: 1m
  - name: the shop runs
    check: { kind: vms-running, selector: { app: shop } }
    tolerance: 15s
fault: { kind: stop-leader }
duration: 20s
recovery: 1m
blast_radius: { hosts: 0, vms: 0 }
