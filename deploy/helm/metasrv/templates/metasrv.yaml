{{- include "metasrv.checkTls" . }}
{{- $objects := dict }}
{{- include "metasrv.read" (list $ $objects "base/metasrv/*.yaml") }}
{{- $set := get $objects "StatefulSet/metasrv" }}
{{- $pod := $set.spec.template.spec }}
{{- $container := first $pod.containers }}
{{- include "metasrv.workload" (list $ $set .Values.image .Values.resources) }}
{{- $_ := set $set.spec "replicas" .Values.replicas }}
{{- if .Values.separateMachines }}{{ include "metasrv.patch" (list $ $set "separate-machines/metasrv.yaml") }}{{ end }}

{{- $file := dict "metasrv.toml" (.Files.Get "kubernetes/base/metasrv/metasrv.toml") }}
{{- $_ := include "metasrv.configMap" (list $objects "metasrv-config" $file) | set (first $pod.volumes).configMap "name" }}
{{- if not .Values.tls.enabled }}{{ include "metasrv.patch" (list $ $set "plaintext/metasrv.yaml") }}{{ end }}
{{- $settings := deepCopy (.Values.settings | default dict) }}
{{- if not .Values.tls.enabled }}{{ $_ := unset $settings "allow-plaintext" }}{{ end }}
{{- range $name, $value := $settings }}
  {{- $variable := dict "name" (print "METASRV_" (upper $name | replace "-" "_")) "value" (kindIs "string" $value | ternary $value (toJson $value)) }}
  {{- $_ := append $container.env $variable | set $container "env" }}
{{- end }}

{{- $own := "http://etcd-0:2379,http://etcd-1:2379,http://etcd-2:2379" | replace "http" (ternary "https" "http" .Values.tls.enabled) }}
{{- $endpoints := join "," .Values.etcd.endpoints | default $own }}
{{- range $container.env }}
  {{- if eq .name "METASRV_ETCD_ENDPOINTS" }}
    {{- $_ := include "metasrv.configMap" (list $objects "metasrv-etcd" (dict "endpoints" $endpoints)) | set .valueFrom.configMapKeyRef "name" }}
  {{- end }}
{{- end }}
{{- $policy := (get $objects "NetworkPolicy/metasrv").spec }}
{{- range without (regexFindAll ":[0-9]+," (print $endpoints "," | replace "/" "") -1 | uniq) ":2379," }}
  {{- $_ := dict "ports" (list (dict "protocol" "TCP" "port" (trimAll ":," . | atoi))) | append $policy.egress | set $policy "egress" }}
{{- end }}
{{- range without (regexFindAll ":[0-9]+$" (get $settings "otlp-endpoint" | toString) -1) ":4317" }}
  {{- $_ := dict "ports" (list (dict "protocol" "TCP" "port" (trimPrefix ":" . | atoi))) | append $policy.egress | set $policy "egress" }}
{{- end }}

{{- if .Values.tls.enabled }}
  {{- include "metasrv.patch" (list $ $set "tls/metasrv.yaml") }}
  {{- if .Values.tls.byAddress }}{{ include "metasrv.patch" (list $ $set "tls-by-address/metasrv.yaml") }}{{ end }}
{{- end }}
{{- if contains "https://" $endpoints }}
  {{- $secret := "etcd-tls" }}
  {{- if .Values.etcd.endpoints }}
    {{- $secret = .Values.etcd.clientSecret | default "metasrv-tls" }}
    {{- if not (and .Values.tls.enabled (eq $secret "metasrv-tls")) }}
      {{- $cure := "It needs the ca.crt of your etcd, and a client's tls.crt and tls.key. To present the replicas' own certificate, add --set etcd.clientSecret=metasrv-tls" }}
      {{- include "metasrv.requireSecret" (list $ $secret (list "ca.crt" "tls.crt" "tls.key") $cure) }}
    {{- end }}
  {{- end }}
  {{- include "metasrv.patch" (list $ $set "tls-etcd-client/metasrv.yaml") }}
  {{- $_ := set (first $pod.volumes).secret "secretName" $secret }}
{{- end }}
{{- include "metasrv.pod" (list $ $pod "metasrv" dict) }}
{{- include "metasrv.print" (list $ $objects) }}
