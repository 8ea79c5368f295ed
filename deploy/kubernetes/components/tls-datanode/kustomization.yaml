# TLS for the reference datanodes, both to metasrv and on their own port. Use it together with `components/tls`.
#
# The Secret `datanode-tls` holds a certificate for each id (ca.crt, 1.crt, 1.key, 2.crt, …). A container gets only its own files.
# Kubernetes does not update such mounts, so restart the datanodes after you change the Secret.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches:
  - path: datanode.yaml
    target: {kind: StatefulSet, name: datanode}
  # Undoes `components/plaintext`.
  - target: {kind: StatefulSet, name: datanode}
    patch: |
      apiVersion: apps/v1
      kind: StatefulSet
      metadata: {name: datanode}
      spec: {template: {spec: {containers: [{name: datanode, env: [{name: DATANODE_ALLOW_PLAINTEXT, $patch: delete}]}]}}}
