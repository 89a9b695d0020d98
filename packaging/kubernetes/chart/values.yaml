image:
  # The repository to which you copied the release's image. Required.
  repository: ""
  # Defaults to the chart's appVersion.
  tag: ""
  # If set, replaces the tag.
  digest: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

# One entry per member, usually three or five. Required. Add and remove entries only at the end.
#   address:      DNS name or IPv4 address at which hosts, clients and the other members reach this
#                 member's Service. It cannot change later.
#   annotations:  Annotations of this member's Service, such as those that choose its IP address.
#   externalIPs:  External IP addresses of this member's Service.
members: []

# The Service of each member.
service:
  type: LoadBalancer
  annotations: {}
  loadBalancerClass: ""
  loadBalancerSourceRanges: []
  # Local keeps the clients' addresses, which the audit log and the connection limits use.
  externalTrafficPolicy: Local

bootstrap:
  clusterName: novacron
  # Lets member 0 create a cluster during the hour after `helm install`, if no member has data.
  # Set it to false if your tool uses `helm template`, for which every run is an installation.
  createCluster: true
  # A Secret whose key `secret` has at least 32 random characters. Generated if empty.
  existingSecret: ""

# Further settings in the format of controlplane.toml.
config: ""
clusterDomain: cluster.local

# These cannot change after the installation.
persistence:
  size: 50Gi
  storageClass: ""

resources:
  requests:
    cpu: 500m
    memory: 512Mi

networkPolicy:
  enabled: true
  # NetworkPolicy peers that may reach port 7410, besides the members. Empty allows all.
  hosts: []
  # NetworkPolicy peers that may reach the API, including Prometheus. Empty allows all.
  clients: []

serviceMonitor:
  enabled: false
  # A Secret with a viewer's API token in `token`, and the cluster's CA certificate in `ca.crt`.
  secret: ""
  interval: 15s
  labels: {}

# Defaults to at most one member per node.
affinity: {}
nodeSelector: {}
tolerations: []
topologySpreadConstraints: []
priorityClassName: ""
podAnnotations: {}
extraEnv: []
extraVolumes: []
extraVolumeMounts: []
