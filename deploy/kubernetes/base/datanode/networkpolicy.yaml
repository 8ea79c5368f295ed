apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: datanode
  labels:
    app.kubernetes.io/name: datanode
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: datanode
  policyTypes: [Ingress, Egress]
  ingress:
    - from:
        - namespaceSelector: {}
          podSelector:
            matchLabels:
              metasrv/client: "true"
        # The leader probes this port.
        - podSelector:
            matchLabels:
              app.kubernetes.io/name: metasrv
      ports:
        - {protocol: TCP, port: grpc}
  egress:
    - to:
        - podSelector:
            matchLabels:
              app.kubernetes.io/name: metasrv
      ports:
        - {protocol: TCP, port: 3002}
        # The renewal lane.
        - {protocol: UDP, port: 3002}
    # The collector of otlp-endpoint, on its default port.
    - ports:
        - {protocol: TCP, port: 4317}
    # DNS. OpenShift's servers listen on 5353.
    - ports:
        - {protocol: UDP, port: 53}
        - {protocol: TCP, port: 53}
        - {protocol: UDP, port: 5353}
        - {protocol: TCP, port: 5353}
