{{- if .Values.datanodes.enabled }}
  {{- $objects := dict }}
  {{- include "metasrv.read" (list $ $objects "base/datanode/*.yaml") }}
  {{- $set := get $objects "StatefulSet/datanode" }}
  {{- include "metasrv.workload" (list $ $set .Values.image .Values.datanodes.resources) }}
  {{- $_ := set $set.spec "replicas" .Values.datanodes.replicas }}
  {{- $claim := (get $objects "PersistentVolumeClaim/regions").spec }}
  {{- $_ := set $claim.resources.requests "storage" .Values.datanodes.storage }}
  {{- with .Values.storageClass }}{{ $_ := set $claim "storageClassName" . }}{{ end }}
  {{- if .Values.tls.enabled }}
    {{- include "metasrv.patch" (list $ $set "tls-datanode/datanode.yaml") }}
    {{- if .Values.tls.byAddress }}{{ include "metasrv.patch" (list $ $set "tls-by-address/datanode.yaml") }}{{ end }}
  {{- end }}
  {{- include "metasrv.print" (list $ $objects) }}
{{- end }}
