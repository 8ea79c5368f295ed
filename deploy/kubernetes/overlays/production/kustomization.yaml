# Replicas of metasrv on an etcd that is run elsewhere. Datanodes are your own program.
#
# Before the first `kubectl apply -k`: name your etcd and your image here.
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
  - {name: metasrv, newName: registry.example/metasrv, newTag: 0.1.1}
patches:
  - path: spread.yaml
  - path: resources.yaml
labels:
  - pairs:
      app.kubernetes.io/part-of: metasrv
