# These defaults give the objects of overlays/dev. Names are fixed: install one release in a namespace.

# Of replicas and reference datanodes.
image:
  repository: metasrv
  tag: dev
imagePullSecrets: []

replicas: 3
# A replica waits for a machine of its own.
separateMachines: false
# Set no limit of CPU: a throttled leader renews nothing.
resources:
  requests: {cpu: 10m, memory: 256Mi}
  limits: {memory: 1Gi}
# Settings of docs/configuration.md, such as {region-lease: 10s, balance-delay: 5m}.
# With the reference datanodes, initial-fencing defaults to on. If your own datanodes fence (docs/fencing.md), set {initial-fencing: on}.
settings: {}

# Of all volumes. Empty: the cluster's default.
storageClass: ""

etcd:
  # URLs of your own etcd. Empty: the chart runs three members, which nothing backs up.
  endpoints: []
  image:
    repository: quay.io/coreos/etcd
    tag: v3.5.36
  resources:
    requests: {cpu: 10m, memory: 256Mi}
    limits: {memory: 1Gi}
  storage: 20Gi

# Reference datanodes, to try metasrv out with.
datanodes:
  enabled: true
  # Raise this to scale out. metasrv moves regions to the new datanodes: docs/balancing.md.
  replicas: 3
  # The most regions that metasrv places on one datanode. 0: no limit.
  maxRegions: 0
  resources:
    requests: {cpu: 10m, memory: 128Mi}
    limits: {memory: 512Mi}
  # The volume that they share, unless they have a bucket.
  storage: 5Gi
  # With a URL, the regions are on this bucket, and the datanodes spread over the machines: docs/object-storage.md.
  bucket:
    # s3://BUCKET/PREFIX
    url: ""
    # The S3 server. Empty: AWS.
    endpoint: ""
    region: us-east-1
    # Your Secret with AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY.
    secret: datanode-storage
    # Raise the memory limit together with these.
    cache: 64MiB
    writeBuffer: 64MiB

tls:
  # Takes the Secret metasrv-tls, and etcd-tls and datanode-tls for those of the chart. Replicas show their certificate to an etcd with https://.
  enabled: false
  # Advertise NAME@IP:PORT. Switch it off for clients that only take HOST:PORT: docs/kubernetes.md.
  byAddress: true
  # An Issuer of cert-manager, which then makes the Secrets of replicas, operators and Prometheus.
  issuer: ""

# ServiceMonitor, alerts and dashboard, for the Prometheus operator.
monitoring:
  enabled: false
  # What your Prometheus selects.
  labels: {release: kube-prometheus-stack}
