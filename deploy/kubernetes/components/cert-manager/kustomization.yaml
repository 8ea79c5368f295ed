# Lets cert-manager issue and renew the Secrets for `components/tls`. It needs an Issuer named `metasrv`. In certificates.yaml, replace
# metasrv.example with your domain. See docs/deploy/containers.md.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources:
  - certificates.yaml
labels:
  - pairs:
      app.kubernetes.io/part-of: metasrv
