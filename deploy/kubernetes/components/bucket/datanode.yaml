- {op: test, path: /spec/template/spec/containers/0/env/9/name, value: DATANODE_SHARED}
# An overlay replaces the values of the entries 9 to 11.
- {op: replace, path: /spec/template/spec/containers/0/env/9, value: {name: DATANODE_STORAGE, value: "s3://BUCKET/PREFIX"}}
- {op: add, path: /spec/template/spec/containers/0/env/10, value: {name: DATANODE_STORAGE_ENDPOINT, value: ""}}
- {op: add, path: /spec/template/spec/containers/0/env/11, value: {name: DATANODE_STORAGE_REGION, value: ""}}
# These two fit a memory limit of 512 MiB.
- {op: add, path: /spec/template/spec/containers/0/env/12, value: {name: DATANODE_CACHE, value: 64MiB}}
- {op: add, path: /spec/template/spec/containers/0/env/13, value: {name: DATANODE_WRITE_BUFFER, value: 64MiB}}
- {op: add, path: /spec/template/spec/containers/0/envFrom, value: [{secretRef: {name: datanode-storage}}]}
- {op: replace, path: /spec/template/spec/containers/0/volumeMounts, value: [{name: data, mountPath: /var/lib/datanode}]}
- {op: replace, path: /spec/template/spec/volumes, value: []}
- op: replace
  path: /spec/template/spec/affinity
  value:
    podAntiAffinity:
      preferredDuringSchedulingIgnoredDuringExecution:
        - weight: 100
          podAffinityTerm:
            topologyKey: kubernetes.io/hostname
            labelSelector: {matchLabels: {app.kubernetes.io/name: datanode}}
