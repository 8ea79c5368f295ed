# Three reference datanodes, to try metasrv out with. In production, datanodes are your own program; what to take over from
# here is in docs/kubernetes.md.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - serviceaccount.yaml
  - service.yaml
  - regions.yaml
  - statefulset.yaml
  - poddisruptionbudget.yaml
  - networkpolicy.yaml
labels:
  - pairs:
      app.kubernetes.io/part-of: metasrv
    includeTemplates: true
