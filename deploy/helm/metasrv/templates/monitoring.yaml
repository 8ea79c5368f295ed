{{- if .Values.monitoring.enabled }}
  {{- $metadata := dict "name" "metasrv-dashboard" "labels" (dict "grafana_dashboard" "1") }}
  {{- $data := dict "metasrv.json" (.Files.Get "dashboard.json") }}
  {{- $objects := dict "dashboard" (dict "apiVersion" "v1" "kind" "ConfigMap" "metadata" $metadata "data" $data) }}
  {{- include "metasrv.read" (list $ $objects "overlays/observe/*.yaml") }}
  {{- range $objects }}{{ $_ := merge .metadata.labels $.Values.monitoring.labels }}{{ end }}
  {{- if .Values.tls.enabled }}
    {{- include "metasrv.patch" (list $ (get $objects "ServiceMonitor/metasrv") "tls-observe/servicemonitor.yaml") }}
  {{- end }}
  {{- include "metasrv.print" (list $ $objects) }}
{{- end }}
