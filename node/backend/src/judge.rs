//! Validates this machine against the configuration, and gives a remedy for each problem. No I/O: [`crate::survey`]
//! collects the inputs.

use std::net::{IpAddr, SocketAddr};

use serde::Serialize;

use crate::config::{Config, Tunnel};
use crate::machine::{Direction, Link, SETTINGS};
use crate::maps::{IS_TUNNELLED, IS_VIP};
use crate::wanted::{GUE_PORT, Wanted};

/// The usual maximum size of a client's packet.
const USUAL_MTU: u32 = 1500;

/// Every host must accept packets of this size (RFC 791), so it is the lower limit for the MTU.
const LEAST_MTU: u32 = 576;

/// With either of these features the kernel merges tunnel datagrams, and only the first one is decapsulated.
const MERGING: [&str; 2] = ["rx-udp-gro-forwarding", "rx-gro-list"];

/// The subject of findings about programs that run before ours.
pub const PROGRAM_ORDER: &str = "program order";

/// The subjects of refusals that turn GUE off in a running daemon.
pub const GUE_SUBJECTS: [&str; 2] = ["GRO", "GUE port"];

/// An interface that carries the cluster's traffic.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Way {
    /// The interface.
    pub link: Link,
    /// The effective value of `rp_filter`.
    pub rp_filter: u32,
    /// The effective values of the [`SETTINGS`].
    pub arp: [u32; 2],
    /// Names of the features that are on.
    pub features: Vec<String>,
    /// The directors' tunnel packets arrive on this interface.
    pub from_directors: bool,
    /// Replies to clients leave through this interface.
    pub to_clients: bool,
    /// The qdisc `ingress` occupies the place of the `clsact` that our filters need. Never set with tcx.
    pub ingress_qdisc: bool,
    /// Descriptions of the programs that run before ours.
    pub earlier: Vec<(Direction, String)>,
}

/// The observed state of this machine.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Survey {
    /// Capabilities that this process lacks.
    pub capabilities: Vec<String>,
    /// Whether there is a cgroup v2.
    pub cgroup: bool,
    /// Whether programs are attached with tcx instead of tc filters.
    pub tcx: bool,
    /// The interfaces of the configuration, or those that were found.
    pub ways: Vec<Way>,
    /// Interfaces of the configuration that do not exist.
    pub absent: Vec<String>,
    /// The source address of this machine's own connections to each `dnat` listener that it serves.
    pub dnat_sources: Vec<(SocketAddr, IpAddr)>,
    /// VIPs that are not on `lo`.
    pub not_held: Vec<String>,
}

/// The result of one check.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct Finding {
    /// What was checked.
    pub subject: &'static str,
    /// The problem, or `None` if the check passed.
    pub problem: Option<String>,
    /// What to do about it.
    pub remedy: String,
    /// Whether `run` refuses to start, because traffic would be lost or forged traffic would be trusted.
    pub refused: bool,
}

impl Finding {
    /// A check that passed.
    pub fn fine(subject: &'static str) -> Finding {
        Finding { subject, problem: None, remedy: String::new(), refused: false }
    }

    /// A problem that `run` tolerates or repairs.
    pub fn lack(subject: &'static str, problem: String, remedy: String) -> Finding {
        Finding { subject, problem: Some(problem), remedy, refused: false }
    }

    /// A problem that prevents `run` from starting.
    fn refusal(subject: &'static str, problem: String, remedy: String) -> Finding {
        Finding { refused: true, ..Finding::lack(subject, problem, remedy) }
    }
}

/// Runs all checks that apply to this configuration.
pub fn judge(config: &Config, wanted: &Wanted, survey: &Survey) -> Vec<Finding> {
    let mut found = Vec::new();
    let mut subject = |name: &'static str, problems: Vec<Finding>| {
        if problems.is_empty() { found.push(Finding::fine(name)) } else { found.extend(problems) }
    };
    let tunnelled = wanted.has(IS_TUNNELLED);
    subject("capabilities", capabilities(survey));
    subject("cgroup v2", cgroup(config, wanted, survey));
    subject("interfaces", interfaces(config, wanted, survey));
    subject("backend address", listed(wanted));
    if [Direction::In, Direction::Out]
        .into_iter()
        .any(|direction| wanted.needs_program(config, direction))
    {
        subject("qdisc", qdisc(survey));
        subject(PROGRAM_ORDER, order(survey));
    }
    if !wanted.dnat_addresses.is_empty() {
        subject("source address", dnat_sources(config, wanted, survey));
    }
    if tunnelled {
        subject("GUE port", gue_port(config, wanted));
        subject("reverse path filter", reverse_path(survey));
        subject("MTU", mtu(config, wanted, survey));
        subject("GRO", merging(config, survey));
    }
    if wanted.has(IS_VIP) {
        subject("ARP for VIPs", arp(survey));
        subject("VIPs on lo", held(config, survey));
    }
    found
}

