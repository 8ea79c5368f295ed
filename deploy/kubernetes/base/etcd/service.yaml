# DNS names for the pods. An etcd cluster that was created with these names as peer addresses still needs them.
apiVersion: v1
kind: Service
metadata:
  name: etcd-peers
  labels:
    app.kubernetes.io/name: etcd
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: etcd
  ports:
    - {name: client, port: 2379, targetPort: client}
    - {name: peer, port: 2380, targetPort: peer}
---
# A fixed address for each member, because DNS caches can hold a missing or stale record for a replaced pod. The addresses also cover
# pods that are not ready, because members must find each other before they can become ready.
apiVersion: v1
kind: Service
metadata:
  name: etcd-0
  labels:
    app.kubernetes.io/name: etcd
spec:
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: etcd, statefulset.kubernetes.io/pod-name: etcd-0}
  ports:
    - {name: client, port: 2379, targetPort: client}
    - {name: peer, port: 2380, targetPort: peer}
---
apiVersion: v1
kind: Service
metadata:
  name: etcd-1
  labels:
    app.kubernetes.io/name: etcd
spec:
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: etcd, statefulset.kubernetes.io/pod-name: etcd-1}
  ports:
    - {name: client, port: 2379, targetPort: client}
    - {name: peer, port: 2380, targetPort: peer}
---
apiVersion: v1
kind: Service
metadata:
  name: etcd-2
  labels:
    app.kubernetes.io/name: etcd
spec:
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: etcd, statefulset.kubernetes.io/pod-name: etcd-2}
  ports:
    - {name: client, port: 2379, targetPort: client}
    - {name: peer, port: 2380, targetPort: peer}
