# DNS names for the replicas, such as metasrv-0.metasrv-peers. They include replicas that are not ready, because replicas and
# datanodes must find the leader during a fault too.
apiVersion: v1
kind: Service
metadata:
  name: metasrv-peers
  labels:
    app.kubernetes.io/name: metasrv
    app.kubernetes.io/component: peers
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: metasrv
  ports:
    - {name: grpc, port: 3002, targetPort: grpc, appProtocol: kubernetes.io/h2c}
    - {name: http, port: 3003, targetPort: http}
---
# Reaches any ready replica. metactl and other clients use it to find the leader.
apiVersion: v1
kind: Service
metadata:
  name: metasrv
  labels:
    app.kubernetes.io/name: metasrv
    app.kubernetes.io/component: clients
spec:
  selector:
    app.kubernetes.io/name: metasrv
  ports:
    - {name: grpc, port: 3002, targetPort: grpc, appProtocol: kubernetes.io/h2c}
