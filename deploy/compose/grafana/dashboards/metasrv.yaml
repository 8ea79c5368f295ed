# Loads all dashboards in deploy/grafana.
apiVersion: 1
providers:
  - name: metasrv
    folder: metasrv
    type: file
    disableDeletion: true
    options:
      path: /etc/grafana/dashboards
