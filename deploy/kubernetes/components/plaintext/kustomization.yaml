# Lets the replicas and the reference datanodes run without TLS. Any pod that reaches them can then delete all data and metadata.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches:
  - path: metasrv.yaml
    target: {kind: StatefulSet, name: metasrv}
  - path: datanode.yaml
    target: {kind: StatefulSet, name: datanode}
