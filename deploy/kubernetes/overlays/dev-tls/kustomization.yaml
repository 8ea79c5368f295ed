# `dev` with mutual TLS on all connections, except those between etcd members.
#
#   deploy/kubernetes/dev-secrets.sh | kubectl apply -f -      # once: creates a CA and the certificates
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
