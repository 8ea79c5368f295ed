{{- with $issuer := .Values.tls.issuer }}
  {{- $objects := dict }}
  {{- include "metasrv.read" (list $ $objects "components/cert-manager/certificates.yaml") }}
  {{- range $objects }}{{ $_ := set .spec.issuerRef "name" $issuer }}{{ end }}
  {{- $domain := print "." $.Release.Namespace ".svc" }}
  {{- $names := list "metasrv" (print "metasrv" $domain) }}
  {{- range $ending := list "" $domain }}
    {{- range until (int $.Values.replicas) }}{{ $names = printf "metasrv-%d.metasrv-peers%s" . $ending | append $names }}{{ end }}
  {{- end }}
  {{- $_ := set (get $objects "Certificate/metasrv").spec "dnsNames" $names }}
  {{- include "metasrv.print" (list $ $objects) }}
{{- end }}
