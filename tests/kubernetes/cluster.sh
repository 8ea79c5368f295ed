#!/bin/bash
# Runs a command beside a new Kubernetes cluster, with kubectl on its PATH. It needs root, and the containerd that comes with Docker.
#
#   cluster.sh DIRECTORY COMMAND…       DIRECTORY has programs/ and images.tar; the cluster's files and logs go to DIRECTORY/run
#
#   NODES=3          machines, each with a kubelet, a containerd and a kube-proxy. Killing the process in run/node-N/pid is its power failure
#   FAMILIES="4 6"   of pods and Services: 4, 6, or both, the first one being the primary
#   DNS_CACHE=30     seconds for which CoreDNS keeps an answer, as with kubeadm; 0 for none
#
# All of it has namespaces of its own for processes, mounts and network, with no route out. So it ends with the command, and leaves nothing running.
set -euo pipefail

here=$(cd "$(dirname "$0")" && pwd)
top=$(cd "${1:?a directory}" && pwd)
shift
run=$top/run
export NODES=${NODES:-1} FAMILIES=${FAMILIES:-4} DNS_CACHE=${DNS_CACHE:-30} KUBECONFIG=$run/kubeconfig KUBECACHEDIR=$run/cache
export PATH=$top/programs/bin:$PATH
apart=(unshare --pid --mount --uts --mount-proc --kill-child)

# Addresses, by family and machine. The control plane is machine 254.
machine() { [ "$1" = 4 ] && echo "10.200.0.$2" || echo "fd00:200::$2"; }
link() { [ "$1" = 4 ] && echo "$(machine 4 "$2")/24" || echo "$(machine 6 "$2")/64"; }
pods() { [ "$1" = 4 ] && echo "10.244.$2.0/24" || echo "fd00:244:$2::/64"; }
services() { [ "$1" = 4 ] && echo 10.96.0.0/16 || echo fd00:96::/112; }
range() { echo "[{\"subnet\": \"$(pods "$@")\"}]"; }
route() { [ "$1" = 4 ] && echo '{"dst": "0.0.0.0/0"}' || echo '{"dst": "::/0"}'; }
each() { for family in $FAMILIES; do "$1" "$family" "${@:2}"; done | paste -sd,; }
control=$(machine "${FAMILIES%% *}" 254)

start() { "$@" >"$(basename "$1").log" 2>&1 </dev/null & }
await() {
    for _ in $(seq 400); do
        "$@" >/dev/null 2>&1 && return
        sleep 0.3
    done
    echo "error: '$*' still fails after two minutes: see the logs in $run" >&2
    exit 1
}
join_network() {
    sysctl -q net.ipv4.ip_forward=1 net.ipv6.conf.all.forwarding=1 net.ipv6.conf.{all,default,lan}.accept_dad=0
    ip link set lo up
    ip link set lan up
    for family in 4 6; do
        ip addr add "$(link $family "$1")" dev lan
        ip route add "$(services $family)" dev lan
        for other in $(seq "$NODES"); do
            [ "$other" = "$1" ] || ip route add "$(pods $family "$other")" via "$(machine $family "$other")"
        done
    done
}

node() {
    hostname "node-$1"
    join_network "$1"
    for private in /run /var/lib /var/log; do mount -t tmpfs tmpfs $private; done
    mkdir cni pod-logs
    # A kubelet sets these for the whole machine. This one gets files in their place.
    for setting in vm/overcommit_memory vm/panic_on_oom kernel/panic kernel/panic_on_oops kernel/keys/root_max{keys,bytes}; do
        cat "/proc/sys/$setting" >"/run/${setting##*/}"
        mount --bind "/run/${setting##*/}" "/proc/sys/$setting"
    done
    mount --make-rshared /
    cat >cni/pods.conflist <<END
{"cniVersion": "0.4.0", "name": "pods",
 "plugins": [{"type": "ptp", "ipam": {"type": "host-local", "ranges": [$(each range "$1")], "routes": [$(each route)]}}]}
END
    cat >containerd.toml <<END
version = 2
disabled_plugins = ["io.containerd.internal.v1.opt"]
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "metasrv-pause:offline"
restrict_oom_score_adj = true
cni = {bin_dir = "$top/programs/lib/cni", conf_dir = "$PWD/cni"}
END
    cat >kubelet.yaml <<END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
address: "::"
authentication: {webhook: {enabled: false}, x509: {clientCAFile: $run/admin.crt}}
authorization: {mode: AlwaysAllow}
tlsCertFile: $run/admin.crt
tlsPrivateKeyFile: $run/admin.key
clusterDNS: ["$control"]
clusterDomain: cluster.local
resolvConf: ""
podLogsDir: $PWD/pod-logs
volumePluginDir: /run/plugins
failSwapOn: false
oomScoreAdj: 0
cgroupsPerQOS: false
enforceNodeAllocatable: []
localStorageCapacityIsolation: false
imageGCHighThresholdPercent: 100
evictionHard: {memory.available: 100Mi}
# Two cores, whatever the machine has.
systemReserved: {cpu: "$(($(nproc) > 2 ? $(nproc) - 2 : 0))"}
END
    start containerd --config containerd.toml
    await test -S /run/containerd/containerd.sock
    ctr --namespace k8s.io images import "$top/images.tar"
    # By the names that the manifests have, so that those are applied unchanged.
    local library
    library=$(ctr --namespace k8s.io images ls --quiet | sed -n 's|/metasrv:offline$||p')
    tag() { ctr --namespace k8s.io images tag "$library/$1:offline" "${@:2}"; }
    named() { sed -n "s/.*{name: $2, newName: \(.*\), newTag: \(.*\)}/\1:\2/p" "$here/../../deploy/kubernetes/overlays/$1/kustomization.yaml"; }
    tag metasrv "$library/$(named dev metasrv)" "$(named production metasrv)"
    tag metasrv-etcd "$(named dev etcd)"
    tag metasrv-embed "$library/embed:dev"
    tag feeds "$library/feeds:dev"
    start kubelet --kubeconfig "$KUBECONFIG" --config kubelet.yaml --node-ip "$(each machine "$1")"
    start kube-proxy --kubeconfig "$KUBECONFIG" --oom-score-adj 0 --conntrack-max-per-core 0 \
        --conntrack-tcp-timeout-established 0 --conntrack-tcp-timeout-close-wait 0
    start "$here/network_policy.py"
    wait
}

