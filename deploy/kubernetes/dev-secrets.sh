#!/bin/sh
# The namespace and the Secrets of overlays/dev-tls and overlays/observe-tls, as YAML: an authority of their own, and what it
# signs. To try out with, and for nothing else. Needs metactl and kubectl on the PATH; nothing is applied.
#
#   deploy/kubernetes/dev-secrets.sh | kubectl apply -f -
#
# A datanode's certificate names its id. DATANODES is the highest id that gets one, and so the most that the StatefulSet can be scaled to.
set -eu

namespace=${NAMESPACE:-metasrv}
datanodes=$(seq "${DATANODES:-9}")
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

# Every name by which somebody reaches one of them. A certificate with a pattern for one label of two is not accepted.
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
# The pods' standard of security is set by the namespace that the overlay brings: this one is the same.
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
