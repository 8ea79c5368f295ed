# `observe` for replicas with TLS, as in `production` and `dev-tls`.
#
#   kubectl apply -k deploy/kubernetes/overlays/observe-tls
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - ../observe
components:
  - ../../components/tls-observe
