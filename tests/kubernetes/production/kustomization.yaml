# `production`, with the etcd and the datanodes that its users bring.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: metasrv
resources:
  - ../../../deploy/kubernetes/overlays/production
  - ../../../deploy/kubernetes/base/etcd
  - ../../../deploy/kubernetes/base/datanode
configMapGenerator:
  - name: metasrv-etcd
    behavior: merge
    literals:
      - endpoints=http://etcd-0:2379,http://etcd-1:2379,http://etcd-2:2379
images:
  - {name: metasrv, newTag: offline}
  - {name: etcd, newName: metasrv-etcd, newTag: offline}
