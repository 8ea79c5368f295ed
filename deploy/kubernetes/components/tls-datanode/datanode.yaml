- {op: test, path: /spec/template/spec/containers/0/env/7/name, value: DATANODE_ADVERTISE_ADDR}
- {op: replace, path: /spec/template/spec/containers/0/env/7/value, value: "$(POD_NAME).datanode-peers.$(POD_NAMESPACE).svc:4001"}
- {op: add, path: /spec/template/spec/containers/0/env/-, value: {name: DATANODE_TLS_CA, value: /etc/datanode-tls/ca.crt}}
- {op: add, path: /spec/template/spec/containers/0/env/-, value: {name: DATANODE_TLS_CERTIFICATE, value: /etc/datanode-tls/tls.crt}}
- {op: add, path: /spec/template/spec/containers/0/env/-, value: {name: DATANODE_TLS_KEY, value: /etc/datanode-tls/tls.key}}
# Single files, so that no datanode can read the key of another.
- op: add
  path: /spec/template/spec/containers/0/volumeMounts/-
  value: {name: tls, mountPath: /etc/datanode-tls/ca.crt, subPath: ca.crt, readOnly: true}
- op: add
  path: /spec/template/spec/containers/0/volumeMounts/-
  value: {name: tls, mountPath: /etc/datanode-tls/tls.crt, subPathExpr: $(DATANODE_NODE_ID).crt, readOnly: true}
- op: add
  path: /spec/template/spec/containers/0/volumeMounts/-
  value: {name: tls, mountPath: /etc/datanode-tls/tls.key, subPathExpr: $(DATANODE_NODE_ID).key, readOnly: true}
# Only root and the pod's fsGroup can read the keys.
- {op: add, path: /spec/template/spec/volumes/-, value: {name: tls, secret: {secretName: datanode-tls, defaultMode: 0440}}}
# The kubelet's gRPC probes do not support TLS, so these probes run `datanode health` instead.
- {op: remove, path: /spec/template/spec/containers/0/startupProbe/grpc}
- {op: add, path: /spec/template/spec/containers/0/startupProbe/exec, value: {command: [datanode, health, --live]}}
- {op: remove, path: /spec/template/spec/containers/0/livenessProbe/grpc}
- {op: add, path: /spec/template/spec/containers/0/livenessProbe/exec, value: {command: [datanode, health, --live]}}
