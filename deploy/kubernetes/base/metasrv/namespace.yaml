apiVersion: v1
kind: Namespace
metadata:
  name: metasrv
  annotations:
    # Argo CD and Flux must never delete the namespace, because its volumes would go with it.
    argocd.argoproj.io/sync-options: Prune=false,Delete=false
    kustomize.toolkit.fluxcd.io/prune: disabled
  labels:
    # Kubernetes rejects any pod in this namespace that does not meet the `restricted` standard.
    pod-security.kubernetes.io/enforce: restricted
    pod-security.kubernetes.io/warn: restricted
