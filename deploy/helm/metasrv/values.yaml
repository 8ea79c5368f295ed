# These defaults produce the same objects as overlays/dev-tls. Object names are fixed, so install only one release per namespace.

# The image of the replicas and the reference datanodes.
image:
  repository: metasrv
  tag: dev
imagePullSecrets: []

replicas: 3
# If true, no machine gets two replicas, or two members of the chart's etcd. A pod stays Pending until a machine is available.
separateMachines: false
# Do not set a CPU limit: a throttled leader cannot renew leases.
resources:
  requests: {cpu: 10m, memory: 256Mi}
  limits: {memory: 1Gi}
# The replicas' settings, such as {region-lease: 10s, balance-delay: 5m}. See docs/reference/configuration.md.
settings: {}

# These seven values apply to all pods. A value of the same name below `etcd` or `datanodes` replaces one for those pods, even if it is empty.
nodeSelector: {}
tolerations: []
priorityClassName: ""
# Added to the chart's own terms. The sweep of a bucket takes only the node affinity.
affinity: {}
# Replaces the chart's preference for separate machines and zones. Omit `labelSelector`, so that each workload counts its own pods.
topologySpreadConstraints: []
# Each field replaces that of the chart's context for pods or containers, which meets the `restricted` Pod Security Standard.
podSecurityContext: {}
securityContext: {}
# If false, the pods have no runAsUser, runAsGroup or fsGroup. Use this where the platform assigns them, as OpenShift does.
fixedUserIds: true

# The storage class of all volumes. If empty, the cluster's default is used.
storageClass: ""

etcd:
  # The URLs of your own etcd. If empty, the chart runs three etcd members, without backups.
  endpoints: []
  # If those URLs start with https://: your Secret with etcd's ca.crt, and the tls.crt and tls.key that the replicas present.
  clientSecret: etcd-client-tls
  # With tls.enabled, the chart's etcd also uses TLS between its members. An existing etcd keeps the choice that it was created with.
  peerTls: true
  image:
    repository: quay.io/coreos/etcd
    tag: v3.5.37
  resources:
    requests: {cpu: 10m, memory: 256Mi}
    limits: {memory: 1Gi}
  storage: 20Gi

# The reference datanodes, a sharded key-value store. Disable them if you run your own datanodes.
datanodes:
  enabled: true
  # Raise this to scale out. metasrv then moves regions to the new datanodes. See docs/deploy/containers.md.
  replicas: 3
  # The most regions that metasrv places on one datanode. 0: no limit.
  maxRegions: 0
  resources:
    requests: {cpu: 10m, memory: 128Mi}
    limits: {memory: 512Mi}
  # The size of the volume that the datanodes share. Unused with a bucket.
  storage: 5Gi
  # If url is set, the regions are stored in this bucket, and the datanodes spread over the machines. See docs/deploy/containers.md.
  bucket:
    # s3://BUCKET/PREFIX
    url: ""
    # The URL of the S3 server. Leave it empty for AWS.
    endpoint: ""
    region: us-east-1
    # Your Secret with AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY. Unused with roleArn or podIdentity.
    secret: datanode-storage
    # IRSA: the IAM role of the ServiceAccount datanode.
    roleArn: ""
    # EKS Pod Identity: lets the pods reach its agent. Associate the ServiceAccount datanode with a role.
    podIdentity: false
    # A CronJob that deletes the data of dropped and merged regions.
    sweep:
      # on, off or auto. With auto, a new installation has it, and an upgrade keeps it but never adds it.
      mode: auto
      schedule: "17 3 * * *"
      # The time from marking data to deleting it.
      keep: 7d
    # If you raise these two, raise the memory limit above by the same amount.
    cache: 64MiB
    writeBuffer: 64MiB

tls:
  # Needs the Secrets of `metactl cert kubernetes init`. If false, any pod that reaches the cluster can delete all its data.
  # See docs/deploy/containers.md.
  enabled: true
  # Advertise NAME@IP:PORT. Set this to false if a client accepts only HOST:PORT. See docs/deploy/containers.md.
  byAddress: true
  # The name of a cert-manager Issuer. If set, cert-manager creates the Secrets for the replicas, metactl and Prometheus.
  issuer: ""

# ServiceMonitor, alerts and dashboard, for the Prometheus operator.
monitoring:
  enabled: false
  # The labels by which your Prometheus selects these objects.
  labels: {release: kube-prometheus-stack}
