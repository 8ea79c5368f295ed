# Three metasrv replicas. Each overlay must provide a ConfigMap `metasrv-etcd` with etcd's endpoints, and list
# `components/tls` or `components/plaintext`. With neither, the replicas refuse to start.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - namespace.yaml
  - serviceaccount.yaml
  - services.yaml
  - statefulset.yaml
  - poddisruptionbudget.yaml
  - networkpolicy.yaml
# The ConfigMap's name ends with a hash of its content, so changing the file causes a rolling restart.
configMapGenerator:
  - name: metasrv-config
    files: [metasrv.toml]
labels:
  - pairs:
      app.kubernetes.io/part-of: metasrv
    includeTemplates: true
