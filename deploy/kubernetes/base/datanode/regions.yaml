# Where the regions are, for all datanodes. It stands in for object storage, and has to be one file system of one machine.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: regions
  annotations:
    # Like the volumes of etcd, whose routes name these regions.
    helm.sh/resource-policy: keep
  labels:
    app.kubernetes.io/name: datanode
spec:
  accessModes: [ReadWriteOnce]
  resources:
    requests:
      storage: 5Gi
