# Mutual TLS on the replicas' ports. See docs/deploy/containers.md. Add it to `dev` or `production`:
#
#   components: [../../components/tls]
#
# The replicas' certificate is in the Secret `metasrv-tls` (ca.crt, tls.crt, tls.key). When the Secret changes, the replicas load it
# without a restart. The Secret `metasrv-admin-tls` is optional. If it exists, anyone who may run `kubectl exec` in a replica's pod can
# use metactl there with full rights.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches:
  - path: metasrv.yaml
    target: {kind: StatefulSet, name: metasrv}
