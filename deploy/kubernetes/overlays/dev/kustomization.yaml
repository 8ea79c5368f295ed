# A trial cluster without TLS, in one namespace: 3 metasrv replicas, 3 etcd members and 3 reference datanodes.
#
#   kubectl apply -k deploy/kubernetes/overlays/dev
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: metasrv
resources:
  - ../../base/metasrv
  - ../../base/etcd
  - ../../base/datanode
configMapGenerator:
  - name: metasrv-etcd
    literals:
      - endpoints=http://etcd-0:2379,http://etcd-1:2379,http://etcd-2:2379
components:
  - ../../components/plaintext
images:
  - {name: metasrv, newName: metasrv, newTag: dev}
  - {name: etcd, newName: quay.io/coreos/etcd, newTag: v3.5.37}
labels:
  - pairs:
      app.kubernetes.io/part-of: metasrv
