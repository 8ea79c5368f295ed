# `production` with certificates that cert-manager makes and renews: bring an Issuer `metasrv` into the namespace, and put your
# names into components/cert-manager. With an etcd that wants certificates too, add the patch of components/tls-etcd/metasrv.yaml.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: metasrv
resources:
  - ../production
components:
  - ../../components/tls
  - ../../components/cert-manager
  # Add this as soon as all clients understand NAME@IP:PORT, which those of commit 2e0ff25 do not.
  # - ../../components/tls-by-address
