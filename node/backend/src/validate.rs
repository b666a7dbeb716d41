//! Validates this machine against the configuration, and gives a remedy for each problem. This module performs no I/O;
//! [`crate::survey`] collects the inputs.
//!
//! Each check produces *findings*. A *refusal* is a finding that prevents the daemon from starting.

use std::net::{IpAddr, SocketAddr};

use holdfast_schema::facts::GUE_PORT;
use serde::Serialize;

use crate::config::{Config, Tunnel};
use crate::desired::DesiredState;
use crate::machine::{ARP_SETTINGS, Direction, Link};
use crate::maps::{IS_TUNNELLED, IS_VIP};

/// The usual maximum size of a client's packet.
const STANDARD_MTU: u32 = 1500;

/// Every host must accept packets of this size (RFC 791), so it is the lower limit for the MTU.
const MIN_MTU: u32 = 576;

/// NIC features that make the kernel merge GUE datagrams. Only the first datagram of a merged packet would be
/// decapsulated.
const GRO_FEATURES: [&str; 2] = ["rx-udp-gro-forwarding", "rx-gro-list"];

/// The `subject` of the findings about other BPF programs and tc filters that run before our programs.
pub const PROGRAM_ORDER: &str = "program order";

/// If the daemon is already running, a refusal with one of these subjects turns GUE decapsulation off.
pub const GUE_SUBJECTS: [&str; 2] = ["GRO", "GUE port"];

/// An interface that carries the cluster's traffic.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Interface {
    /// The interface.
    pub link: Link,
    /// The effective value of `rp_filter`.
    pub rp_filter: u32,
    /// The effective values of the [`ARP_SETTINGS`].
    pub arp: [u32; 2],
    /// The names of the interface's enabled ethtool features.
    pub features: Vec<String>,
    /// Whether the directors' tunnel packets arrive on this interface.
    pub from_directors: bool,
    /// Whether replies to clients leave through this interface.
    pub to_clients: bool,
    /// Whether the interface has the qdisc `ingress`, which prevents adding the qdisc `clsact` that our tc filters
    /// need. Always `false` if the programs are attached with tcx.
    pub ingress_qdisc: bool,
    /// Descriptions of the programs that run before ours.
    pub earlier_programs: Vec<(Direction, String)>,
}

/// The observed state of this machine.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Survey {
    /// Capabilities that this process lacks.
    pub missing_capabilities: Vec<String>,
    /// Whether a cgroup v2 hierarchy is available.
    pub cgroup: bool,
    /// Whether programs are attached with tcx instead of tc filters.
    pub tcx: bool,
    /// The configured interfaces, or the interfaces that were selected automatically.
    pub interfaces: Vec<Interface>,
    /// The names of configured interfaces that do not exist.
    pub missing_interfaces: Vec<String>,
    /// The source address of this machine's own connections to each `dnat` listener that it serves.
    pub dnat_sources: Vec<(SocketAddr, IpAddr)>,
    /// VIPs that are not on `lo`.
    pub missing_vips: Vec<String>,
}

/// The result of one check.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct Finding {
    /// The name of the check.
    pub subject: &'static str,
    /// The problem, or `None` if the check passed.
    pub problem: Option<String>,
    /// Instructions for fixing the problem.
    pub remedy: String,
    /// Whether the daemon refuses to start, because traffic would be lost or forged traffic would be trusted.
    pub refused: bool,
}

impl Finding {
    /// A check that passed.
    pub fn passed(subject: &'static str) -> Finding {
        Finding { subject, problem: None, remedy: String::new(), refused: false }
    }

    /// Creates the finding for a problem that the daemon tolerates or repairs.
    pub fn warning(subject: &'static str, problem: String, remedy: String) -> Finding {
        Finding { subject, problem: Some(problem), remedy, refused: false }
    }

    /// Creates the finding for a problem that prevents the daemon from starting.
    fn refusal(subject: &'static str, problem: String, remedy: String) -> Finding {
        Finding { refused: true, ..Finding::warning(subject, problem, remedy) }
    }
}

