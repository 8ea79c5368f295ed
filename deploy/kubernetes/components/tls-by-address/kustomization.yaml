# Makes pods advertise NAME@IP:PORT, so that clients connect to the IP address and verify the name. Without it, DNS caches can hide a
# replaced pod for 30 s. List it after `components/tls`, and only if all clients support this form. See docs/deploy/containers.md.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches:
  - path: metasrv.yaml
    target: {kind: StatefulSet, name: metasrv}
  - path: datanode.yaml
    target: {kind: StatefulSet, name: datanode}