# Local volumes that look like empty ext4 disks: root's, with a lost+found.
volumes() {
    for number in $(seq 30); do
        install -d -m 700 "$run/node-$1/volumes/$number/lost+found"
        cat <<END
{"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": "node-$1-$number"}, "spec": {"capacity": {"storage": "20Gi"},
 "accessModes": ["ReadWriteOnce"], "storageClassName": "standard", "local": {"path": "$run/node-$1/volumes/$number"},
 "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": ["node-$1"]}]}]}}}}
END
    done
}

control_plane() {
    mount -t tmpfs tmpfs /run
    ip link add lan type bridge
    ip link set lan address 02:00:00:00:00:01
    join_network 254
    # One certificate is the authority, every server and every client.
    openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout admin.key -out admin.crt \
        -subj /O=system:masters/CN=admin -addext "subjectAltName=IP:$(machine 4 254)" 2>openssl.log
    cat >kubeconfig <<END
apiVersion: v1
kind: Config
clusters: [{name: here, cluster: {server: "https://$(machine 4 254):6443", certificate-authority: $run/admin.crt}}]
users: [{name: admin, user: {client-certificate: $run/admin.crt, client-key: $run/admin.key}}]
contexts: [{name: here, context: {cluster: here, user: admin}}]
current-context: here
END
    cat >Corefile <<END
. {
    kubernetes cluster.local {
        kubeconfig $KUBECONFIG here
        ttl $DNS_CACHE
    }
    $([ "$DNS_CACHE" = 0 ] || echo "cache $DNS_CACHE")
}
END
    start etcd --data-dir /run/etcd
    start kube-apiserver --etcd-servers http://127.0.0.1:2379 --advertise-address "$control" --service-cluster-ip-range "$(each services)" \
        --client-ca-file admin.crt --tls-cert-file admin.crt --tls-private-key-file admin.key --authorization-mode RBAC \
        --kubelet-preferred-address-types InternalIP --kubelet-client-certificate admin.crt --kubelet-client-key admin.key \
        --service-account-issuer here --service-account-key-file admin.crt --service-account-signing-key-file admin.key
    await kubectl get --raw /readyz
    start kube-controller-manager --kubeconfig kubeconfig --leader-elect=false --secure-port 0 --root-ca-file admin.crt --flex-volume-plugin-dir /run/plugins
    start kube-scheduler --kubeconfig kubeconfig --leader-elect=false --secure-port 0
    start coredns
    kubectl create -f - <<END
{"apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "provisioner": "kubernetes.io/no-provisioner", "volumeBindingMode": "WaitForFirstConsumer",
 "metadata": {"name": "standard", "annotations": {"storageclass.kubernetes.io/is-default-class": "true"}}}
END
    for n in $(seq "$NODES"); do
        volumes "$n" | kubectl create -f -
        ip netns add "node-$n"
        ip link add "node-$n" up master lan type veth peer name lan netns "node-$n"
        env -C "node-$n" CLUSTER_PART=node nsenter --net="/run/netns/node-$n" "${apart[@]}" "$here/cluster.sh" "$top" "$n" >"node-$n/start.log" 2>&1 &
        echo $! >"node-$n/pid"
        disown
    done
    for n in $(seq "$NODES"); do await kubectl wait --for condition=Ready --timeout 0 "node/node-$n"; done
    await kubectl get serviceaccount default
}

case ${CLUSTER_PART:-} in
node) node "$1" ;;
control)
    (cd "$run" && control_plane >start.log)
    "$@"
    ;;
*)
    rm -rf "$run"
    mkdir "$run"
    # Containers that end with their machine leave empty groups. One that is in use cannot be removed.
    trap 'for id in $(grep -ohE "[0-9a-f]{64}" "$run"/node-*/containerd.log | sort -u); do rmdir /sys/fs/cgroup/{,*/}k8s.io/$id; done 2>/dev/null || true' EXIT
    CLUSTER_PART=control "${apart[@]}" --net "$here/cluster.sh" "$top" "$@"
    ;;
esac
