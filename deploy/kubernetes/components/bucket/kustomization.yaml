# Puts the regions of the reference datanodes on a bucket, so that they share no volume and can run on different machines.
# It needs the Secret `datanode-storage`. List it before `components/tls-datanode`.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches:
  - path: datanode.yaml
    target: {kind: StatefulSet, name: datanode}
  - patch: |
      $patch: delete
      apiVersion: v1
      kind: PersistentVolumeClaim
      metadata: {name: regions}
    target: {kind: PersistentVolumeClaim, name: regions}
