# Scrapes every replica through the headless Service, including replicas that are not ready.
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: metasrv
  labels:
    app.kubernetes.io/name: metasrv
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: metasrv
      app.kubernetes.io/component: peers
  # The job takes its name, metasrv, from this label of the Service.
  jobLabel: app.kubernetes.io/name
  endpoints:
    - port: http
      path: /metrics
      interval: 10s
