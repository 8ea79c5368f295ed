# Advertise the DNS name, which the certificate lists. components/tls-by-address adds the IP address.
- {op: test, path: /spec/template/spec/containers/0/env/3/name, value: METASRV_ADVERTISE_ADDR}
- {op: replace, path: /spec/template/spec/containers/0/env/3/value, value: "$(METASRV_NAME).metasrv-peers.$(POD_NAMESPACE).svc:3002"}
# Append the variables and volumes, so that the indexes that other patches use stay valid.
- {op: add, path: /spec/template/spec/containers/0/env/-, value: {name: METASRV_TLS_CA, value: /etc/metasrv-tls/ca.crt}}
- {op: add, path: /spec/template/spec/containers/0/env/-, value: {name: METASRV_TLS_CERTIFICATE, value: /etc/metasrv-tls/tls.crt}}
- {op: add, path: /spec/template/spec/containers/0/env/-, value: {name: METASRV_TLS_KEY, value: /etc/metasrv-tls/tls.key}}
- {op: add, path: /spec/template/spec/containers/0/env/-, value: {name: METACTL_TLS_CA, value: /etc/metasrv-tls/ca.crt}}
- {op: add, path: /spec/template/spec/containers/0/env/-, value: {name: METACTL_TLS_CERTIFICATE, value: /etc/metasrv-admin-tls/tls.crt}}
- {op: add, path: /spec/template/spec/containers/0/env/-, value: {name: METACTL_TLS_KEY, value: /etc/metasrv-admin-tls/tls.key}}
- {op: add, path: /spec/template/spec/containers/0/volumeMounts/-, value: {name: tls, mountPath: /etc/metasrv-tls, readOnly: true}}
- {op: add, path: /spec/template/spec/containers/0/volumeMounts/-, value: {name: admin-tls, mountPath: /etc/metasrv-admin-tls, readOnly: true}}
- {op: add, path: /spec/template/spec/volumes/-, value: {name: tls, secret: {secretName: metasrv-tls, defaultMode: 0440}}}
- {op: add, path: /spec/template/spec/volumes/-, value: {name: admin-tls, secret: {secretName: metasrv-admin-tls, optional: true, defaultMode: 0440}}}
# Lets the pod's group read the keys.
- {op: add, path: /spec/template/spec/securityContext/fsGroup, value: 65532}
# The probes use HTTPS. These paths need no client certificate.
- {op: add, path: /spec/template/spec/containers/0/startupProbe/httpGet/scheme, value: HTTPS}
- {op: add, path: /spec/template/spec/containers/0/livenessProbe/httpGet/scheme, value: HTTPS}
- {op: add, path: /spec/template/spec/containers/0/readinessProbe/httpGet/scheme, value: HTTPS}
