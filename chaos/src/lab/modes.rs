//! Defines a lab's listeners for every forwarding mode other than plain full NAT. Each mode has its own VIP with TCP
//! and UDP echo services. These listeners are always IPv4, regardless of the lab's address families.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use anyhow::{Context, Result, ensure};
use holdfast_schema::flow::Protocol;
use holdfast_schema::session::ForwardingMode;
use serde_json::{Value, json};

use super::backends::{ECHO_PORT, PROXIED_PORT, UDP_PORT};
use super::plan::{DATA_INTERFACE, Machine, Plan};
use super::shared_subnet;
use super::spawn::{Priority, alive, spawn};
use super::topology::Topology;
use crate::command::{DEFAULT_TIMEOUT, run};
use crate::wait::until;

/// The backend program that decapsulates tunnelled packets and holds the VIPs.
pub const PROGRAM: &str = "holdfast-backend";

/// A forwarding mode with its options.
#[derive(Debug)]
pub struct ModeVariant {
    /// The variant's name in listeners and reports.
    pub name: &'static str,
    /// The variant's mode.
    pub mode: ForwardingMode,
    /// The listener configuration keys that select this variant.
    pub keys: &'static str,
    /// The variant's VIP behind a router. See [`Topology::vip`].
    pub vip: Ipv4Addr,
    /// Whether the variant passes the client's address to the backend, which is supported only for TCP.
    pub passes_client_address: bool,
}

const fn variant(
    name: &'static str,
    mode: ForwardingMode,
    keys: &'static str,
    vip: u8,
) -> ModeVariant {
    ModeVariant {
        name,
        mode,
        keys,
        vip: Ipv4Addr::new(203, 0, 113, vip),
        passes_client_address: false,
    }
}

/// Plain full NAT, which most listeners of the lab have.
pub const FULL_NAT: &str = "full-nat";

/// The modes other than plain full NAT.
pub const MODE_VARIANTS: [ModeVariant; 7] = [
    variant("dnat", ForwardingMode::Dnat, "mode = \"dnat\"", 12),
    variant("dsr-l2", ForwardingMode::DsrL2, "mode = \"dsr-l2\"", 13),
    variant("dsr-ipip", ForwardingMode::DsrTunnel, "mode = \"dsr-tunnel\"", 14),
    variant("dsr-gre", ForwardingMode::DsrTunnel, "mode = \"dsr-tunnel\"\ntunnel = \"gre\"", 15),
    variant("dsr-gue", ForwardingMode::DsrTunnel, "mode = \"dsr-tunnel\"\ntunnel = \"gue\"", 16),
    ModeVariant {
        passes_client_address: true,
        ..variant("toa", ForwardingMode::FullNat, "client-address = \"toa\"", 17)
    },
    ModeVariant {
        passes_client_address: true,
        ..variant(PROXY, ForwardingMode::FullNat, "client-address = \"proxy-v2\"", 18)
    },
];

/// The forwarding variants that work in a topology. With several routers, `dsr-l2` and `dnat` are omitted, because they
/// need the backends to be one hop from the directors.
pub fn variants(topology: Topology) -> impl Iterator<Item = &'static ModeVariant> {
    let is_routable = |mode| !matches!(mode, ForwardingMode::Dnat | ForwardingMode::DsrL2);
    MODE_VARIANTS.iter().filter(move |variant| is_routable(variant.mode) || !topology.is_fabric())
}

/// The mode whose servers must expect a PROXY header.
const PROXY: &str = "proxy-v2";

/// The name of the forwarding mode of one of the lab's VIPs.
pub fn name_for_vip(vip: IpAddr) -> &'static str {
    let is_at =
        |variant: &&ModeVariant| variant.vip == vip || Topology::Lan.vip(variant.vip) == vip;
    let known = MODE_VARIANTS.iter().find(is_at);
    known.map_or(FULL_NAT, |variant| variant.name)
}

/// A listener that uses one of the mode variants, together with its backend group.
pub struct Service {
    /// The name of both the listener and the group.
    pub name: String,
    /// The forwarding mode and options of the listener.
    pub variant: &'static ModeVariant,
    /// TCP or UDP.
    pub protocol: Protocol,
    /// The port at the VIP.
    pub port: u16,
    /// The port at the backends.
    pub backend_port: u16,
}

impl Service {
    /// The backend's address in the cluster configuration.
    pub fn backend(&self, machine: Machine) -> SocketAddr {
        let address = match self.variant.mode {
            ForwardingMode::DsrL2 => shared_subnet::addresses(machine)[0],
            _ => machine.addr().into(),
        };
        SocketAddr::new(address, self.backend_port)
    }
}