/// Runs all checks that apply to this configuration.
pub fn validate(config: &Config, desired: &DesiredState, survey: &Survey) -> Vec<Finding> {
    let mut findings = Vec::new();
    let mut subject = |name: &'static str, problems: Vec<Finding>| {
        if problems.is_empty() {
            findings.push(Finding::passed(name))
        } else {
            findings.extend(problems)
        }
    };
    let tunnelled = desired.has_role(IS_TUNNELLED);
    subject("capabilities", check_capabilities(survey));
    subject("cgroup v2", check_cgroup(config, desired, survey));
    subject("interfaces", check_interfaces(config, desired, survey));
    subject("backend address", check_backend_address(desired));
    if [Direction::In, Direction::Out]
        .into_iter()
        .any(|direction| desired.needs_program(config, direction))
    {
        subject("qdisc", check_qdisc(survey));
        subject(PROGRAM_ORDER, check_program_order(survey));
    }
    if !desired.dnat_addresses.is_empty() {
        subject("source address", check_dnat_sources(config, desired, survey));
    }
    if tunnelled {
        subject("GUE port", check_gue_port(config, desired));
        subject("reverse path filter", check_reverse_path(survey));
        subject("MTU", check_mtu(config, desired, survey));
        subject("GRO", check_gro(config, survey));
    }
    if desired.has_role(IS_VIP) {
        subject("ARP for VIPs", check_arp(survey));
        subject("VIPs on lo", check_vips_on_loopback(config, survey));
    }
    findings
}

fn check_capabilities(survey: &Survey) -> Vec<Finding> {
    if survey.missing_capabilities.is_empty() {
        return Vec::new();
    }
    let problem = format!("this process lacks {}", survey.missing_capabilities.join(", "));
    let remedy = "run it as root, or through the unit holdfast-backend.service".to_owned();
    vec![Finding::refusal("capabilities", problem, remedy)]
}

fn check_cgroup(config: &Config, desired: &DesiredState, survey: &Survey) -> Vec<Finding> {
    let feature = match (config.client_addresses, config.udp_answers && desired.has_role(IS_VIP)) {
        (true, _) => "`client-addresses`",
        (false, true) => "`udp-answers`",
        _ => return Vec::new(),
    };
    if survey.cgroup {
        return Vec::new();
    }
    let problem = format!("no cgroup v2 hierarchy is visible, but {feature} requires one");
    let remedy =
        "run `mount -t cgroup2 none /sys/fs/cgroup/unified` and set `cgroup` to that path; or, if \
         `ip netns exec` hides it, use `nsenter --net`; or disable that feature"
            .to_owned();
    vec![Finding::refusal("cgroup v2", problem, remedy)]
}

fn check_interfaces(config: &Config, desired: &DesiredState, survey: &Survey) -> Vec<Finding> {
    let subject = "interfaces";
    let mut findings = Vec::new();
    for name in &survey.missing_interfaces {
        let problem = format!("there is no interface `{name}`");
        findings.push(Finding::refusal(
            subject,
            problem,
            "`ip link` lists the existing interfaces".to_owned(),
        ));
    }
    if survey.interfaces.is_empty() && findings.is_empty() && desired.has_role(IS_VIP) {
        let problem = format!(
            "there is no route to a director and no default route ({:?})",
            config.interfaces
        );
        let remedy = "name the interface, like `interfaces = [\"eth0\"]`".to_owned();
        findings.push(Finding::warning(subject, problem, remedy));
    }
    for interface in &survey.interfaces {
        let name = &interface.link.name;
        if !interface.link.ethernet {
            let problem = format!("`{name}` is not an Ethernet interface");
            let remedy = "set `interfaces` to another interface".to_owned();
            findings.push(Finding::refusal(subject, problem, remedy));
        } else if !interface.link.up {
            let remedy = format!("`ip link set {name} up`");
            findings.push(Finding::warning(subject, format!("`{name}` is down"), remedy));
        }
    }
    findings
}

fn check_backend_address(desired: &DesiredState) -> Vec<Finding> {
    if !desired.unlisted {
        return Vec::new();
    }
    let problem =
        "no address of this machine is a backend of any listener, so it serves no VIP".to_owned();
    let remedy = "add it to a group; if the directors reach it through NAT, list that address in `addresses`".to_owned();
    vec![Finding::warning("backend address", problem, remedy)]
}

