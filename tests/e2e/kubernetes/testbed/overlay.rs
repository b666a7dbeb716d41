//! Imitates flannel: pods on a bridge of the real plugin `bridge`, and VXLAN between the nodes. No other machine has a route
//! to the pods.

use holdfast_tests::prelude::*;

use super::control_plane::machine;
use super::process::{command, ip};

const MTU: u32 = 1_450;

fn mac(node: u32) -> String {
    format!("02:00:00:00:44:{node:02}")
}

/// Creates a node's tunnel, its routes to the other nodes' pods, and the translation of its pods' own connections.
pub fn connect_node(lab: &Lab, node: u32, nodes: u32) -> Result<()> {
    let [netns, address, _] = machine(lab, node);
    let tunnel = format!(
        "link add flannel.1 address {} mtu {MTU} up type vxlan id 1 local {address} dstport 8472 nolearning
        address add 10.244.{node}.0/32 dev flannel.1
        address add fd00:244:{node}::/128 dev flannel.1 nodad",
        mac(node)
    );
    ip(lab, &netns, &tunnel)?;
    for other in (1..=nodes).filter(|other| *other != node) {
        let [_, address, _] = machine(lab, other);
        run_in(&netns, &format!("bridge fdb add {} dev flannel.1 dst {address}", mac(other)))?;
        for (hop, length) in
            [(format!("10.244.{other}.0"), 24), (format!("fd00:244:{other}::"), 64)]
        {
            let route = format!(
                "neighbour add {hop} lladdr {} dev flannel.1\nroute add {hop}/{length} via {hop} dev flannel.1 onlink",
                mac(other)
            );
            ip(lab, &netns, &route)?;
        }
    }
    let rules = "table inet overlay { chain out { type nat hook postrouting priority 110;
        ip saddr 10.244.0.0/16 ip daddr != 10.244.0.0/16 masquerade fully-random;
        ip6 saddr fd00:244::/32 ip6 daddr != fd00:244::/32 masquerade; }; }";
    stdout_of(&mut command(lab, &netns, "nft", rules)).map(drop)
}

/// Gives the pod in the namespace `netns` these addresses on its node's bridge.
pub fn connect_pod(lab: &Lab, node: u32, netns: &str, [four, six]: &[String; 2]) -> Result<()> {
    let addresses = json!([
        { "address": format!("{four}/24"), "gateway": format!("10.244.{node}.1") },
        { "address": format!("{six}/64"), "gateway": format!("fd00:244:{node}::1") },
    ]);
    let config = json!({
        "cniVersion": "0.4.0", "name": "pods", "type": "bridge", "isDefaultGateway": true, "hairpinMode": true, "mtu": MTU,
        "ipam": { "type": "static", "addresses": addresses },
    });
    let variables = format!(
        "CNI_COMMAND=ADD CNI_CONTAINERID={netns} CNI_NETNS=/run/netns/{netns} CNI_IFNAME=eth0 CNI_PATH=/usr/lib/cni"
    );
    let mut plugin = command(lab, &machine(lab, node)[0], "env", &variables);
    plugin.args(["sh", "-c", r#"echo "$0" | /usr/lib/cni/bridge"#, &config.to_string()]);
    stdout_of(&mut plugin)?;
    ip(lab, netns, "link set lo up")
}
