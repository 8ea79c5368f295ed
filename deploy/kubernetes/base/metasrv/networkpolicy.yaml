# Admits other replicas, datanodes, Prometheus, and pods in any namespace that have the client label. The kubelet's probes come from
# the node, so this policy does not apply to them. Any pod can give itself a label, so only TLS authenticates a client.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: metasrv
  labels:
    app.kubernetes.io/name: metasrv
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: metasrv
  policyTypes: [Ingress, Egress]
  ingress:
    - from:
        - podSelector:
            matchExpressions:
              - {key: app.kubernetes.io/name, operator: In, values: [metasrv, datanode]}
        - namespaceSelector: {}
          podSelector:
            matchLabels:
              metasrv/client: "true"
      ports:
        - {protocol: TCP, port: grpc}
        # The renewal lane.
        - {protocol: UDP, port: 3002}
    - from:
        - namespaceSelector:
            matchLabels:
              kubernetes.io/metadata.name: monitoring
      ports:
        - {protocol: TCP, port: http}
  egress:
    - to:
        - podSelector:
            matchLabels:
              app.kubernetes.io/name: metasrv
      ports:
        - {protocol: TCP, port: 3002}
    # The leader probes each datanode's advertised port.
    - to:
        - namespaceSelector: {}
          podSelector:
            matchLabels:
              metasrv/datanode: "true"
    # etcd, inside or outside the cluster.
    - ports:
        - {protocol: TCP, port: 2379}
    # The collector of otlp-endpoint, on its default port.
    - ports:
        - {protocol: TCP, port: 4317}
    # DNS. OpenShift's servers listen on 5353.
    - ports:
        - {protocol: UDP, port: 53}
        - {protocol: TCP, port: 53}
        - {protocol: UDP, port: 5353}
        - {protocol: TCP, port: 5353}
