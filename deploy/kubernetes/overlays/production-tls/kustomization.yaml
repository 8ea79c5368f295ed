# `production` with certificates from cert-manager. Create an Issuer `metasrv` in the namespace, and set your domain in
# components/cert-manager. If etcd uses TLS, add the patch components/tls-etcd/metasrv.yaml. See docs/deploy/containers.md.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: metasrv
resources:
  - ../production
components:
  - ../../components/tls
  - ../../components/cert-manager
  # Add this once all clients support NAME@IP:PORT. Clients built from commit 2e0ff25 do not.
  # - ../../components/tls-by-address
