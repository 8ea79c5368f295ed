# `production`, with the etcd and the datanodes that its users bring.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: metasrv
resources:
  - ../../../deploy/kubernetes/overlays/production
  - etcd
  - ../../../deploy/kubernetes/base/datanode
components:
  - ../../../deploy/kubernetes/components/tls-datanode
  - ../../../deploy/kubernetes/components/tls-by-address
configMapGenerator:
  - name: metasrv-etcd
    behavior: merge
    literals:
      - endpoints=https://etcd-0:2379,https://etcd-1:2379,https://etcd-2:2379
images:
  - {name: metasrv, newTag: offline}
  - {name: etcd, newName: metasrv-etcd, newTag: offline}
