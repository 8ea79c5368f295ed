{{/* (list $ OBJECTS STATEFULSET): adds the CronJob that sweeps the bucket. Its pod has the datanodes' settings and permissions. */}}
{{- define "metasrv.sweep" }}
  {{- $values := (first .).Values }}
  {{- $objects := index . 1 }}
  {{- $sweep := $values.datanodes.bucket.sweep }}
  {{- $datanode := (last .).spec.template.spec | deepCopy }}
  {{- $container := pick (first $datanode.containers) "image" "command" "envFrom" "resources" "securityContext" }}
  {{- $env := list }}
  {{- range (first $datanode.containers).env }}
    {{- if regexMatch "^DATANODE_(METASRV|STORAGE)" .name }}{{ $env = append $env . }}{{ end }}
  {{- end }}
  {{- $pod := pick $datanode "serviceAccountName" "automountServiceAccountToken" "enableServiceLinks" "securityContext" "imagePullSecrets" }}
  {{- if $values.tls.enabled }}
    {{- if not $values.tls.issuer }}
      {{- $cure := "The sweep needs it. Create it, or add --set datanodes.bucket.sweep.mode=off" }}
      {{- include "metasrv.requireSecret" (list (first .) "metasrv-admin-tls" (list "tls.crt" "tls.key") $cure) }}
    {{- end }}
    {{- range $name, $file := dict "CA" "ca.crt" "CERTIFICATE" "tls.crt" "KEY" "tls.key" }}
      {{- $env = append $env (dict "name" (print "DATANODE_TLS_" $name) "value" (print "/etc/metasrv-admin-tls/" $file)) }}
    {{- end }}
    {{- $ca := dict "name" "metasrv-tls" "items" (list (dict "key" "ca.crt" "path" "ca.crt")) }}
    {{- $own := dict "name" "metasrv-admin-tls" "items" (list (dict "key" "tls.crt" "path" "tls.crt") (dict "key" "tls.key" "path" "tls.key")) }}
    {{- $_ := set $pod "volumes" (list (dict "name" "tls" "projected" (dict "defaultMode" 288 "sources" (list (dict "secret" $ca) (dict "secret" $own))))) }}
    {{- $_ := set $container "volumeMounts" (list (dict "name" "tls" "mountPath" "/etc/metasrv-admin-tls" "readOnly" true)) }}
  {{- end }}
  {{- $_ := merge $container (dict "name" "sweep" "env" $env "args" (list "storage" "sweep" "--yes" "--keep" $sweep.keep)) }}
  {{- $_ := merge $pod (dict "restartPolicy" "Never" "containers" (list $container)) }}
  {{- /* Terms about other pods are meant for the datanodes. They could leave the sweep without any machine. */}}
  {{- $affinity := (hasKey $values.datanodes "affinity" | ternary $values.datanodes $values).affinity | default dict }}
  {{- $own := set (deepCopy $values.datanodes) "affinity" (pick $affinity "nodeAffinity") }}
  {{- include "metasrv.pod" (list (first .) $pod "datanode-sweep" $own) }}
  {{- $labels := dict "app.kubernetes.io/name" "datanode-sweep" }}
  {{- $template := dict "metadata" (dict "labels" (merge (dict "metasrv/client" "true") $labels)) "spec" $pod }}
  {{- $job := dict "spec" (dict "backoffLimit" 2 "activeDeadlineSeconds" 43200 "template" $template) }}
  {{- $spec := dict "schedule" $sweep.schedule "concurrencyPolicy" "Forbid" "jobTemplate" $job }}
  {{- $_ := set $objects "CronJob/datanode-sweep" (dict "apiVersion" "batch/v1" "kind" "CronJob" "metadata" (dict "name" "datanode-sweep" "labels" (deepCopy $labels)) "spec" $spec) }}
  {{- $policy := get $objects "NetworkPolicy/datanode" | deepCopy }}
  {{- $_ := set $policy "metadata" (dict "name" "datanode-sweep" "labels" (deepCopy $labels)) }}
  {{- $_ := set $policy.spec "podSelector" (dict "matchLabels" $labels) }}
  {{- $_ := unset $policy.spec "ingress" }}
  {{- $_ := set $objects "NetworkPolicy/datanode-sweep" $policy }}
{{- end }}
