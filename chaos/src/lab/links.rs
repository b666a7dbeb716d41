//! Creates a lab's network namespaces and links, and injects network faults into the links.

use anyhow::{Context, Result, ensure};

use super::families::{LIP_POOL6, VIP_PREFIX6};
use super::plan::{DATA_INTERFACE, Machine, MachineKind, Plan};
use super::{Topology, bridge, fabric, hooks, lan, shared_subnet};
use crate::command::{ip_batch, run, run_in};
use crate::router::probes;

/// Settings for every namespace. Duplicate address detection is off, so that IPv6 addresses are usable at once. Router
/// discovery is also off.
const COMMON_SYSCTLS: [&str; 3] = [
    "net.ipv6.conf.default.disable_ipv6=0",
    "net.ipv6.conf.default.accept_dad=0",
    "net.ipv6.conf.default.accept_ra=0",
];

/// Routers have no reverse-path filter. A director that has taken over another director's session sends from that
/// director's LIP, and a strict filter would drop those packets.
const NO_SOURCE_FILTER: [&str; 2] =
    ["net.ipv4.conf.all.rp_filter=0", "net.ipv4.conf.default.rp_filter=0"];

/// Router settings. They enable forwarding, and spread flows over equal-cost paths by addresses, protocol and ports.
///
/// Hash policy 1 is unsuitable. On veth links it ignores the 4-tuple and uses the sending socket's random hash, which
/// changes at each retransmission timeout. Policy 3 hashes the packet's headers.
const ROUTER_SYSCTLS: [&str; 7] = [
    "net.ipv6.conf.all.keep_addr_on_down=1",
    "net.ipv4.ip_forward=1",
    "net.ipv6.conf.all.forwarding=1",
    "net.ipv4.fib_multipath_hash_policy=3",
    "net.ipv6.fib_multipath_hash_policy=3",
    // An interface sends redirects if either `all` or its own setting allows them.
    "net.ipv4.conf.all.send_redirects=0",
    "net.ipv4.conf.default.send_redirects=0",
];

/// An nftables rule that drops IPv6 redirects, because Linux has no setting that turns them off.
const NO_REDIRECTS: &str = "table ip6 redirects {\nchain output {\n\
    type filter hook output priority 0\nicmpv6 type nd-redirect drop\n}\n}";

/// Client settings. They widen the port range, because a client opens thousands of connections a minute and a closed
/// connection blocks its port for a while.
const CLIENT_SYSCTLS: [&str; 1] = ["net.ipv4.ip_local_port_range=10000 65000"];

/// Makes a router's namespace. `fields` are the bits of `fib_multipath_hash_fields`.
pub async fn create_router(plan: &Plan, router: &str, fields: u8) -> Result<()> {
    run(&["ip", "netns", "add", router]).await?;
    sysctl(router, COMMON_SYSCTLS.iter().chain(&NO_SOURCE_FILTER)).await?;
    if plan.topology.is_lan() {
        return Ok(());
    }
    sysctl(router, ROUTER_SYSCTLS.iter()).await?;
    hash_by(router, fields).await?;
    run_in(router, &["nft", probes::RULES]).await?;
    run_in(router, &["nft", NO_REDIRECTS]).await?;
    // BIRD replaces an IPv6 route by deleting it first. The blackhole routes silently drop packets during that gap.
    // Without these routes, the sender would get a "no route" error. A router that replaces routes atomically would
    // never send that error.
    ip_batch(
        Some(router),
        &format!(
            "link set lo up\nroute add blackhole {VIP_PREFIX6}\nroute add blackhole {LIP_POOL6}\n"
        ),
    )
    .await?;
    Ok(())
}

