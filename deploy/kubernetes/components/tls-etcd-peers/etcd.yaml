- {op: test, path: /spec/template/spec/containers/0/args/4, value: "--listen-peer-urls=http://0.0.0.0:2380"}
- {op: replace, path: /spec/template/spec/containers/0/args/4, value: "--listen-peer-urls=https://0.0.0.0:2380"}
- {op: test, path: /spec/template/spec/containers/0/args/5, value: "--initial-advertise-peer-urls=http://$(POD_NAME):2380"}
- {op: replace, path: /spec/template/spec/containers/0/args/5, value: "--initial-advertise-peer-urls=https://$(POD_NAME):2380"}
- op: test
  path: /spec/template/spec/containers/0/args/6
  value: --initial-cluster=etcd-0=http://etcd-0:2380,etcd-1=http://etcd-1:2380,etcd-2=http://etcd-2:2380
- op: replace
  path: /spec/template/spec/containers/0/args/6
  value: --initial-cluster=etcd-0=https://etcd-0:2380,etcd-1=https://etcd-1:2380,etcd-2=https://etcd-2:2380
- {op: add, path: /spec/template/spec/containers/0/args/-, value: "--peer-trusted-ca-file=/etc/etcd-tls/ca.crt"}
- {op: add, path: /spec/template/spec/containers/0/args/-, value: "--peer-cert-file=/etc/etcd-tls/tls.crt"}
- {op: add, path: /spec/template/spec/containers/0/args/-, value: "--peer-key-file=/etc/etcd-tls/tls.key"}
- {op: add, path: /spec/template/spec/containers/0/args/-, value: "--peer-client-cert-auth"}
# A member connects from its pod's address, but the names in its certificate resolve to Services. etcd still verifies the CA.
- {op: add, path: /spec/template/spec/containers/0/args/-, value: "--experimental-peer-skip-client-san-verification"}
# Records the choice on the volumes. The template is immutable, so Kubernetes refuses to switch an existing etcd.
- {op: add, path: /spec/volumeClaimTemplates/0/metadata/annotations, value: {metasrv/peer-tls: "true"}}
