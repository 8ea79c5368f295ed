# After `components/tls`: pods advertise NAME@IP:PORT, so that clients dial the address and check the name. Without it, DNS caches hide a new
# pod for half a minute. Every client has to understand that form first: docs/kubernetes.md.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches:
  - path: metasrv.yaml
    target: {kind: StatefulSet, name: metasrv}
  - path: datanode.yaml
    target: {kind: StatefulSet, name: datanode}
