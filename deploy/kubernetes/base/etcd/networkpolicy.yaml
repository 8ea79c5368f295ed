apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: etcd
  labels:
    app.kubernetes.io/name: etcd
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: etcd
  policyTypes: [Ingress, Egress]
  ingress:
    - from:
        - podSelector:
            matchLabels:
              app.kubernetes.io/name: metasrv
      ports:
        - {protocol: TCP, port: client}
    - from: &members
        - podSelector:
            matchLabels:
              app.kubernetes.io/name: etcd
      ports:
        - {protocol: TCP, port: peer}
  egress:
    - to: *members
      ports:
        - {protocol: TCP, port: 2380}
    # DNS. OpenShift's servers listen on 5353.
    - ports:
        - {protocol: UDP, port: 53}
        - {protocol: TCP, port: 53}
        - {protocol: UDP, port: 5353}
        - {protocol: TCP, port: 5353}
