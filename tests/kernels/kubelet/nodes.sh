#!/usr/bin/env bash
# Installs the directors on two nodes with real kubelets. Connections must survive an upgrade, and those to the other
# node's pod also the power loss of the VIP's node. An uninstall must then leave nothing on the remaining node.
#
#   nodes.sh PACKAGES CACHE LOGS
# shellcheck source-path=SCRIPTDIR
set -euo pipefail
packages=$1 image=$2/bookworm logs=$3
here=$(cd "$(dirname "$0")" && pwd)
root=$here/../../..
. "$here/containers.sh"
. "$here/../quickstart/network.sh"
. "$here/../quickstart/steps.sh"
. "$here/../quickstart/download.sh"
. "$here/plane.sh" "$2/.."
mode=lan guests='lb1 lb2' vip=192.0.2.120
status_command='tail -n 25 /var/log/{kubelet,containerd}.log /var/log/pods/holdfast_*/*/*.log; top -b -n 1 | head -n 15'
cd "$work"

greeting() { inside client timeout 20 bash -c "head -n 1 </dev/tcp/$vip/7"; }
reaches() { [ "$(greeting)" = "$1" ]; }
is_settled() { on "$1" 'timeout 300 sh -c "until /test/holdfast status --check >/dev/null 2>&1; do sleep 3; done"'; }

# Opens connections with both traffic policies. Each writes its pod's node into a file, and adds `survived` after `finish_connections`.
start_connections() {
    rm -f hurry flow.*
    flows=()
    for number in {1..32}; do
        # shellcheck disable=SC2016 # the inner shell expands these
        inside client bash -ec 'exec 4<>"/dev/tcp/$0/$1"; read -t 60 -ru 4 node; echo -n "$node"
            exchange() { echo x >&4; read -t 60 -ru 4; }
            until [ -e hurry ]; do exchange; sleep 1; done; exchange; echo " survived"' $vip $((7 + number % 2)) >"flow.$number" &
        flows+=($!)
        eventually 60 test -s "flow.$number"
    done
}
finish_connections() { # EVENT NODES
    touch hurry
    wait "${flows[@]}" || true
    local all survived
    all=$(grep -lE "^($2)" flow.* | wc -l) survived=$(cat flow.* | grep -oE "($2) survived" | wc -l)
    [ "$survived" = "$all" ] || fail "$survived of $all connections survived $1"
    echo "note: $survived of $all connections survived $1" >&3
}

step "start the control plane and the nodes"
build_network 192.0.2.50 192.0.2.51
add_machine plane $api
start_control_plane
"$here/payload.sh" "$packages" "$payload" holdfastd
for guest in $guests; do power_on "$guest"; done
on "$guests" /test/node.sh
# shellcheck disable=SC2016 # the guest expands this
on "$guests" 'echo '\''exec nsenter -t "$(pgrep -x holdfastd)" -m -r holdfast "$@"'\'' >/test/holdfast; chmod +x /test/holdfast'
eventually 300 admin kubectl wait node/lb1 node/lb2 --for condition=Ready
admin kubectl apply --filename "$here/echo.yaml"
rolled_out daemonset/echo

step "install the chart"
admin helm install holdfast "$chart" --namespace holdfast --create-namespace \
    --set image.repository=localhost/holdfast --set directors.range=$vip-192.0.2.139
eventually 600 admin kubectl wait service/echo service/echo-cluster --for condition=holdfast.internal/Served
for guest in $guests; do eventually 120 reaches "$guest"; done
echo "note: serving after $SECONDS s" >&3
on "$guests" "head -n 1 </dev/tcp/$vip/7"
is_settled lb1

step upgrade
start_connections
on "$guests" "/test/bin/ctr -n k8s.io images tag \$(/test/bin/ctr -n k8s.io images list -q | grep /holdfast:) localhost/holdfast:next"
admin helm upgrade holdfast "$chart" --namespace holdfast --reset-then-reuse-values --set image.tag=next
rolled_out daemonset/holdfast-director --namespace holdfast
rolled_out deployment/holdfast-kubernetes --namespace holdfast
is_settled lb1
finish_connections "the upgrade" 'lb1|lb2'

step power-off
start_connections
victim=$(carrier 0)
survivor=${guests/$victim/} survivor=${survivor// /}
power_off "$victim"
eventually 120 reaches "$survivor"
finish_connections "the power-off of $victim, to the pod on $survivor" "$survivor"

step "delete the node"
admin kubectl delete node "$victim"
is_settled "$survivor"

step uninstall
admin helm uninstall holdfast --namespace holdfast --timeout 10m
# shellcheck disable=SC2016 # the guest expands this
on "$survivor" 'test -z "$(ls -A /var/lib/holdfast-node)" && ! { ip rule; ip route show table all; ip link; tc qdisc; } | grep -E "424[23]|: hf|clsact"'
echo "result pass" >&3
