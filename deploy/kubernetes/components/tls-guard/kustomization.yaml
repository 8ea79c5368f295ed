# Makes Kubernetes refuse to turn TLS on or off in running replicas, because a StatefulSet's selector is immutable. A rolling update would
# cut off every datanode and client. See docs/deploy/containers.md#turn-on-tls.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches:
  - target: {kind: StatefulSet, name: metasrv}
    patch: |
      - {op: add, path: /spec/selector/matchLabels/metasrv~1tls, value: "true"}
      - {op: add, path: /spec/template/metadata/labels/metasrv~1tls, value: "true"}
