apiVersion: v1
kind: Namespace
metadata:
  name: metasrv
  labels:
    # Kubernetes rejects any pod in this namespace that does not meet the `restricted` standard.
    pod-security.kubernetes.io/enforce: restricted
    pod-security.kubernetes.io/warn: restricted