/// The services of all modes.
pub fn services(topology: Topology) -> impl Iterator<Item = Service> {
    variants(topology).flat_map(|variant| {
        let backend_port = if variant.name == PROXY { PROXIED_PORT } else { ECHO_PORT };
        let (name, protocol, port) = (variant.name.to_owned(), Protocol::Tcp, ECHO_PORT);
        let tcp = Service { name, variant, protocol, port, backend_port };
        let (name, protocol, port) = (format!("{}-udp", variant.name), Protocol::Udp, UDP_PORT);
        let udp = Service { name, variant, protocol, port, backend_port: port };
        [Some(tcp), (!variant.passes_client_address).then_some(udp)].into_iter().flatten()
    })
}

/// Returns the additional addresses on which a backend listens. These are the backend's address in the subnet that it
/// shares with the directors, and the VIPs of the modes that do not rewrite the destination address.
pub fn addresses(topology: Topology, machine: Machine) -> Vec<IpAddr> {
    let direct = variants(topology).filter(|variant| variant.mode.is_direct());
    let [lan, _] = shared_subnet::addresses(machine);
    std::iter::once(lan).chain(direct.map(|variant| topology.vip(variant.vip))).collect()
}

/// Starts `holdfast-backend` on a backend, and waits until it has configured the VIPs. The program's BPF file system is
/// mounted in the lab's directory, so it is unmounted when the lab is removed.
pub async fn prepare(plan: &Plan, machine: Machine) -> Result<()> {
    let machine_name = machine.name();
    let path = |file: &str| plan.file(&machine_name, file);
    let (pins, facts, config) = (path("bpf"), path("facts.json"), path("backend.toml"));
    std::fs::create_dir_all(&pins)?;
    run(&["mount", "-t", "bpf", PROGRAM, &pins.display().to_string()])
        .await
        .context("mounting a BPF file system")?;
    std::fs::write(&facts, serde_json::to_string_pretty(&cluster_facts(plan))?)?;
    std::fs::write(&config, agent_file(&facts.display(), &pins.display()))?;
    let (program, config) =
        (plan.binary(PROGRAM).display().to_string(), config.display().to_string());
    let (netns, log) = (plan.netns(machine), path("holdfast-backend.log"));
    let argv = [program.as_str(), "--config", &config, "run"];
    let pid = spawn(&netns, &argv, Priority::Normal, &log, &[]).await?;
    let configured = until("the VIPs are configured", DEFAULT_TIMEOUT, async || {
        if !alive(pid) {
            return Ok(false);
        }
        // `holdfast-backend` adds the VIPs last, after it has attached its BPF programs.
        let output = run(&["ip", "-n", &netns, "-o", "-4", "address", "show", "dev", "lo"]).await?;
        let missing = addresses(plan.topology, machine)
            .into_iter()
            .skip(1)
            .find(|vip| !output.contains(&format!(" {vip}/32 ")));
        ensure!(missing.is_none(), "{missing:?} is missing");
        Ok(true)
    });
    let configured = configured.await.with_context(|| machine_name.clone())?;
    ensure!(configured, "{PROGRAM} on {machine_name} has exited; see {}", log.display());
    Ok(())
}

/// Returns the content of `facts.json`, from which `holdfast-backend` learns the VIPs and the directors' addresses. All
/// values are known before the cluster is formed.
fn cluster_facts(plan: &Plan) -> Value {
    let vip = |Service { variant, protocol, port, .. }| json!({ "address": plan.topology.vip(variant.vip), "protocol": protocol, "port": port, "mode": variant.mode });
    json!({
        "revision": 1,
        "lips": [plan.lip_pools()[0]],
        "directors": plan.directors().map(|d| d.addr()).collect::<Vec<_>>(),
        "vips": services(plan.topology).map(vip).collect::<Vec<_>>(),
    })
}

/// The configuration of `holdfast-backend`. No cgroup is needed, because the servers listen on the VIPs and do not
/// query client addresses.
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
    fn vip_identifies_forwarding_mode() {
        for variant in &MODE_VARIANTS {
            assert_eq!(name_for_vip(variant.vip.into()), variant.name);
            assert!(!SPARE_VIPS.contains(&variant.vip), "{}", variant.name);
        }
        for vip in Families::Both.vips() {
            assert_eq!(name_for_vip(vip), FULL_NAT);
        }
    }

    #[test]
    fn backend_listens_on_every_destination_address() {
        for service in services(Topology::Routed) {
            let machine = backend(2);
            let at = if service.variant.mode.is_direct() {
                service.variant.vip.into()
            } else {
                service.backend(machine).ip()
            };
            let everywhere =
                [addresses(Topology::Routed, machine), vec![machine.addr().into()]].concat();
            assert!(everywhere.contains(&at), "{}", service.name);
            // Health checks use the backend's configured address.
            assert!(everywhere.contains(&service.backend(machine).ip()), "{}", service.name);
        }
    }
}
