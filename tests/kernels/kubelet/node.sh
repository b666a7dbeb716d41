#!/usr/bin/env bash
# Makes a guest or a container a node of Kubernetes. As in k3s, kube-proxy serves its health port only on the loopback address.
set -euo pipefail
export PATH=/test/bin:$PATH
number=${HOSTNAME#lb}
if [ -d /run/systemd/system ]; then
    start() { systemd-run --unit "$1" --setenv "PATH=$PATH" --property Delegate=yes "$@"; }
    modprobe -a overlay nf_conntrack
else
    start() { setsid --fork "$@" </dev/null >"/var/log/$1.log" 2>&1; }
fi

sysctl -qw net.ipv4.ip_forward=1
mkdir -p /etc/cni/net.d /etc/containerd
: >/etc/resolv.conf
echo '127.0.0.1 localhost' >/etc/hosts
cat >/etc/cni/net.d/pods.conf <<END
{"cniVersion": "0.4.0", "name": "pods", "type": "ptp",
 "ipam": {"type": "host-local", "subnet": "10.244.$number.0/24", "routes": [{"dst": "0.0.0.0/0"}]}}
END
ip route add "10.244.$((3 - number)).0/24" via "192.0.2.1$((3 - number))"
nft 'table ip pods { chain out { type nat hook postrouting priority 110; ip saddr 10.244.0.0/16 ip daddr != 10.244.0.0/16 oif eth0 masquerade; }; }'
cat >/etc/containerd/config.toml <<END
version = 2
root = "/test/containerd"
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "localhost/busybox:1"
restrict_oom_score_adj = true
cni.bin_dir = "/test/bin"
END
start containerd
until ctr version; do sleep 1; done
for archive in /test/*.tar; do ctr --namespace k8s.io images import "$archive"; done
start kubelet --kubeconfig /test/admin.conf --root-dir /test/kubelet --node-ip "192.0.2.1$number" --make-iptables-util-chains=false \
    --oom-score-adj 0 --fail-swap-on=false
start kube-proxy --kubeconfig /test/admin.conf --proxy-mode nftables --cluster-cidr 10.244.0.0/16 --healthz-bind-address 127.0.0.1 \
    --oom-score-adj 0 --conntrack-max-per-core 0
