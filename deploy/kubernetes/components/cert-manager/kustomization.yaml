# The Secrets of `components/tls`, made and renewed by cert-manager: over `production`, with an Issuer of yours by the name
# `metasrv`. The URIs are what docs/tls.md asks for; put your domain in the place of metasrv.example.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources:
  - certificates.yaml
labels:
  - pairs:
      app.kubernetes.io/part-of: metasrv
