# `dev` with certificates on both sides of every connection, but those between the members of etcd.
#
#   deploy/kubernetes/dev-secrets.sh | kubectl apply -f -      # once: an authority of its own, and what it signs
#   kubectl apply -k deploy/kubernetes/overlays/dev-tls
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - ../dev
components:
  - ../../components/tls
  - ../../components/tls-etcd
  - ../../components/tls-datanode
  - ../../components/tls-by-address
