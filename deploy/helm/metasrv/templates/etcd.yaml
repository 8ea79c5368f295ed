{{- if not .Values.etcd.endpoints }}
  {{- $objects := dict }}
  {{- include "metasrv.read" (list $ $objects "base/etcd/*.yaml") }}
  {{- $set := get $objects "StatefulSet/etcd" }}
  {{- include "metasrv.workload" (list $ $set .Values.etcd.image .Values.etcd.resources) }}
  {{- $_ := set (first $set.spec.volumeClaimTemplates).spec.resources.requests "storage" .Values.etcd.storage }}
  {{- if .Values.tls.enabled }}{{ include "metasrv.patch" (list $ $set "tls-etcd/etcd.yaml") }}{{ end }}
  {{- if include "metasrv.peerTls" . }}{{ include "metasrv.patch" (list $ $set "tls-etcd-peers/etcd.yaml") }}{{ end }}
  {{- if .Values.separateMachines }}{{ include "metasrv.patch" (list $ $set "separate-machines/etcd.yaml") }}{{ end }}
  {{- include "metasrv.pod" (list $ $set.spec.template.spec "etcd" .Values.etcd) }}
  {{- include "metasrv.print" (list $ $objects) }}
{{- end }}
