# TLS between metasrv and etcd, with certificates on both sides; over `dev`, beside `components/tls`, whose certificate metasrv
# shows. Where etcd is run elsewhere, take metasrv.yaml alone, and https:// in `endpoints`.
#
# etcd's own is the Secret `etcd-tls` (ca.crt, tls.crt, tls.key). Members speak plain among themselves: nobody else is let in to that
# port by the NetworkPolicy.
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
