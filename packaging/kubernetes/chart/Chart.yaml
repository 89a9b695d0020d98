apiVersion: v2
name: novacron
description: The control plane of NovaCron, a fleet manager for libvirt VMs
type: application
version: 0.2.0
appVersion: 0.2.0
# Earlier versions lack load balancers with both UDP and TCP ports.
kubeVersion: ">=1.26.0-0"
