- {op: add, path: /spec/template/spec/containers/0/env/-, value: {name: METASRV_ETCD_TLS_CA, value: /etc/etcd-tls/ca.crt}}
- {op: add, path: /spec/template/spec/containers/0/env/-, value: {name: METASRV_ETCD_TLS_CERTIFICATE, value: /etc/etcd-tls/tls.crt}}
- {op: add, path: /spec/template/spec/containers/0/env/-, value: {name: METASRV_ETCD_TLS_KEY, value: /etc/etcd-tls/tls.key}}
- {op: add, path: /spec/template/spec/containers/0/volumeMounts/-, value: {name: etcd-tls, mountPath: /etc/etcd-tls, readOnly: true}}
- {op: add, path: /spec/template/spec/volumes/0, value: {name: etcd-tls, secret: {secretName: etcd-client-tls, defaultMode: 0440}}}
# Lets the pod's group read the key.
- {op: add, path: /spec/template/spec/securityContext/fsGroup, value: 65532}
