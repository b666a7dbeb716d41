#!/usr/bin/env bash
# Installs the Helm chart under a real kubelet, and serves a Deployment through a rollout. The controller's systemd unit
# then replaces the chart's pods. The guest lb1 is the director, and lb2 is the node. The control plane runs in a namespace.
#
#   run.sh PACKAGES CACHE LOGS
# shellcheck source-path=SCRIPTDIR
set -euo pipefail
packages=$1 image=$2/bookworm logs=$3
here=$(cd "$(dirname "$0")" && pwd)
root=$here/../../..
. "$here/../quickstart/guests.sh"
. "$here/../quickstart/network.sh"
. "$here/../quickstart/steps.sh"
. "$here/plane.sh" "$2/.."
vip=192.0.2.130
cd "$work"

get() { inside client curl --silent --show-error --fail --noproxy '*' --max-time 10 "http://$1/"; }
serves() { [ "$(get "$1")" = "$2" ]; }

# Replaces the pod while a client sends requests, of which none may fail.
roll_out() { # RELEASE
    rm -f hurry
    until [ -e hurry ]; do get $vip 2>&1 || true; sleep 0.2; done >replies &
    local client=$!
    admin kubectl set env deployment/web "RELEASE=$1"
    rolled_out deployment/web
    eventually 120 has_one_pod
    touch hurry
    wait $client
    ! grep -v '^v[0-9]$' replies || fail "requests failed in the rollout of $1: $(sort replies | uniq -c | paste -s)"
    serves $vip "$1" || fail "$1 is not served"
    echo "note: no failure in $(wc -l <replies) requests during the rollout of $1" >&3
}
has_one_pod() { [ "$(admin kubectl get pods --output name | wc -l)" = 1 ]; }

step "start the control plane and the guests"
build_network 192.0.2.50 192.0.2.51
add_machine plane $api
start_control_plane
"$here/payload.sh" "$packages" "$payload" holdfast-kubernetes
"$here/../minimal-initrd.sh" "$image" initrd.img
for guest in lb1 lb2; do power_on $guest; done
for guest in lb1 lb2; do await $guest; done

step "set up the director and the node"
type_at lb2 /test/node.sh
on lb1 'dpkg --install ./holdfast*.deb && holdfast setup --lan --yes --admin-address 192.0.2.11:7402'
on lb1 "printf 'kind = \"cluster\"\\nlip-pool = [\"192.0.2.104/31\"]' | holdfast apply -f -"
on lb1 'holdfast owner add k8s --vip-pool 192.0.2.120-192.0.2.139 --backend-subnets 0.0.0.0/0,::/0 && holdfast token add k8s --role owner --owner k8s'
output_of lb1 | grep -o 'hfa1-[[:graph:]]*' | head -n 1 >token
await lb2 || fail "the node did not start: $(output_of lb2 | tail -n 4 | paste -s)"
eventually 300 admin kubectl wait node/lb2 --for condition=Ready

step "install the chart"
admin kubectl create namespace holdfast
admin kubectl label namespace holdfast pod-security.kubernetes.io/enforce=restricted
admin helm install holdfast "$chart" --namespace holdfast --set-file token=token --set defaultClass=true \
    --set image.repository=localhost/holdfast-kubernetes --set-json "pools=[{\"name\": \"web\", \"addresses\": [\"$vip\"]}]"
admin kubectl apply --filename "$here/web.yaml"
rolled_out deployment/holdfast-kubernetes --namespace holdfast
rolled_out deployment/web
eventually 120 admin kubectl wait service/web --for condition=holdfast.internal/Served
eventually 60 serves $vip v1
step "roll out with the chart's controller"
roll_out v2

step "move to the unit"
admin helm upgrade holdfast "$chart" --namespace holdfast --reset-values --set external=true
admin kubectl wait pods --all --namespace holdfast --for delete --timeout 120s
on lb1 "umask 077; echo $(admin "$chart/kubeconfig.sh" holdfast holdfast | gzip | base64 -w 0) | base64 -d | gunzip >/etc/holdfast-kubernetes/k8s.kubeconfig"
on lb1 'echo OPTIONS=--default-class >/etc/holdfast-kubernetes/k8s.env && systemctl enable --now holdfast-kubernetes@k8s'
admin kubectl expose deployment web --name second --type LoadBalancer --port 80 --target-port 8080
eventually 180 serves 192.0.2.120 v2
step "roll out with the unit's controller"
roll_out v3
admin kubectl delete service web second --timeout 120s
echo "result pass" >&3
