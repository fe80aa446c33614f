# docs/guides/deploy-with-helm.md explains how to install the chart and recover a cluster.

# 3 or 5. Before you lower it, remove the last two members with `kvnode member remove`.
members: 3

# The chart of a release has the address of that release's image. With the chart from the source
# code, build the image from deploy/Containerfile, and push it to your registry.
image:
  repository: kvnode
  tag: ""                 # default: the chart's appVersion
  pullSecrets: []         # names

# One volume for each member. Kubernetes does not let an upgrade change these values.
storage:
  size: 8Gi               # four times --quota-backend-bytes
  className: ""           # default: the cluster's

# Names of Secrets with the keys tls.crt, tls.key and ca.crt, as cert-manager writes them.
tls:
  serverSecret: ""        # for the client port
  clientSecret: ""        # for backups, and for the `kvnode` command in a member's pod
  peerSecret: ""          # between members, from a CA of their own; set it at the install
  requireClientCertificates: true

# A Secret with the keys secret-key and allowed-keys opens the native protocol on port 2382.
nativeSecret: ""

# true: only members can reach the peer port, if your cluster's network plugin enforces policies.
networkPolicy: false

# More flags of `kvnode serve`.
flags:
  # The oldest history is discarded above this size. "0" leaves compaction to the clients.
  auto-compaction-mode: size
  auto-compaction-retention: 256MiB
  # The processes that serve clients. From 4 cores on, use one per core and 2 GiB in `resources`.
  gateways: 1

backup:
  archive: ""             # s3://bucket/folder, or a directory under /backups; empty: no backups
  claim: ""               # an existing PersistentVolumeClaim to mount at /backups
  schedule: "17 2 * * *"
  keepLast: 30            # a number of backups
  deadlineSeconds: 7200   # a backup that takes longer is killed; allow 2 minutes for each GB
  follow: false           # true: continuous backup, which replaces `schedule` and `keepLast`
  keep: 30d               # the retention period for point-in-time recovery
  encryptTo: []           # public keys of age, such as age1...
  identitySecret: ""      # its key `identity` is a private key; only maintenance pods get it
  envSecret: ""           # variables such as AWS_ACCESS_KEY_ID, ETCDCTL_USER and ETCDCTL_PASSWORD
  serviceAccountName: ""  # for a cloud's workload identity
  resources: {}

# Objects for the Prometheus Operator, whose custom resource definitions must be installed.
monitoring:
  podMonitor: false       # scrapes the members and the archiver
  prometheusRule: false   # has the alerts of alerts.yml; one release is enough for all clusters
  labels: {}              # labels by which your Prometheus selects both, such as release: prometheus

# Numbers of members, such as [0]. This STOPS THE CLUSTER, and starts an idle pod on the volume of
# each listed member, in which you can run `kvnode recover` or `kvnode backup restore`.
maintenance: []

# required: each member needs a node of its own. preferred: members may share a node.
antiAffinity: required
nodeSelector: {}
tolerations: []
priorityClassName: ""
podAnnotations: {}
resources:
  requests:
    cpu: 500m
    memory: 512Mi

podSecurityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile:
    type: RuntimeDefault

clusterDomain: cluster.local
