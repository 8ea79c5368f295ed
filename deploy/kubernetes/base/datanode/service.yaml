# Names of the datanodes: datanode-1.datanode-peers and so on.
apiVersion: v1
kind: Service
metadata:
  name: datanode-peers
  labels:
    app.kubernetes.io/name: datanode
spec:
  clusterIP: None
  # A datanode gets regions and requests while it is still warming up.
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: datanode
  ports:
    - {name: grpc, port: 4001, targetPort: grpc, appProtocol: kubernetes.io/h2c}
