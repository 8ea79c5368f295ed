# Mutual TLS between the members of the included etcd. List it after `components/tls-etcd`. etcd stores its members' URLs, so only a
# new etcd can get this component.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches:
  - path: etcd.yaml
    target: {kind: StatefulSet, name: etcd}
