# deploy/helm/README.md explains how to install and operate the chart.

image:
  repository: muster/node
  # The chart's appVersion by default.
  tag: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []
nameOverride: ""
fullnameOverride: ""

# 3 or more, or 1 for development. Before you lower it, run `muster cluster retire` for each surplus pod.
replicaCount: 3
# Stops all pods and keeps their volumes, for a restore or a recovery.
stopped: false
# Keeps the cluster compatible with the previous release, so that `helm rollback` can undo an upgrade.
holdVersion: false

# Required unless auth.enabled is false: a Secret with the file `secret`, from `muster secret new secret`.
existingSecret: ""
auth:
  # Encrypts all traffic and the archive, and requires credentials from clients. If this is false, the cluster is
  # fully open: nothing is encrypted, and every pod that can reach it has full access.
  enabled: true
  # More names for the nodes' certificates, such as that of a load balancer.
  extraHosts: []
# Host names that an open cluster accepts besides those of the Services, such as that of an Ingress.
allowedHosts: []
# The networks that a cluster serves until it enforces a secret. They must include all pods, whose addresses need not be
# private. Narrow this list before you expose an open cluster outside Kubernetes.
allowedNetworks: [0.0.0.0/0, "::/0"]

persistence:
  # Without volumes, the data survives a restart of all pods only in the archive. The ring (/d) then loses all writes
  # since it was last saved: a minute's worth, or more if it is large. Run `muster archive snapshot` before a planned stop.
  enabled: true
  # In Gi or Ti. A node needs at least 1Gi.
  size: 10Gi
  # The cluster's default class if empty.
  storageClass: ""
  # The data directory on each volume. Change it only in a restore, because the nodes ignore all other directories.
  directory: node

archive:
  # Backs up to s3://BUCKET/PATH: /kv continuously, and the ring (/d) every minute, or less often if it is large.
  url: ""
  # A Secret with AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, and if needed AWS_REGION and AWS_ENDPOINT_URL.
  existingSecret: ""
  # For a store with a private CA: a Secret with the CA's certificate in `ca.crt`.
  existingCaSecret: ""
  # Instead of a bucket: a PersistentVolumeClaim that all pods can mount (ReadWriteMany).
  existingClaim: ""
  # Restores the archive if all volumes are empty. The ring returns to its last copy, and
  # docs/reference/backups.md explains the other risk.
  restoreIfEmpty: false

# There is no CPU limit, because a throttled leader misses heartbeats.
resources:
  requests: {cpu: 250m, memory: 1Gi}
  limits: {memory: 1Gi}

# Whether each pod needs a host of its own: hard or soft. `affinity.podAntiAffinity` replaces this rule.
podAntiAffinity: hard
# Whether the pods must be spread evenly over zones: hard or soft.
zoneSpread: soft
affinity: {}
nodeSelector: {}
tolerations: []
priorityClassName: ""
podAnnotations: {}
# An existing ServiceAccount, for example one with a role for the archive's bucket.
serviceAccountName: ""
clusterDomain: cluster.local
# Listen on [::], which also accepts IPv4. A cluster whose Services have IPv6 addresses needs this.
ipv6: false
# More flags of muster-node, such as {name: MUSTER_ARCHIVE_RETENTION, value: 30d}.
extraEnv: []

networkPolicy:
  # Lets only the cluster's own pods reach the peer port.
  enabled: true

metrics:
  # These two need the Prometheus Operator.
  serviceMonitor: {enabled: false}
  prometheusRule: {enabled: false}
  # A ConfigMap for the dashboard sidecar of Grafana's chart.
  dashboard: {enabled: false}
  # Labels by which your Prometheus and Grafana select the three objects.
  labels: {}
