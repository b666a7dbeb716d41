//! Listeners of every other way to forward than plain full NAT: echo by TCP and UDP, each way at a VIP of its own.
//! They are IPv4, whatever else a lab serves.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use anyhow::{Context, Result, ensure};
use holdfast_schema::flow::Protocol;
use holdfast_schema::session::ForwardingMode;
use serde_json::{Value, json};

use super::backends::{ECHO_PORT, PROXIED_PORT, UDP_PORT};
use super::lan;
use super::plan::{DATA_INTERFACE, LIP_POOL, Plan, Site};
use super::spawn::{Priority, alive, spawn};
use crate::command::{SOON, run};
use crate::scenario::wait::until;

/// The program for backends that takes packets out of tunnels and holds VIPs.
pub const PROGRAM: &str = "holdfast-backend";

/// A way to forward.
#[derive(Debug)]
pub struct Way {
    /// What its listeners and reports call it.
    pub name: &'static str,
    /// Its mode.
    pub mode: ForwardingMode,
    /// What the listener says of it.
    pub keys: &'static str,
    /// Its VIP.
    pub vip: Ipv4Addr,
    /// Whether backends are told who the client is, which there is for TCP only.
    pub names_clients: bool,
}

const fn way(name: &'static str, mode: ForwardingMode, keys: &'static str, vip: u8) -> Way {
    Way { name, mode, keys, vip: Ipv4Addr::new(203, 0, 113, vip), names_clients: false }
}

/// Plain full NAT, which most listeners of the lab have.
pub const FULL_NAT: &str = "full-nat";

/// The others.
pub const WAYS: [Way; 7] = [
    way("dnat", ForwardingMode::Dnat, "mode = \"dnat\"", 12),
    way("dsr-l2", ForwardingMode::DsrL2, "mode = \"dsr-l2\"", 13),
    way("dsr-ipip", ForwardingMode::DsrTunnel, "mode = \"dsr-tunnel\"", 14),
    way("dsr-gre", ForwardingMode::DsrTunnel, "mode = \"dsr-tunnel\"\ntunnel = \"gre\"", 15),
    way("dsr-gue", ForwardingMode::DsrTunnel, "mode = \"dsr-tunnel\"\ntunnel = \"gue\"", 16),
    Way {
        names_clients: true,
        ..way("toa", ForwardingMode::FullNat, "client-address = \"toa\"", 17)
    },
    Way {
        names_clients: true,
        ..way(PROXY, ForwardingMode::FullNat, "client-address = \"proxy-v2\"", 18)
    },
];

/// The one whose servers have to expect a header.
const PROXY: &str = "proxy-v2";

/// The name of the way that connections to a VIP of the lab's own listeners take.
pub fn of(vip: IpAddr) -> &'static str {
    let known = WAYS.iter().find(|way| IpAddr::V4(way.vip) == vip);
    known.map_or(FULL_NAT, |way| way.name)
}

/// A listener of such a way, and its group.
pub struct Service {
    /// What both are called.
    pub name: String,
    /// How packets get to the backends.
    pub way: &'static Way,
    /// TCP or UDP.
    pub protocol: Protocol,
    /// The port at the VIP.
    pub port: u16,
    /// The port at the backends.
    pub backend_port: u16,
}

impl Service {
    /// The address that the cluster knows a backend by.
    pub fn backend(&self, site: Site) -> SocketAddr {
        let address = match self.way.mode {
            ForwardingMode::DsrL2 => lan::addresses(site)[0],
            _ => site.addr().into(),
        };
        SocketAddr::new(address, self.backend_port)
    }
}

/// All of them.
pub fn services() -> impl Iterator<Item = Service> {
    WAYS.iter().flat_map(|way| {
        let backend_port = if way.name == PROXY { PROXIED_PORT } else { ECHO_PORT };
        let (name, protocol, port) = (way.name.to_owned(), Protocol::Tcp, ECHO_PORT);
        let tcp = Service { name, way, protocol, port, backend_port };
        let (name, protocol, port) = (format!("{}-udp", way.name), Protocol::Udp, UDP_PORT);
        let udp = Service { name, way, protocol, port, backend_port: port };
        [Some(tcp), Some(udp).filter(|_| !way.names_clients)].into_iter().flatten()
    })
}