/// Makes a machine's namespace and its link to the router or the bridge.
pub async fn attach(plan: &Plan, machine: Machine) -> Result<()> {
    let router = if plan.topology.is_fabric() { plan.far_end(machine) } else { plan.router() };
    let (netns, name) = (plan.netns(machine), machine.name());
    let (addr, gateway, data) = (machine.addr(), machine.gateway(), DATA_INTERFACE);
    let (addr6, gateway6, mtu) = (machine.addr6(), machine.gateway6(), plan.mtu);
    run(&["ip", "netns", "add", &netns]).await?;
    let distribution = plan.sysctls.settings();
    let mut settings = vec!["net.ipv4.ip_forward=0"];
    settings.extend(distribution.iter().map(String::as_str).chain(COMMON_SYSCTLS));
    settings.extend(CLIENT_SYSCTLS.iter().filter(|_| machine.kind == MachineKind::Client));
    sysctl(&netns, settings.iter()).await?;
    if plan.topology.is_fabric() && machine.kind == MachineKind::Director {
        return fabric::connect(plan, machine).await;
    }
    let (mac, switch) = (machine.mac(), plan.far_end(machine));
    ip_batch(
        None,
        &format!(
            "link add {data} netns {netns} address {mac} type veth peer name {name} netns {switch}\n"
        ),
    )
    .await?;
    hooks::prepare_port(plan, machine, &name)
        .await
        .with_context(|| format!("cannot configure the offloads of the link to {name}"))?;
    if plan.topology.is_lan() {
        return lan::attach(plan, machine).await;
    }
    let (mut lengths, mut routes) = ((24, 64), String::new());
    if plan.topology.has_bridge() {
        bridge::connect(plan, machine).await?;
        (lengths, routes) = (bridge::PREFIX_LENGTHS, bridge::routes(machine));
    }
    let (length, length6) = lengths;
    ip_batch(
        Some(&router),
        &format!(
            "addr add {gateway}/24 dev {name}\naddr add {gateway6}/64 dev {name}\n\
             link set {name} mtu {mtu} up\n"
        ),
    )
    .await?;
    // BIRD uses the most recently added address when it announces IPv6 routes.
    let (lan, lan6) = match machine.kind {
        MachineKind::Director => {
            let [v4, v6] = shared_subnet::addresses(machine);
            (format!("addr add {v4}/24 dev {data}\n"), format!("addr add {v6}/64 dev {data}\n"))
        }
        _ => Default::default(),
    };
    ip_batch(
        Some(&netns),
        &format!(
            "link set lo up\naddr add {addr}/{length} dev {data}\n{lan}{lan6}addr add {addr6}/{length6} dev {data}\n\
             link set {data} mtu {mtu} up\nroute add default via {gateway}\nroute add default via {gateway6}\n{routes}"
        ),
    )
    .await?;
    Ok(())
}

/// Applies kernel settings in a namespace.
pub async fn sysctl<'a>(netns: &str, settings: impl Iterator<Item = &'a &'a str>) -> Result<()> {
    let mut argv = vec!["sysctl", "-qw"];
    argv.extend(settings);
    run_in(netns, &argv).await.map(|_| ())
}

/// Drops every frame to and from a director, while the links stay up.
pub async fn cut(plan: &Plan, machine: Machine) -> Result<()> {
    for netns in plan.far_ends(machine) {
        cut_port(&netns, &machine.name(), &["ingress", "egress"]).await?;
    }
    Ok(())
}

/// Drops all frames at the given netfilter hooks of `port`, the far end of a machine's link. The hook `ingress` drops
/// the frames that the machine sends.
pub async fn cut_port(netns: &str, port: &str, hooks: &[&str]) -> Result<()> {
    let chain = |hook: &&str| {
        format!(
            "add chain netdev cut-{port} drop-{hook} {{ type filter hook {hook} \
             device \"{port}\" priority -500; policy drop; }}\n"
        )
    };
    let rules =
        format!("add table netdev cut-{port}\n{}", String::from_iter(hooks.iter().map(chain)));
    run_in(netns, &["nft", &rules]).await.map(|_| ())
}

/// Undoes [`cut`].
pub async fn restore(plan: &Plan, machine: Machine) -> Result<()> {
    for netns in plan.far_ends(machine) {
        restore_port(&netns, &machine.name()).await?;
    }
    Ok(())
}

/// Undoes [`cut_port`].
pub async fn restore_port(netns: &str, port: &str) -> Result<()> {
    let table = format!("cut-{port}");
    run_in(netns, &["nft", "delete", "table", "netdev", &table]).await.map(|_| ())
}

/// Makes a router drop all IP packets, or stop dropping them if `is_silent` is false. The router's links stay up, and
/// it still answers ARP.
pub async fn silence(plan: &Plan, router: Machine, is_silent: bool) -> Result<()> {
    let chain =
        |hook| format!("chain {hook}s {{ type filter hook {hook} priority 0; policy drop; }};");
    let rules = if is_silent {
        format!("table inet silent {{ {} {} }}", chain("prerouting"), chain("output"))
    } else {
        "delete table inet silent".to_owned()
    };
    run_in(&plan.netns(router), &["nft", &rules]).await.map(drop)
}

