# `dev` with mutual TLS on all connections. Create the Secrets first. See docs/deploy/containers.md.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - ../dev
components:
  - ../../components/tls
  - ../../components/tls-etcd
  - ../../components/tls-etcd-peers
  - ../../components/tls-datanode
  - ../../components/tls-by-address
