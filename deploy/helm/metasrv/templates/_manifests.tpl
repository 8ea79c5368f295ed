{{/* The chart reads the manifests and patches of deploy/kubernetes, so that each stands once. These helpers change what they are given. */}}

{{/* (list $ OBJECTS PATTERN): puts the objects of some files into a dict, by "KIND/NAME". */}}
{{- define "metasrv.read" }}
  {{- $objects := index . 1 }}
  {{- range (first .).Files.Glob (print "kubernetes/" (last .)) }}
    {{- range splitList "\n---\n" (toString .) }}
      {{- $object := fromYaml . }}
      {{- if not (has $object.kind (list "Kustomization" "Namespace")) }}
        {{- $_ := set $objects (print $object.kind "/" $object.metadata.name) $object }}
      {{- end }}
    {{- end }}
  {{- end }}
{{- end }}

{{/* (list $ OBJECT FILE): applies a JSON patch of components/. A path has no escaped characters. */}}
{{- define "metasrv.patch" }}
  {{- range $step := (first .).Files.Get (print "kubernetes/components/" (last .)) | fromYamlArray }}
    {{- $path := splitList "/" $step.path | rest }}
    {{- $at := index $ 1 }}
    {{- $above := dict }}
    {{- range initial $path }}
      {{- $above = $at }}
      {{- $at = index $at (kindIs "slice" $at | ternary (atoi .) .) }}
    {{- end }}
    {{- if eq $step.op "test" }}
    {{- else if eq $step.op "remove" }}
      {{- $_ := unset $at (last $path) }}
    {{- else if kindIs "map" $at }}
      {{- $_ := set $at (last $path) $step.value }}
    {{- else if eq (last $path) "-" }}
      {{- $_ := append $at $step.value | set $above (initial $path | last) }}
    {{- else }}
      {{- $index := last $path | atoi }}
      {{- $_ := concat (slice $at 0 $index) (list $step.value) (slice $at (eq $step.op "add" | ternary $index (add1 $index))) | set $above (initial $path | last) }}
    {{- end }}
  {{- end }}
{{- end }}

{{/* (list $ STATEFULSET IMAGE RESOURCES): what all workloads have. */}}
{{- define "metasrv.workload" }}
  {{- $values := (first .).Values }}
  {{- $spec := (index . 1).spec }}
  {{- $container := first $spec.template.spec.containers }}
  {{- $_ := set $container "image" (print (index . 2).repository ":" (index . 2).tag) }}
  {{- $_ := set $container "resources" (last .) }}
  {{- $_ := set $spec.template.metadata.labels "app.kubernetes.io/part-of" "metasrv" }}
  {{- with $values.imagePullSecrets }}{{ $_ := set $spec.template.spec "imagePullSecrets" . }}{{ end }}
  {{- range $claim := $spec.volumeClaimTemplates }}
    {{- $_ := set $claim.metadata "labels" (dict "app.kubernetes.io/part-of" "metasrv") }}
    {{- with $values.storageClass }}{{ $_ := set $claim.spec "storageClassName" . }}{{ end }}
  {{- end }}
{{- end }}

{{/* (list $ POD NAME OWN): applies the values for scheduling and security contexts, after all patches. OWN overrides the top level. */}}
{{- define "metasrv.pod" }}
  {{- $values := (first .).Values }}
  {{- $pod := index . 1 }}
  {{- $value := dict }}
  {{- range list "nodeSelector" "tolerations" "topologySpreadConstraints" "priorityClassName" "affinity" "podSecurityContext" "securityContext" }}
    {{- $_ := get (hasKey (last $) . | ternary (last $) $values) . | default dict | deepCopy | set $value . }}
  {{- end }}
  {{- /* A constraint counts only the pods that its selector matches, and none without one. */}}
  {{- range $value.topologySpreadConstraints }}
    {{- $_ := .labelSelector | default (dict "matchLabels" (dict "app.kubernetes.io/name" (index $ 2))) | set . "labelSelector" }}
  {{- end }}
  {{- range $name, $it := omit $value "affinity" "podSecurityContext" "securityContext" }}
    {{- if $it }}{{ $_ := set $pod $name $it }}{{ end }}
  {{- end }}
  {{- /* The pod's own terms stay. They keep replicas apart, and the datanodes of a shared volume together. */}}
  {{- range $kind, $terms := $value.affinity }}
    {{- range $name, $own := dig "affinity" $kind dict $pod }}
      {{- $_ := get $terms $name | default list | concat $own | set $terms $name }}
    {{- end }}
    {{- $_ := set ($pod.affinity | default dict) $kind $terms | set $pod "affinity" }}
  {{- end }}
  {{- if eq (toString $values.fixedUserIds) "false" }}
    {{- range list "runAsUser" "runAsGroup" "fsGroup" }}{{ $_ := unset $pod.securityContext . }}{{ end }}
  {{- end }}
  {{- range $name, $context := dict "podSecurityContext" $pod.securityContext "securityContext" (first $pod.containers).securityContext }}
    {{- range $field, $it := get $value $name }}
      {{- if kindIs "invalid" $it }}{{ $_ := unset $context $field }}{{ else }}{{ $_ := set $context $field $it }}{{ end }}
    {{- end }}
  {{- end }}
{{- end }}

{{/* (list OBJECTS NAME DATA): adds a ConfigMap and returns its name, which ends with a hash so that a change restarts the pods. */}}
{{- define "metasrv.configMap" }}
  {{- $name := print (index . 1) "-" (last . | toJson | sha256sum | trunc 10) }}
  {{- $_ := set (first .) $name (dict "apiVersion" "v1" "kind" "ConfigMap" "metadata" (dict "name" $name) "data" (last .)) }}
  {{- $name }}
{{- end }}

{{/* (list $ OBJECTS): prints them. */}}
{{- define "metasrv.print" }}
  {{- range last . }}
    {{- $_ := merge .metadata (dict "namespace" (first $).Release.Namespace "labels" (dict "app.kubernetes.io/part-of" "metasrv")) }}
---
{{ toYaml . }}
  {{- end }}
{{ end }}
