# Three workers in a namespace of their own, as datanodes of the metasrv in the namespace `metasrv`.
# They need the Secret feeds-tls. See docs/deploy/containers.md#run-sidecars.
apiVersion: v1
kind: Namespace
metadata:
  name: feeds
  labels: {pod-security.kubernetes.io/enforce: restricted}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: feeds, namespace: feeds}
spec:
  replicas: 3
  # A stopping pod needs another one to hand its regions to.
  strategy: {rollingUpdate: {maxUnavailable: 0}}
  # Time for metasrv to withdraw the readiness of a release that begins to fail after its first call.
  minReadySeconds: 15
  selector:
    matchLabels: {app.kubernetes.io/name: feeds}
  template:
    metadata:
      labels:
        app.kubernetes.io/name: feeds
        # For the NetworkPolicy of metasrv: it admits these pods, and lets the leader probe their ports.
        metasrv/client: "true"
        metasrv/datanode: "true"
    spec:
      automountServiceAccountToken: false
      securityContext: {runAsNonRoot: true, runAsUser: 65532, fsGroup: 65532, seccompProfile: {type: RuntimeDefault}}
      containers:
        - name: feeds
          image: feeds:dev
          env:
            - {name: DATANODE_METASRV, value: "metasrv.metasrv.svc:3002"}
            - {name: DATANODE_REGIONS, value: "8"}
            - {name: DATANODE_HTTP_ADDR, value: "[::]:7002"}
            - {name: DATANODE_SHUTDOWN_TIMEOUT, value: 25s}
            - {name: DATANODE_TLS_CA, value: /etc/tls/ca.crt}
            - {name: DATANODE_TLS_CERTIFICATE, value: /etc/tls/tls.crt}
            - {name: DATANODE_TLS_KEY, value: /etc/tls/tls.key}
            - name: DATANODE_HOST
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
          # With --route or --key behind a Service: keep the ports open until the Service has dropped this pod.
          lifecycle: {preStop: {sleep: {seconds: 3}}}
          readinessProbe: {httpGet: {path: /ready, port: 7002}, periodSeconds: 2}
          resources: {requests: {cpu: 10m, memory: 64Mi}, limits: {memory: 256Mi}}
          securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
          volumeMounts: [{name: tls, mountPath: /etc/tls, readOnly: true}]
      volumes: [{name: tls, secret: {secretName: feeds-tls, defaultMode: 0440}}]
