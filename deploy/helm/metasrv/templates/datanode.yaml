{{- if .Values.datanodes.enabled }}
  {{- $objects := dict }}
  {{- include "metasrv.read" (list $ $objects "base/datanode/*.yaml") }}
  {{- $set := get $objects "StatefulSet/datanode" }}
  {{- include "metasrv.workload" (list $ $set .Values.image .Values.datanodes.resources) }}
  {{- $_ := set $set.spec "replicas" .Values.datanodes.replicas }}
  {{- $claim := (get $objects "PersistentVolumeClaim/regions").spec }}
  {{- $_ := set $claim.resources.requests "storage" .Values.datanodes.storage }}
  {{- with .Values.storageClass }}{{ $_ := set $claim "storageClassName" . }}{{ end }}
  {{- $bucket := .Values.datanodes.bucket | default dict }}
  {{- if $bucket.url }}
    {{- if lookup "v1" "PersistentVolumeClaim" .Release.Namespace "regions" }}
      {{- fail (printf "datanodes.bucket.url cannot be set: the regions in the namespace %s are on the volume claim 'regions', and would not move to the bucket. Install a new cluster with --namespace NEW --create-namespace, and copy the keys through the API" .Release.Namespace) }}
    {{- end }}
    {{- $_ := unset $objects "PersistentVolumeClaim/regions" }}
    {{- include "metasrv.patch" (list $ $set "bucket/datanode.yaml") }}
    {{- $container := first $set.spec.template.spec.containers }}
    {{- $values := dict "STORAGE" $bucket.url "STORAGE_ENDPOINT" $bucket.endpoint "STORAGE_REGION" $bucket.region "CACHE" $bucket.cache "WRITE_BUFFER" $bucket.writeBuffer }}
    {{- range $variable := $container.env }}
      {{- with get $values (trimPrefix "DATANODE_" $variable.name) }}{{ $_ := set $variable "value" . }}{{ end }}
    {{- end }}
    {{- with $bucket.secret }}{{ $_ := set (first $container.envFrom).secretRef "name" . }}{{ end }}
    {{- $server := urlParse ($bucket.endpoint | default "https://aws") }}
    {{- $port := regexFind ":[0-9]+$" $server.host | trimPrefix ":" | default (eq $server.scheme "http" | ternary "80" "443") | atoi }}
    {{- $policy := (get $objects "NetworkPolicy/datanode").spec }}
    {{- $_ := dict "ports" (list (dict "protocol" "TCP" "port" $port)) | append $policy.egress | set $policy "egress" }}
    {{- if and $bucket.roleArn $bucket.podIdentity }}{{ fail "set only one of datanodes.bucket.roleArn and datanodes.bucket.podIdentity" }}{{ end }}
    {{- if or $bucket.roleArn $bucket.podIdentity }}{{ $_ := unset $container "envFrom" }}{{ end }}
    {{- with $bucket.roleArn }}
      {{- $_ := set (get $objects "ServiceAccount/datanode").metadata "annotations" (dict "eks.amazonaws.com/role-arn" .) }}
      {{- /* The port of STS. */}}
      {{- $_ := dict "ports" (list (dict "protocol" "TCP" "port" 443)) | append $policy.egress | uniq | set $policy "egress" }}
    {{- end }}
    {{- if $bucket.podIdentity }}
      {{- $agent := list (dict "ipBlock" (dict "cidr" "169.254.170.23/32")) (dict "ipBlock" (dict "cidr" "fd00:ec2::23/128")) }}
      {{- $_ := dict "to" $agent "ports" (list (dict "protocol" "TCP" "port" 80)) | append $policy.egress | set $policy "egress" }}
    {{- end }}
    {{- $mode := ($bucket.sweep | default (dict "mode" "off")).mode | toString }}
    {{- $had := lookup "batch/v1" "CronJob" .Release.Namespace "datanode-sweep" }}
    {{- if or (has $mode (list "on" "true")) (and (eq $mode "auto") (or .Release.IsInstall $had)) }}
      {{- include "metasrv.sweep" (list $ $objects $set) }}
    {{- end }}
  {{- else if $bucket.endpoint }}
    {{- fail "datanodes.bucket.endpoint needs datanodes.bucket.url" }}
  {{- end }}
  {{- if .Values.tls.enabled }}
    {{- include "metasrv.patch" (list $ $set "tls-datanode/datanode.yaml") }}
    {{- if .Values.tls.byAddress }}{{ include "metasrv.patch" (list $ $set "tls-by-address/datanode.yaml") }}{{ end }}
  {{- else }}
    {{- include "metasrv.patch" (list $ $set "plaintext/datanode.yaml") }}
  {{- end }}
  {{- with .Values.datanodes.maxRegions }}
    {{- $container := first $set.spec.template.spec.containers }}
    {{- $_ := dict "name" "DATANODE_MAX_REGIONS" "value" (int64 . | toString) | append $container.env | set $container "env" }}
  {{- end }}
  {{- include "metasrv.pod" (list $ $set.spec.template.spec "datanode" .Values.datanodes) }}
  {{- include "metasrv.print" (list $ $objects) }}
{{- end }}
