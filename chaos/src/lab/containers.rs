//! Turns a director's machine into a container host, with NAT, a stateful firewall and strict reverse-path filters.

use anyhow::Result;

use super::links::sysctl;
use super::plan::{Machine, Plan};
use crate::command::{ip_batch, run, run_in};

/// The port of the machine that leads to the same port of its container.
pub const PUBLISHED_PORT: u16 = 9100;

/// The namespace of a director's container.
pub fn netns(plan: &Plan, director: Machine) -> String {
    format!("hf-{}-{}", plan.run, director.name().replace('d', "t"))
}

/// Creates a director's container, and the machine's rules.
pub async fn create(plan: &Plan, director: Machine) -> Result<()> {
    let (host, container) = (plan.netns(director), netns(plan, director));
    run(&["ip", "netns", "add", &container]).await?;
    sysctl(&container, ["net.ipv6.conf.default.accept_dad=0"].iter()).await?;
    let pair = format!("link add tenant up type veth peer name eth0 netns {container}\n");
    ip_batch(
        Some(&host),
        &(pair + "addr add 172.17.0.1/24 dev tenant\naddr add fd17::1/64 dev tenant\n"),
    )
    .await?;
    let inside = "link set eth0 up\naddr add 172.17.0.2/24 dev eth0\naddr add fd17::2/64 dev eth0\n\
                  route add default via 172.17.0.1\nroute add default via fd17::1\n";
    ip_batch(Some(&container), inside).await?;
    sysctl(&host, ["net.ipv4.ip_forward=1", "net.ipv6.conf.all.forwarding=1"].iter()).await?;
    let publish = format!(
        "fib daddr type local tcp dport {PUBLISHED_PORT} dnat ip to 172.17.0.2
        fib daddr type local tcp dport {PUBLISHED_PORT} dnat ip6 to fd17::2"
    );
    let rules = format!(
        "table inet tenant {{
        chain reverse_path {{ type filter hook prerouting priority 10
            icmpv6 type {{ nd-neighbor-solicit, nd-neighbor-advert }} accept
            fib saddr . iif oif missing drop; }}
        chain arriving {{ type nat hook prerouting priority -100; {publish}; }}
        chain own {{ type nat hook output priority -100; {publish}; }}
        chain leaving {{ type nat hook postrouting priority 100; iifname tenant masquerade fully-random; }}
        chain input {{ type filter hook input priority 0; ct state invalid drop; }}
        chain forward {{ type filter hook forward priority 0; policy drop
            ct state invalid drop; ct state established,related accept; iifname tenant accept; ct status dnat accept; }}
        }}"
    );
    run_in(&host, &["nft", &rules]).await.map(drop)
}
