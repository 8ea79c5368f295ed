{{/* Checks against the objects in the namespace. They need `lookup`, so `helm template` skips them. */}}

{{/* (list $ NAME FILES CURE): fails unless a Secret has these files. */}}
{{- define "metasrv.requireSecret" }}
  {{- $namespace := (first .).Release.Namespace }}
  {{- $name := index . 1 }}
  {{- /* With a connection, even a namespace that does not exist has a list. */}}
  {{- if lookup "v1" "ServiceAccount" $namespace "" }}
    {{- $secret := lookup "v1" "Secret" $namespace $name }}
    {{- if not $secret }}
      {{- fail (printf "the namespace %s has no Secret %s. %s. See docs/deploy/containers.md" $namespace $name (last .)) }}
    {{- end }}
    {{- range index . 2 }}
      {{- if not (hasKey ($secret.data | default dict) .) }}
        {{- fail (printf "the Secret %s has no file %s. %s. See docs/deploy/containers.md" $name . (last $)) }}
      {{- end }}
    {{- end }}
  {{- end }}
{{- end }}

{{/* $: returns "true" if the members of the included etcd use TLS between them. Existing volumes overrule the value. */}}
{{- define "metasrv.peerTls" }}
  {{- $isOn := and .Values.tls.enabled (ne (toString .Values.etcd.peerTls) "false") }}
  {{- range until 3 }}
    {{- with lookup "v1" "PersistentVolumeClaim" $.Release.Namespace (print "data-etcd-" .) }}
      {{- $isOn = hasKey (.metadata.annotations | default dict) "metasrv/peer-tls" }}
    {{- end }}
  {{- end }}
  {{- if $isOn }}true{{ end }}
{{- end }}

{{/* $: fails if the release would switch TLS in running replicas, or lacks a Secret that its pods mount. */}}
{{- define "metasrv.checkTls" }}
  {{- $tls := .Values.tls }}
  {{- $namespace := .Release.Namespace }}
  {{- $hasEtcd := not .Values.etcd.endpoints }}
  {{- with lookup "apps/v1" "StatefulSet" $namespace "metasrv" }}
    {{- $had := false }}
    {{- range .spec.template.spec.volumes }}{{ $had = or $had (eq .name "tls") }}{{ end }}
    {{- if ne $had $tls.enabled }}
      {{- fail (printf "the replicas in the namespace %s run %s TLS, and a rolling update cannot change that. Add --set tls.enabled=%t, or see docs/deploy/containers.md#turn-on-tls" $namespace (ternary "with" "without" $had) $had) }}
    {{- end }}
  {{- end }}
  {{- if $tls.enabled }}
    {{- $files := list "ca.crt" "tls.crt" "tls.key" }}
    {{- $init := printf "Create the Secrets with `metactl cert kubernetes init --namespace %s | kubectl create --save-config -f -`. For a trial without TLS, add --set tls.enabled=false" $namespace }}
    {{- if not $tls.issuer }}{{ include "metasrv.requireSecret" (list . "metasrv-tls" $files $init) }}{{ end }}
    {{- $cure := ternary "Create it yourself, because cert-manager does not" "Run `metactl cert kubernetes renew | kubectl apply -f -`" (not (empty $tls.issuer)) }}
    {{- if $hasEtcd }}{{ include "metasrv.requireSecret" (list . "etcd-tls" $files $cure) }}{{ end }}
    {{- if .Values.datanodes.enabled }}
      {{- $count := int .Values.datanodes.replicas }}
      {{- $files = list "ca.crt" }}
      {{- range until $count }}{{ $files = concat $files (list (print (add1 .) ".crt") (print (add1 .) ".key")) }}{{ end }}
      {{- include "metasrv.requireSecret" (list . "datanode-tls" $files (replace "renew" (print "renew --datanodes " $count) $cure)) }}
    {{- end }}
  {{- else if $tls.issuer }}
    {{- fail "tls.issuer needs tls.enabled=true" }}
  {{- else if and $hasEtcd (include "metasrv.peerTls" .) }}
    {{- fail (printf "etcd's volumes in the namespace %s were created with TLS, which its members cannot stop using. Add --set tls.enabled=true" $namespace) }}
  {{- end }}
{{- end }}