/// Checks the source address of this machine's own connections to `dnat` listeners. Directors avoid sending a backend's
/// connection back to the same backend, but they can do so only if the connection's source is the address that the
/// backend has in its group.
fn check_dnat_sources(config: &Config, desired: &DesiredState, survey: &Survey) -> Vec<Finding> {
    let check_listener = |(listener, source): &(SocketAddr, IpAddr)| {
        // Behind NAT, this machine's address in the group is on none of its interfaces, so it cannot be the source.
        let own =
            desired.dnat_addresses.get(listener).filter(|own| !config.addresses.contains(own));
        let own = own.filter(|own| *own != source)?;
        let problem = format!(
            "this machine connects to the dnat listener {listener} from {source}, but is its backend as {own}; such a \
             connection hangs when it is scheduled to this machine"
        );
        let remedy = format!("`ip route add {} via GATEWAY src {own}`", listener.ip());
        Some(Finding::warning("source address", problem, remedy))
    };
    survey.dnat_sources.iter().filter_map(check_listener).collect()
}

/// Refuses interfaces that have the qdisc `ingress`. That qdisc has a single list of filters for both directions, so
/// our egress program would replace our ingress program.
fn check_qdisc(survey: &Survey) -> Vec<Finding> {
    let refuse = |interface: &Interface| {
        let name = &interface.link.name;
        let problem =
            format!("`{name}` has the qdisc `ingress`, but without tcx the programs need `clsact`");
        let remedy = format!(
            "`tc qdisc del dev {name} ingress; tc qdisc add dev {name} clsact`, then add its filters again with \
             `tc filter add dev {name} ingress ...`; or use Linux 6.6 or newer with `tcx = true`"
        );
        Finding::refusal("qdisc", problem, remedy)
    };
    survey.interfaces.iter().filter(|interface| interface.ingress_qdisc).map(refuse).collect()
}

/// Warns about programs that run before our programs. The daemon still starts, because those programs may pass the
/// packets on to ours.
fn check_program_order(survey: &Survey) -> Vec<Finding> {
    let remedy = if survey.tcx {
        "`systemctl restart holdfast-backend` attaches before all other programs"
    } else {
        "give the other filter a priority above 7, or use Linux 6.6 or newer with `tcx = true`"
    };
    let mut findings = Vec::new();
    for interface in &survey.interfaces {
        for (direction, program) in &interface.earlier_programs {
            let problem = format!(
                "{program} runs first at the {} of `{}`; packets that it accepts or redirects bypass holdfast-backend",
                direction.name(),
                interface.link.name
            );
            findings.push(Finding::warning(PROGRAM_ORDER, problem, remedy.to_owned()));
        }
    }
    findings
}

/// Refuses a full-NAT listener that forwards to the GUE port. With full NAT, a client's datagram arrives with a
/// director's LIP as its source. At the GUE port, the client's payload would therefore be accepted as a tunnel packet
/// from a director.
fn check_gue_port(config: &Config, desired: &DesiredState) -> Vec<Finding> {
    let Some(listener) = desired.gue_conflict.filter(|_| config.tunnels.contains(&Tunnel::Gue))
    else {
        return Vec::new();
    };
    let problem = format!(
        "the full-nat listener {listener} forwards to UDP port {GUE_PORT} of this machine, so its clients could \
         forge GUE packets"
    );
    let remedy = format!(
        "move that backend to another port, leave {GUE_PORT} out of the listener's `ports`, or remove \"gue\" from \
         `tunnels`"
    );
    vec![Finding::refusal("GUE port", problem, remedy)]
}

/// Strict reverse path filtering drops a client's packet if the route back to the client uses another interface. A
/// decapsulated packet counts as received on the interface on which the tunnel packet arrived.
fn check_reverse_path(survey: &Survey) -> Vec<Finding> {
    let is_asymmetric = |interface: &&Interface| {
        interface.from_directors && !interface.to_clients && interface.rp_filter == 1
    };
    if !survey.interfaces.iter().any(|interface| interface.to_clients) {
        return Vec::new();
    }
    let to_finding = |interface: &Interface| {
        let name = &interface.link.name;
        let problem = format!(
            "strict rp_filter on `{name}` drops decapsulated packets, because replies leave through another interface"
        );
        // Changing `rp_filter` on the interface is enough, because the kernel uses the maximum of the interface's value
        // and the global value.
        let remedy = format!("`sysctl -w net/ipv4/conf/{name}/rp_filter=2`");
        Finding::refusal("reverse path filter", problem, remedy)
    };
    survey.interfaces.iter().filter(is_asymmetric).map(to_finding).collect()
}

