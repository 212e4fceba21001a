#!/bin/bash
# Tests the Helm chart, the Dockerfile's last stage and the Compose file, without Docker and without a kubelet.
#
#   sh scripts/test.sh kubernetes [WHEEL_OR_BINARY [HELM_OPTION...]]    for example: --set worker.jobAccount=muster
#
# The chart is installed on a real control plane, and its pods are run with runc. Apart from building the image,
# everything runs in network, mount and process namespaces of its own, with no route out.
#
# Needs root, and on the PATH: etcd, kube-apiserver, kube-controller-manager, kube-scheduler, kubectl, helm,
# docker-compose, runc, debootstrap, ip, curl, openssl and python3. See docs/internals/testing.md.
set -euo pipefail
tests=$(realpath "$(dirname "$0")")

if [ "${1:-}" != --in-namespaces ]; then
    [ -f "${1:-}" ] || { echo "usage: $0 WHEEL_OR_BINARY [HELM_OPTION...]" >&2; exit 2; }
    [ "$(id -u)" = 0 ] || { echo "error: containers and namespaces need root" >&2; exit 2; }
    for tool in etcd kube-apiserver kube-controller-manager kube-scheduler kubectl helm docker-compose runc \
        debootstrap ip curl openssl python3; do
        command -v $tool > /dev/null || { echo "error: $tool is not on the PATH; see docs/internals/testing.md" >&2; exit 2; }
    done
    work=$(mktemp -d)
    trap 'rm -rf "$work"' EXIT
    python3 -B "$tests/image.py" "$1" "${CARGO_TARGET_DIR:-$tests/../../target}/kubernetes" "$work/image"
    unshare --net --mount --pid --fork --kill-child --mount-proc "$0" --in-namespaces "$work" "${@:2}"
    echo "passed in $SECONDS s"
    exit
fi

work=$2
cd "$work"
export HOME=$work KUBECONFIG=$work/kubeconfig no_proxy='*'
unset XDG_CONFIG_HOME XDG_STATE_HOME XDG_CACHE_HOME "${!MUSTER_@}"
mount -t tmpfs tmpfs /run
ip link set lo up
ip link add pods type bridge
ip address add 10.77.0.1/24 dev pods
ip link set pods up

openssl genrsa -out accounts.key 2048 2> /dev/null
token=$(openssl rand -hex 16)
echo "$token,admin,admin,system:masters" > users.csv
etcd --data-dir etcd --unsafe-no-fsync &> etcd.log &
kube-apiserver --etcd-servers http://127.0.0.1:2379 --advertise-address 10.77.0.1 --cert-dir certificates \
    --service-cluster-ip-range 10.76.0.0/24 --token-auth-file users.csv --authorization-mode RBAC \
    --service-account-issuer https://10.77.0.1:6443 --service-account-key-file accounts.key \
    --service-account-signing-key-file accounts.key &> apiserver.log &
cat > kubeconfig <<EOF
apiVersion: v1
kind: Config
current-context: test
contexts: [{ name: test, context: { cluster: test, user: admin, namespace: training } }]
users: [{ name: admin, user: { token: "$token" } }]
clusters:
  - name: test
    cluster: { server: "https://10.77.0.1:6443", certificate-authority: "$work/certificates/apiserver.crt" }
EOF
chmod 600 kubeconfig
until kubectl get --raw /readyz &> /dev/null; do
    [ $SECONDS -lt 180 ] || { tail etcd.log apiserver.log; exit 1; }
    sleep 1
done
# The nodes have no kubelet, so the controller that would evict their pods stays off.
kube-controller-manager --kubeconfig kubeconfig --leader-elect=false --secure-port 0 --flex-volume-plugin-dir flex \
    --controllers deployment,replicaset,statefulset,disruption,serviceaccount,persistentvolume-binder &> manager.log &
kube-scheduler --kubeconfig kubeconfig --leader-elect=false --secure-port 0 &> scheduler.log &

python3 -B -u "$tests/scenario.py" "${@:3}"