fn capabilities(survey: &Survey) -> Vec<Finding> {
    if survey.capabilities.is_empty() {
        return Vec::new();
    }
    let problem = format!("this process lacks {}", survey.capabilities.join(", "));
    let remedy = "run it as root, or through the unit holdfast-backend.service".to_owned();
    vec![Finding::refusal("capabilities", problem, remedy)]
}

fn cgroup(config: &Config, wanted: &Wanted, survey: &Survey) -> Vec<Finding> {
    let for_whom = match (config.client_addresses, config.udp_answers && wanted.has(IS_VIP)) {
        (true, _) => "`client-addresses`",
        (false, true) => "`udp-answers`",
        _ => return Vec::new(),
    };
    if survey.cgroup {
        return Vec::new();
    }
    let problem = format!("no cgroup v2 hierarchy is visible, but {for_whom} requires one");
    let remedy =
        "run `mount -t cgroup2 none /sys/fs/cgroup/unified` and set `cgroup` to that path; or, if \
         `ip netns exec` hides it, use `nsenter --net`; or disable that feature"
            .to_owned();
    vec![Finding::refusal("cgroup v2", problem, remedy)]
}

fn interfaces(config: &Config, wanted: &Wanted, survey: &Survey) -> Vec<Finding> {
    let subject = "interfaces";
    let mut found = Vec::new();
    for name in &survey.absent {
        let problem = format!("there is no interface `{name}`");
        found.push(Finding::refusal(
            subject,
            problem,
            "`ip link` lists the existing interfaces".to_owned(),
        ));
    }
    if survey.ways.is_empty() && found.is_empty() && wanted.has(IS_VIP) {
        let problem = format!(
            "there is no route to a director and no default route ({:?})",
            config.interfaces
        );
        let remedy = "name the interface, like `interfaces = [\"eth0\"]`".to_owned();
        found.push(Finding::lack(subject, problem, remedy));
    }
    for way in &survey.ways {
        let name = &way.link.name;
        if !way.link.ethernet {
            let problem = format!("`{name}` is not an Ethernet interface");
            let remedy = "set `interfaces` to another interface".to_owned();
            found.push(Finding::refusal(subject, problem, remedy));
        } else if !way.link.up {
            let remedy = format!("`ip link set {name} up`");
            found.push(Finding::lack(subject, format!("`{name}` is down"), remedy));
        }
    }
    found
}

fn listed(wanted: &Wanted) -> Vec<Finding> {
    if !wanted.unlisted {
        return Vec::new();
    }
    let problem =
        "no address of this machine is a backend of any listener, so it serves no VIP".to_owned();
    let remedy = "add it to a group; if the directors reach it through NAT, list that address in `addresses`".to_owned();
    vec![Finding::lack("backend address", problem, remedy)]
}

/// Directors never send a `dnat` client to itself, but recognize a backend only by its address in the group.
fn dnat_sources(config: &Config, wanted: &Wanted, survey: &Survey) -> Vec<Finding> {
    let judge = |(listener, source): &(SocketAddr, IpAddr)| {
        // Behind NAT, the group's address is on no interface.
        let own = wanted.dnat_addresses.get(listener).filter(|own| !config.addresses.contains(own));
        let own = own.filter(|own| *own != source)?;
        let problem = format!(
            "this machine connects to the dnat listener {listener} from {source}, but is its backend as {own}; such a \
             connection hangs when it is scheduled to this machine"
        );
        let remedy = format!("`ip route add {} via GATEWAY src {own}`", listener.ip());
        Some(Finding::lack("source address", problem, remedy))
    };
    survey.dnat_sources.iter().filter_map(judge).collect()
}

/// The qdisc `ingress` has one list of filters, in which our egress program would replace our ingress program.
fn qdisc(survey: &Survey) -> Vec<Finding> {
    let refuse = |way: &Way| {
        let name = &way.link.name;
        let problem =
            format!("`{name}` has the qdisc `ingress`, but without tcx the programs need `clsact`");
        let remedy = format!(
            "`tc qdisc del dev {name} ingress; tc qdisc add dev {name} clsact`, then add its filters again with \
             `tc filter add dev {name} ingress ...`; or use Linux 6.6 or newer with `tcx = true`"
        );
        Finding::refusal("qdisc", problem, remedy)
    };
    survey.ways.iter().filter(|way| way.ingress_qdisc).map(refuse).collect()
}

/// `run` starts in spite of earlier programs, because they may well pass packets on.
fn order(survey: &Survey) -> Vec<Finding> {
    let remedy = match survey.tcx {
        true => "`systemctl restart holdfast-backend` attaches before all other programs",
        false => {
            "give the other filter a priority above 7, or use Linux 6.6 or newer with `tcx = true`"
        }
    };
    let mut found = Vec::new();
    for way in &survey.ways {
        for (direction, program) in &way.earlier {
            let problem = format!(
                "{program} runs first at the {} of `{}`; packets that it accepts or redirects bypass holdfast-backend",
                direction.name(),
                way.link.name
            );
            found.push(Finding::lack(PROGRAM_ORDER, problem, remedy.to_owned()));
        }
    }
    found
}

