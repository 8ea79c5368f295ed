# Only the metasrv replicas. You provide etcd and the datanodes.
#
# Before the first `kubectl apply -k`, set your etcd endpoints and your image below.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: metasrv
resources:
  - ../../base/metasrv
configMapGenerator:
  - name: metasrv-etcd
    literals:
      - endpoints=http://etcd-0.example:2379,http://etcd-1.example:2379,http://etcd-2.example:2379
images:
  - {name: metasrv, newName: registry.example/metasrv, newTag: 0.2.0}
components:
  - ../../components/separate-machines
patches:
  - path: resources.yaml
labels:
  - pairs:
      app.kubernetes.io/part-of: metasrv
