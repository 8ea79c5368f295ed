# Mutual TLS between the replicas and the included etcd. Both use the Secret `etcd-tls` (ca.crt, tls.crt, tls.key). It has a CA of its
# own, so that no client of metasrv can connect to etcd.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
components:
  - ../tls-etcd-client
patches:
  - path: etcd.yaml
    target: {kind: StatefulSet, name: etcd}
  - target: {kind: StatefulSet, name: metasrv}
    patch: |
      - {op: test, path: /spec/template/spec/volumes/0/name, value: etcd-tls}
      - {op: replace, path: /spec/template/spec/volumes/0/secret/secretName, value: etcd-tls}
configMapGenerator:
  - name: metasrv-etcd
    behavior: merge
    literals:
      - endpoints=https://etcd-0:2379,https://etcd-1:2379,https://etcd-2:2379