/// The maximum number of header bytes that an accepted kind of tunnel adds after the outer IP header.
fn tunnel_bytes(config: &Config) -> u32 {
    config.tunnels.iter().map(|tunnel| tunnel.max_header_bytes()).max().unwrap_or(0)
}

/// The maximum size of a packet that fits into a tunnel, in bytes.
pub fn tunnel_mtu(config: &Config, desired: &DesiredState, survey: &Survey) -> u32 {
    let overhead = desired.overhead(tunnel_bytes(config));
    let interfaces = survey.interfaces.iter().filter(|interface| interface.from_directors);
    let minimum = interfaces.map(|interface| interface.link.mtu).min();
    minimum.unwrap_or(STANDARD_MTU).saturating_sub(overhead).max(MIN_MTU)
}

fn check_mtu(config: &Config, desired: &DesiredState, survey: &Survey) -> Vec<Finding> {
    let max_packet = tunnel_mtu(config, desired, survey);
    if config.clamp_mss || max_packet >= STANDARD_MTU {
        return Vec::new();
    }
    let problem = format!(
        "packets of {STANDARD_MTU} bytes do not fit into the tunnel (the maximum is {max_packet})"
    );
    let needed = STANDARD_MTU + desired.overhead(tunnel_bytes(config));
    let remedy = format!(
        "set `clamp-mss = true`, or use an MTU of {needed} on this machine, the directors and the path between them"
    );
    vec![Finding::refusal("MTU", problem, remedy)]
}

fn check_gro(config: &Config, survey: &Survey) -> Vec<Finding> {
    if !config.tunnels.contains(&Tunnel::Gue) {
        return Vec::new();
    }
    let mut findings = Vec::new();
    for interface in survey.interfaces.iter().filter(|interface| interface.from_directors) {
        for feature in GRO_FEATURES.iter().filter(|f| interface.features.iter().any(|on| on == *f))
        {
            let name = &interface.link.name;
            let problem = format!(
                "{feature} is enabled on `{name}`: the kernel merges GUE packets before decapsulation, so they are lost"
            );
            let remedy =
                format!("`ethtool -K {name} {feature} off`, or remove \"gue\" from `tunnels`");
            findings.push(Finding::refusal("GRO", problem, remedy));
        }
    }
    findings
}

fn check_arp(survey: &Survey) -> Vec<Finding> {
    let mut findings = Vec::new();
    for interface in &survey.interfaces {
        for (value, (setting, minimum)) in interface.arp.iter().zip(ARP_SETTINGS) {
            // With arp_ignore from 3 to 7 the kernel still answers ARP for VIPs (3 only checks the address's scope).
            let is_sufficient =
                *value >= minimum && !(setting == "arp_ignore" && (3..8).contains(value));
            if !is_sufficient {
                let name = &interface.link.name;
                let problem = format!(
                    "{setting} is {value} on `{name}`: this machine answers ARP for VIPs, which diverts their traffic \
                     from the routers"
                );
                let remedy = format!(
                    "`holdfast-backend run` sets it, or `sysctl -w net.ipv4.conf.all.{setting}={minimum}`"
                );
                findings.push(Finding::warning("ARP for VIPs", problem, remedy));
            }
        }
    }
    findings
}

fn check_vips_on_loopback(config: &Config, survey: &Survey) -> Vec<Finding> {
    if survey.missing_vips.is_empty() {
        return Vec::new();
    }
    let problem = format!("not on `lo`: {}", survey.missing_vips.join(", "));
    let remedy = if config.hold_vips {
        "`holdfast-backend run` adds them".to_owned()
    } else {
        format!(
            "`ip address add {} dev lo` (likewise for the others), or set `hold-vips = true`",
            survey.missing_vips[0]
        )
    };
    vec![Finding::warning("VIPs on lo", problem, remedy)]
}
