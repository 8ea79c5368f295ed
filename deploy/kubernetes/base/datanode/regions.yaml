# The volume that holds the regions of all datanodes. It must be a local file system on one machine.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: regions
  annotations:
    # Helm, Argo CD and Flux must never delete the volume. etcd's volumes are kept too, and their routes refer to these regions.
    helm.sh/resource-policy: keep
    argocd.argoproj.io/sync-options: Prune=false,Delete=false
    kustomize.toolkit.fluxcd.io/prune: disabled
  labels:
    app.kubernetes.io/name: datanode
spec:
  accessModes: [ReadWriteOnce]
  resources:
    requests:
      storage: 5Gi
