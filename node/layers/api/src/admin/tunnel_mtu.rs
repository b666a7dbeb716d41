//! Checks that the MTU of tunnels to backends is large enough for the clients' packets.

use std::collections::HashMap;
use std::net::IpAddr;

use holdfast_director::core::tunnel_bytes;
use holdfast_schema::config::{BackendSpec, ClusterSpec};
use holdfast_schema::session::ForwardingMode;

/// The packet size that every host must accept (RFC 791, RFC 8200). Senders do not have to reduce their packets below
/// this size.
fn min_packet_size(vip: IpAddr) -> u32 {
    if vip.is_ipv6() { 1_280 } else { 576 }
}

/// Describes the tunnels that are too small for their clients' packets. `mtu` returns the MTU of the route to an
/// address.
pub fn problems(spec: &ClusterSpec, mtu: impl Fn(IpAddr) -> Option<u16>) -> Vec<String> {
    let groups: HashMap<&str, _> =
        spec.groups.iter().map(|group| (group.name.as_str(), &group.backends)).collect();
    // Listeners with the same group, tunnel and address family have the same problems, so these are searched only once.
    let mut searched = HashMap::new();
    let mut found = Vec::new();
    for listener in spec.listeners.iter().filter(|l| l.mode == ForwardingMode::DsrTunnel) {
        let (group, tunnel) = (listener.group.as_str(), listener.options.tunnel);
        let required = min_packet_size(listener.vip);
        let describe = |backend: &BackendSpec| {
            let (name, to) = (&backend.name, backend.address.ip());
            let mtu = u32::from(mtu(to)?);
            let payload = mtu.saturating_sub(tunnel_bytes(tunnel, to) as u32);
            (payload < required).then(|| {
                format!(
                    "the route to backend {group}/{name} has MTU {mtu}, and the tunnel leaves {payload} bytes, but \
                     clients may send packets of {required} bytes: raise the MTU on the route to {to}"
                )
            })
        };
        let problems: &Vec<String> =
            searched.entry((group, tunnel, required)).or_insert_with(|| {
                groups.get(group).into_iter().copied().flatten().filter_map(describe).collect()
            });
        found.extend(problems.iter().map(|text| format!("listener {}: {text}", listener.name)));
    }
    found
}

#[cfg(test)]
mod tests {
    use holdfast_node_fixture::cluster;
    use holdfast_schema::config::{GroupSpec, ListenerOptions, Tunnel};

    use super::*;

    #[test]
    fn tunnel_must_fit_minimum_client_packet() {
        let plain = cluster().listeners.values().next().unwrap().spec.clone();
        let check = |vip: &str, tunnel, mtu| {
            let mut listener = plain.clone();
            (listener.vip, listener.mode) = (vip.parse().unwrap(), ForwardingMode::DsrTunnel);
            listener.options = ListenerOptions { tunnel, ..listener.options };
            let backend = BackendSpec {
                name: "b1".to_owned(),
                address: "10.0.0.1:80".parse().unwrap(),
                weight: 100,
                draining: false,
                ..Default::default()
            };
            let groups = vec![GroupSpec {
                name: listener.group.clone(),
                health: Default::default(),
                backends: vec![backend].into(),
                ..Default::default()
            }];
            let spec = ClusterSpec { listeners: vec![listener].into(), groups, ..cluster().spec };
            problems(&spec, |_| mtu)
        };
        let ipv6_vip = "2001:db8::1";
        assert_eq!(check(ipv6_vip, Tunnel::Ipip, Some(1_300)), [""; 0]);
        assert_eq!(check(ipv6_vip, Tunnel::Ipip, Some(1_299)).len(), 1);
        let message = check(ipv6_vip, Tunnel::Gue, Some(1_300)).join("");
        assert!(message.contains("leaves 1272") && message.contains("10.0.0.1"), "{message}");
        assert_eq!(check("203.0.113.1", Tunnel::Gue, Some(604)), [""; 0]);
        assert_eq!(check("203.0.113.1", Tunnel::Gue, Some(603)).len(), 1);
        assert_eq!(
            check(ipv6_vip, Tunnel::Gue, None),
            [""; 0],
            "an unknown route is not a problem"
        );
    }
}