/// Fails if the lab has a bridge. Traffic between directors then bypasses the router, so the router cannot inject
/// faults into that traffic.
pub fn ensure_peers_routed(plan: &Plan) -> Result<()> {
    ensure!(
        !plan.topology.has_bridge(),
        "this fault needs the router between the directors: leave out --bridge"
    );
    Ok(())
}

/// The table that [`block`] makes in the router, or in the bridge's namespace of a LAN.
const BLOCK_TABLE: &str = "blocked";

/// Returns the nftables family and the network namespaces for the rules that block traffic between directors.
fn block_places(plan: &Plan) -> (&'static str, Vec<String>) {
    match plan.topology {
        Topology::Lan | Topology::TwoRouters => ("netdev", vec![plan.switch()]),
        _ => ("inet", plan.routers().map(|router| plan.netns(router)).collect()),
    }
}

/// Makes the router drop and count forwarded packets that match any of `rules`, which are nft expressions.
pub async fn block(plan: &Plan, rules: &[String]) -> Result<()> {
    let (family, places) = block_places(plan);
    let hook = if family == "netdev" {
        let ports: Vec<String> = plan.directors().map(Machine::name).collect();
        format!("ingress devices = {{ {} }}", ports.join(", "))
    } else {
        ensure_peers_routed(plan)?;
        "forward".to_owned()
    };
    let rules: String = rules
        .iter()
        .map(|rule| format!("add rule {family} {BLOCK_TABLE} forward {rule} counter drop\n"))
        .collect();
    let table = format!(
        "add table {family} {BLOCK_TABLE}\n\
         add chain {family} {BLOCK_TABLE} forward {{ type filter hook {hook} priority 0; }}\n{rules}"
    );
    for netns in places {
        run_in(&netns, &["nft", &table]).await?;
    }
    Ok(())
}

/// Returns the number of packets that each rule of [`block`] has dropped so far.
pub async fn blocked_counts(plan: &Plan) -> Result<Vec<u64>> {
    let ((family, places), mut totals) = (block_places(plan), Vec::new());
    for netns in places {
        let counts =
            counters(&run_in(&netns, &["nft", "list", "table", family, BLOCK_TABLE]).await?);
        totals.resize(counts.len(), 0);
        totals.iter_mut().zip(counts).for_each(|(total, count)| *total += count);
    }
    Ok(totals)
}

/// Undoes [`block`].
pub async fn unblock(plan: &Plan) -> Result<()> {
    let (family, places) = block_places(plan);
    for netns in places {
        run_in(&netns, &["nft", "delete", "table", family, BLOCK_TABLE]).await?;
    }
    Ok(())
}

/// Parses the packet count of each counter from the output of `nft list table`.
pub fn counters(table: &str) -> Vec<u64> {
    let lines = table.lines().filter_map(|line| line.split_once("counter packets "));
    lines.filter_map(|(_, rest)| rest.split(' ').next()?.parse().ok()).collect()
}

/// The fields that the router hashes to choose among equal paths.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum HashFields {
    /// Addresses, protocol, ports.
    All = 0x37,
    /// Addresses and ports only. Switching to these fields changes the hash of every flow.
    WithoutProtocol = 0x33,
}

/// Sets the router's hash fields.
pub async fn set_hash_fields(plan: &Plan, fields: HashFields) -> Result<()> {
    hash_by(&plan.router(), fields as u8).await
}

async fn hash_by(router: &str, fields: u8) -> Result<()> {
    let [v4, v6] = [4, 6].map(|n| format!("net.ipv{n}.fib_multipath_hash_fields={fields}"));
    sysctl(router, [v4.as_str(), &v6].iter()).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nft_counters_are_parsed() {
        let table = "table inet blocked {\n\tchain forward {\n\t\ttype filter hook forward priority filter; \
            policy accept;\n\t\tip saddr 10.71.1.2 udp dport 7400 counter packets 17 bytes 900 drop\n\
            \t\tip daddr 10.71.1.2 udp dport 7400 counter packets 0 bytes 0 drop\n\t}\n}\n";
        assert_eq!(counters(table), [17, 0]);
    }
}
