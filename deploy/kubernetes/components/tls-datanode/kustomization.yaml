# TLS for the reference datanodes, both to metasrv and on their own port. Add it to `dev` together with `components/tls`.
#
# Each datanode needs a certificate for its id. The Secret `datanode-tls` holds all of them (ca.crt, 1.crt, 1.key, 2.crt, …), so every
# pod can read the other pods' keys. Use this only for trials. In production, give each pod only its own key, for example with
# cert-manager's CSI driver.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches:
  - path: datanode.yaml
    target: {kind: StatefulSet, name: datanode}
