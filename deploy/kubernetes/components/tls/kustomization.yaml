# Mutual TLS on the replicas' ports. See docs/deploy/containers.md.
#
# The replicas' certificate is in the Secret `metasrv-tls` (ca.crt, tls.crt, tls.key). When the Secret changes, the replicas load it
# without a restart. The optional Secret `metasrv-admin-tls` lets metactl work in a replica's pod.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches:
  - path: metasrv.yaml
    target: {kind: StatefulSet, name: metasrv}
  # Undoes `components/plaintext`.
  - target: {kind: StatefulSet, name: metasrv}
    patch: |
      apiVersion: apps/v1
      kind: StatefulSet
      metadata: {name: metasrv}
      spec: {template: {spec: {containers: [{name: metasrv, env: [{name: METASRV_ALLOW_PLAINTEXT, $patch: delete}]}]}}}
