# The agent restarts a VM whose QEMU process has gone, and the other VMs keep running.
name: kill-vm
hypothesis:
  - name: three VMs of the shop run
    check: { kind: vms-running, selector: { app: shop }, min: 3 }
  - name: the shop runs
    check: { kind: vms-running, selector: { app: shop } }
    tolerance: 30s
fault: { kind: kill-vm, vm: web-1 }
duration: 10s
recovery: 30s
blast_radius: { hosts: 0, vms: 1 }
