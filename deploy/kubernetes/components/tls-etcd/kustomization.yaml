# Mutual TLS between the replicas and etcd. Add it to `dev` together with `components/tls`, whose certificate the replicas present.
# If you run your own etcd, use only the patch metasrv.yaml, and write `endpoints` with https://.
#
# etcd's certificate is in the Secret `etcd-tls` (ca.crt, tls.crt, tls.key). Traffic between etcd members is not encrypted, but the
# NetworkPolicy admits only members to that port.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches:
  - path: metasrv.yaml
    target: {kind: StatefulSet, name: metasrv}
  - path: etcd.yaml
    target: {kind: StatefulSet, name: etcd}
configMapGenerator:
  - name: metasrv-etcd
    behavior: merge
    literals:
      - endpoints=https://etcd-0:2379,https://etcd-1:2379,https://etcd-2:2379
