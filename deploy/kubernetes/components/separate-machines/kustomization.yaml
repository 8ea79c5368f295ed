# Gives each replica and each member of the included etcd a machine of its own, because two on one machine would fail together. A pod
# stays Pending until such a machine is available.
#
# Separate zones are only preferred. Requiring them would keep all pods off machines without a zone label.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches:
  - path: metasrv.yaml
    target: {kind: StatefulSet, name: metasrv}
  - path: etcd.yaml
    target: {kind: StatefulSet, name: etcd}
