# A three-member etcd for trials. It has no backups. `components/tls-etcd` and `components/tls-etcd-peers` add TLS.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - serviceaccount.yaml
  - service.yaml
  - statefulset.yaml
  - poddisruptionbudget.yaml
  - networkpolicy.yaml
labels:
  - pairs:
      app.kubernetes.io/part-of: metasrv
    includeTemplates: true
