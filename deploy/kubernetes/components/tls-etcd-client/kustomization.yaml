# Mutual TLS from the replicas to an etcd of your own, whose endpoints start with https://. The Secret `etcd-client-tls` holds etcd's
# CA and a client certificate for the replicas (ca.crt, tls.crt, tls.key).
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches:
  - path: metasrv.yaml
    target: {kind: StatefulSet, name: metasrv}
