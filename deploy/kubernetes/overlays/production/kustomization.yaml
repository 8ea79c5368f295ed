# Only the metasrv replicas, with TLS. You provide etcd and the datanodes.
#
# Before the first `kubectl apply -k`, set your etcd endpoints and your image below, and create the Secrets.
# See docs/deploy/containers.md.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: metasrv
resources:
  - ../../base/metasrv
configMapGenerator:
  - name: metasrv-etcd
    literals:
      - endpoints=https://etcd-0.example:2379,https://etcd-1.example:2379,https://etcd-2.example:2379
images:
  - {name: metasrv, newName: registry.example/metasrv, newTag: 0.2.0}
components:
  - ../../components/separate-machines
  # To run without TLS, replace the next three with ../../components/plaintext.
  - ../../components/tls
  - ../../components/tls-guard
  - ../../components/tls-by-address
  # Remove this if your etcd's endpoints start with http://.
  - ../../components/tls-etcd-client
  # Add this if cert-manager issues the replicas' certificates.
  # - ../../components/cert-manager
patches:
  - path: resources.yaml
labels:
  - pairs:
      app.kubernetes.io/part-of: metasrv
