# Names of the pods. An etcd that was created with these as peer addresses keeps them.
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
# An address for each member that outlives its pod: a pod's own name is unknown, or stale, for as long as DNS caches it. Members have to find
# each other before any of them is ready.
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