/// Where a backend answers besides its own addresses: in the subnet that it shares with the directors, and at the VIPs
/// whose packets reach it unchanged.
pub fn addresses(site: Site) -> Vec<IpAddr> {
    let direct = WAYS.iter().filter(|way| way.mode.is_direct());
    let [lan, _] = lan::addresses(site);
    std::iter::once(lan).chain(direct.map(|way| way.vip.into())).collect()
}

/// Starts `holdfast-backend` on a backend, and waits until it holds the VIPs. Its BPF file system is in the lab's
/// folder, and is unmounted with whatever else is mounted there.
pub async fn prepare(plan: &Plan, site: Site) -> Result<()> {
    let machine = site.name();
    let path = |file: &str| plan.file(&machine, file);
    let (pins, facts, config) = (path("bpf"), path("facts.json"), path("backend.toml"));
    std::fs::create_dir_all(&pins)?;
    run(&["mount", "-t", "bpf", PROGRAM, &pins.display().to_string()])
        .await
        .context("mounting a BPF file system")?;
    std::fs::write(&facts, serde_json::to_string_pretty(&cluster(plan))?)?;
    std::fs::write(&config, agent_file(&facts.display(), &pins.display()))?;
    let (program, config) =
        (plan.binary(PROGRAM).display().to_string(), config.display().to_string());
    let (netns, log) = (plan.netns(site), path("holdfast-backend.log"));
    let argv = [program.as_str(), "--config", &config, "run"];
    let pid = spawn(&netns, &argv, Priority::Normal, &log, &[]).await?;
    let held = until("VIPs are held", SOON, async || {
        if !alive(pid) {
            return Ok(false);
        }
        // They come last, when everything is attached.
        let shown = run(&["ip", "-n", &netns, "-o", "-4", "address", "show", "dev", "lo"]).await?;
        let missing =
            addresses(site).into_iter().skip(1).find(|vip| !shown.contains(&format!(" {vip}/32 ")));
        ensure!(missing.is_none(), "{missing:?} is missing");
        Ok(true)
    });
    let held = held.await.with_context(|| machine.clone())?;
    ensure!(held, "{PROGRAM} on {machine} has ended; it says why in {}", log.display());
    Ok(())
}

/// What backends have to know of the cluster. All of it is known before there is one.
fn cluster(plan: &Plan) -> Value {
    let vip = |Service { way, protocol, port, .. }| json!({ "address": way.vip, "protocol": protocol, "port": port, "mode": way.mode });
    json!({
        "revision": 1,
        "lips": [LIP_POOL],
        "directors": plan.directors().map(|d| d.addr()).collect::<Vec<_>>(),
        "vips": services().map(vip).collect::<Vec<_>>(),
    })
}

/// Servers listen at the VIPs themselves and nobody asks for clients' addresses, so no cgroup is needed.
fn agent_file(facts: &dyn std::fmt::Display, pins: &dyn std::fmt::Display) -> String {
    format!(
        "facts = \"{facts}\"\npins = \"{pins}/agent\"\ninterfaces = [\"{DATA_INTERFACE}\"]\n\
         client-addresses = false\nudp-answers = false\n"
    )
}

#[cfg(test)]
mod tests {
    use super::super::families::Families;
    use super::super::plan::{SPARE_VIPS, backend};
    use super::*;

    #[test]
    fn a_vip_tells_the_way() {
        for way in &WAYS {
            assert_eq!(of(way.vip.into()), way.name);
            assert!(!SPARE_VIPS.contains(&way.vip), "{}", way.name);
        }
        for vip in Families::Both.vips() {
            assert_eq!(of(vip), FULL_NAT);
        }
    }

    #[test]
    fn a_backend_answers_where_packets_reach_it() {
        for service in services() {
            let site = backend(2);
            let at = match service.way.mode.is_direct() {
                true => service.way.vip.into(),
                false => service.backend(site).ip(),
            };
            let everywhere = [addresses(site), vec![site.addr().into()]].concat();
            assert!(everywhere.contains(&at), "{}", service.name);
            // Health checks go there.
            assert!(everywhere.contains(&service.backend(site).ip()), "{}", service.name);
        }
    }
}
