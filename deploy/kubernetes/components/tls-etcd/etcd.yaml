- {op: test, path: /spec/template/spec/containers/0/args/2, value: "--listen-client-urls=http://0.0.0.0:2379"}
- {op: replace, path: /spec/template/spec/containers/0/args/2, value: "--listen-client-urls=https://0.0.0.0:2379"}
- {op: test, path: /spec/template/spec/containers/0/args/3, value: "--advertise-client-urls=http://$(POD_NAME):2379"}
- {op: replace, path: /spec/template/spec/containers/0/args/3, value: "--advertise-client-urls=https://$(POD_NAME):2379"}
- {op: add, path: /spec/template/spec/containers/0/args/-, value: "--trusted-ca-file=/etc/etcd-tls/ca.crt"}
- {op: add, path: /spec/template/spec/containers/0/args/-, value: "--cert-file=/etc/etcd-tls/tls.crt"}
- {op: add, path: /spec/template/spec/containers/0/args/-, value: "--key-file=/etc/etcd-tls/tls.key"}
- {op: add, path: /spec/template/spec/containers/0/args/-, value: "--client-cert-auth"}
# The kubelet has no certificate, so it probes a plain port. That port serves only health and metrics, and the NetworkPolicy blocks it.
- {op: add, path: /spec/template/spec/containers/0/args/-, value: "--listen-metrics-urls=http://0.0.0.0:2381"}
- {op: add, path: /spec/template/spec/containers/0/ports/-, value: {name: health, containerPort: 2381}}
- {op: replace, path: /spec/template/spec/containers/0/startupProbe/httpGet/port, value: health}
- {op: replace, path: /spec/template/spec/containers/0/livenessProbe/httpGet/port, value: health}
- {op: replace, path: /spec/template/spec/containers/0/readinessProbe/httpGet/port, value: health}
- {op: add, path: /spec/template/spec/containers/0/volumeMounts/-, value: {name: tls, mountPath: /etc/etcd-tls, readOnly: true}}
# Only root and the pod's fsGroup can read the keys.
- {op: add, path: /spec/template/spec/volumes, value: [{name: tls, secret: {secretName: etcd-tls, defaultMode: 0440}}]}
# For etcdctl in the pod: kubectl exec etcd-0 -- etcdctl member list
- {op: add, path: /spec/template/spec/containers/0/env/-, value: {name: ETCDCTL_ENDPOINTS, value: "https://localhost:2379"}}
- {op: add, path: /spec/template/spec/containers/0/env/-, value: {name: ETCDCTL_CACERT, value: /etc/etcd-tls/ca.crt}}
- {op: add, path: /spec/template/spec/containers/0/env/-, value: {name: ETCDCTL_CERT, value: /etc/etcd-tls/tls.crt}}
- {op: add, path: /spec/template/spec/containers/0/env/-, value: {name: ETCDCTL_KEY, value: /etc/etcd-tls/tls.key}}
