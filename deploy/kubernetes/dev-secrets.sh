#!/bin/sh
# Prints the namespace and the Secrets for overlays/dev-tls and overlays/observe-tls as YAML, with certificates from a new CA.
# Use them only for trials. The script needs metactl and kubectl in PATH, and applies nothing itself:
#
#   deploy/kubernetes/dev-secrets.sh | kubectl apply -f -
#
# Each datanode needs a certificate for its id. DATANODES (default 9) is the highest id that gets one, so it limits scaling.
set -eu

namespace=${NAMESPACE:-metasrv}
datanodes=$(seq "${DATANODES:-9}")
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

# List every host name in full, because clients reject a wildcard such as *.metasrv-peers.
hosts=localhost,127.0.0.1,metasrv,metasrv.$namespace.svc
for number in 0 1 2; do
    hosts=$hosts,metasrv-$number.metasrv-peers,metasrv-$number.metasrv-peers.$namespace.svc
    hosts=$hosts,etcd-$number,etcd-$number.etcd-peers,etcd-$number.etcd-peers.$namespace.svc
done
for number in $datanodes; do
    hosts=$hosts,datanode-$number.datanode-peers,datanode-$number.datanode-peers.$namespace.svc
done
metactl cert dev --directory "$work" --hosts "$hosts" --nodes "$(echo "$datanodes" | paste -s -d , -)" >&2

secret() {
    name=$1
    shift
    kubectl create secret generic "$name" --namespace "$namespace" --dry-run=client -o yaml "$@"
    echo ---
}
holder() {
    secret "$1" --from-file=ca.crt="$work/ca.pem" --from-file=tls.crt="$work/$2.pem" --from-file=tls.key="$work/$2.key"
}
# Use the overlay's own namespace manifest, which sets the Pod Security Standard.
cat "$(dirname "$0")/base/metasrv/namespace.yaml"
echo ---
holder metasrv-tls replica
holder metasrv-admin-tls admin
holder metasrv-scrape-tls frontend
holder etcd-tls etcd
set -- --from-file=ca.crt="$work/ca.pem"
for number in $datanodes; do
    set -- "$@" --from-file="$number.crt=$work/datanode-$number.pem" --from-file="$number.key=$work/datanode-$number.key"
done
secret datanode-tls "$@"
