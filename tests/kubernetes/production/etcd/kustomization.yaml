# An etcd with a CA that `metactl cert kubernetes` does not know. Its members and the replicas share one certificate.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - ../../../../deploy/kubernetes/base/etcd
components:
  - ../../../../deploy/kubernetes/components/tls-etcd
  - ../../../../deploy/kubernetes/components/tls-etcd-peers
# `tls-etcd` merges into this ConfigMap, but `production` has its own.
configMapGenerator:
  - name: metasrv-etcd
patches:
  - patch: |
      {$patch: delete, apiVersion: v1, kind: ConfigMap, metadata: {name: metasrv-etcd}}
  - target: {kind: StatefulSet, name: etcd}
    patch: |
      - {op: replace, path: /spec/template/spec/volumes/0/secret/secretName, value: etcd-client-tls}
