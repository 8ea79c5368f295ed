# Add this to `observe` if the replicas use `components/tls`. It needs the Secret `metasrv-scrape-tls` (ca.crt, tls.crt, tls.key) in this
# namespace, with a viewer's certificate.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches:
  - path: servicemonitor.yaml
    target: {kind: ServiceMonitor, name: metasrv}