/// Full NAT delivers a client's datagram from a LIP. At the GUE port, its payload would pass as a director's packet.
fn gue_port(config: &Config, wanted: &Wanted) -> Vec<Finding> {
    let Some(listener) = wanted.gue_conflict.filter(|_| config.tunnels.contains(&Tunnel::Gue))
    else {
        return Vec::new();
    };
    let problem = format!(
        "the full-nat listener {listener} forwards to UDP port {GUE_PORT} of this machine, so its clients could \
         forge GUE packets"
    );
    let remedy = "move that backend to another port, or remove \"gue\" from `tunnels`".to_owned();
    vec![Finding::refusal("GUE port", problem, remedy)]
}

/// Strict reverse path filtering drops a client's packet if the route back to the client uses another interface. A
/// decapsulated packet counts as received on the interface on which the tunnel packet arrived.
fn reverse_path(survey: &Survey) -> Vec<Finding> {
    let elsewhere = |way: &&Way| way.from_directors && !way.to_clients && way.rp_filter == 1;
    if !survey.ways.iter().any(|way| way.to_clients) {
        return Vec::new();
    }
    let judge = |way: &Way| {
        let name = &way.link.name;
        let problem = format!(
            "strict rp_filter on `{name}` drops decapsulated packets, because replies leave through another interface"
        );
        // The kernel uses the larger of the interface's and the global value, so setting the interface's is enough.
        let remedy = format!("`sysctl -w net/ipv4/conf/{name}/rp_filter=2`");
        Finding::refusal("reverse path filter", problem, remedy)
    };
    survey.ways.iter().filter(elsewhere).map(judge).collect()
}

/// The maximum header bytes that any accepted tunnel adds after the outer IP header.
fn tunnel_bytes(config: &Config) -> u32 {
    config.tunnels.iter().map(|tunnel| tunnel.most_bytes()).max().unwrap_or(0)
}

/// The longest packet that fits into a tunnel.
pub fn tunnel_mtu(config: &Config, wanted: &Wanted, survey: &Survey) -> u32 {
    let overhead = wanted.overhead(tunnel_bytes(config));
    let ways = survey.ways.iter().filter(|way| way.from_directors);
    let least = ways.map(|way| way.link.mtu).min();
    least.unwrap_or(USUAL_MTU).saturating_sub(overhead).max(LEAST_MTU)
}

fn mtu(config: &Config, wanted: &Wanted, survey: &Survey) -> Vec<Finding> {
    let fits = tunnel_mtu(config, wanted, survey);
    if config.clamp_mss || fits >= USUAL_MTU {
        return Vec::new();
    }
    let problem =
        format!("packets of {USUAL_MTU} bytes do not fit into the tunnel (the maximum is {fits})");
    let needed = USUAL_MTU + wanted.overhead(tunnel_bytes(config));
    let remedy = format!(
        "set `clamp-mss = true`, or use an MTU of {needed} on this machine, the directors and the path between them"
    );
    vec![Finding::refusal("MTU", problem, remedy)]
}

fn merging(config: &Config, survey: &Survey) -> Vec<Finding> {
    if !config.tunnels.contains(&Tunnel::Gue) {
        return Vec::new();
    }
    let mut found = Vec::new();
    for way in survey.ways.iter().filter(|way| way.from_directors) {
        for feature in MERGING.iter().filter(|f| way.features.iter().any(|on| on == *f)) {
            let name = &way.link.name;
            let problem = format!(
                "{feature} is enabled on `{name}`: the kernel merges GUE packets before decapsulation, so they are lost"
            );
            let remedy =
                format!("`ethtool -K {name} {feature} off`, or remove \"gue\" from `tunnels`");
            found.push(Finding::refusal("GRO", problem, remedy));
        }
    }
    found
}

fn arp(survey: &Survey) -> Vec<Finding> {
    let mut found = Vec::new();
    for way in &survey.ways {
        for (value, (setting, least)) in way.arp.iter().zip(SETTINGS) {
            // With arp_ignore from 3 to 7 the kernel still answers ARP for VIPs (3 only checks the address's scope).
            let enough = *value >= least && !(setting == "arp_ignore" && (3..8).contains(value));
            if !enough {
                let name = &way.link.name;
                let problem = format!(
                    "{setting} is {value} on `{name}`: this machine answers ARP for VIPs, which diverts their traffic \
                     from the routers"
                );
                let remedy = format!(
                    "`holdfast-backend run` sets it, or `sysctl -w net.ipv4.conf.all.{setting}={least}`"
                );
                found.push(Finding::lack("ARP for VIPs", problem, remedy));
            }
        }
    }
    found
}

fn held(config: &Config, survey: &Survey) -> Vec<Finding> {
    if survey.not_held.is_empty() {
        return Vec::new();
    }
    let problem = format!("not on `lo`: {}", survey.not_held.join(", "));
    let remedy = if config.hold_vips {
        "`holdfast-backend run` adds them".to_owned()
    } else {
        format!(
            "`ip address add {} dev lo` (likewise for the others), or set `hold-vips = true`",
            survey.not_held[0]
        )
    };
    vec![Finding::lack("VIPs on lo", problem, remedy)]
}
