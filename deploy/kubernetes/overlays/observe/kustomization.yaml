# A ServiceMonitor, alert rules and a dashboard for the Prometheus operator. Apply this in addition to `dev` or `s3`.
# With TLS, as in `production`, apply `observe-tls` instead.
#
#   kubectl apply -k deploy/kubernetes/overlays/observe
#
# Prometheus silently ignores objects that lack the labels that it selects. The chart kube-prometheus-stack selects the label `release`,
# whose value is that chart's release name. Set your label below. This command shows it:
#
#   kubectl get prometheus --all-namespaces -o jsonpath='{.items[*].spec.serviceMonitorSelector}'
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: metasrv
resources:
  - servicemonitor.yaml
  - prometheusrule.yaml
  - ../../../grafana
labels:
  - pairs:
      app.kubernetes.io/part-of: metasrv
      release: kube-prometheus-stack
