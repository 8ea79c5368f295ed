# The volume that holds the regions of all datanodes. It must be a local file system on one machine.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: regions
  annotations:
    # Keep the volume on uninstall. etcd's volumes are kept too, and their routes refer to these regions.
    helm.sh/resource-policy: keep
  labels:
    app.kubernetes.io/name: datanode
spec:
  accessModes: [ReadWriteOnce]
  resources:
    requests:
      storage: 5Gi
