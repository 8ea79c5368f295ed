# metasrv does not use the Kubernetes API, so this account has no role, and no pod mounts its token.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: metasrv
  labels:
    app.kubernetes.io/name: metasrv
automountServiceAccountToken: false
