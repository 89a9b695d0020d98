# Installs the chart with Flux, from a registry to which you pushed the chart and the image.
apiVersion: v1
kind: Namespace
metadata:
  name: novacron
  labels:
    pod-security.kubernetes.io/enforce: restricted
  annotations:
    # Deleting the namespace would delete the members' volumes.
    kustomize.toolkit.fluxcd.io/prune: disabled
---
apiVersion: source.toolkit.fluxcd.io/v1
kind: OCIRepository
metadata:
  name: novacron
  namespace: novacron
spec:
  interval: 1h
  url: oci://registry.example.org/charts/novacron
  ref:
    tag: 0.2.0
  layerSelector:
    mediaType: application/vnd.cncf.helm.chart.content.v1.tar+gzip
    operation: copy
---
apiVersion: helm.toolkit.fluxcd.io/v2
kind: HelmRelease
metadata:
  name: novacron
  namespace: novacron
spec:
  interval: 10m
  timeout: 15m
  chartRef:
    kind: OCIRepository
    name: novacron
  # No automatic rollback: members cannot be downgraded after `novacron upgrade finalize`.
  values:
    image:
      repository: registry.example.org/novacron-controlplane
    members:
      - address: cp0.example.org
        annotations: { external-dns.alpha.kubernetes.io/hostname: cp0.example.org }
      - address: cp1.example.org
        annotations: { external-dns.alpha.kubernetes.io/hostname: cp1.example.org }
      - address: cp2.example.org
        annotations: { external-dns.alpha.kubernetes.io/hostname: cp2.example.org }
