//! Checks a machine's kernel, interfaces and routes. This module does no I/O.

use std::net::IpAddr;

use holdfast_schema::config::AnnounceMode;
use holdfast_schema::config::limits::SINGLE_BUFFER_MTU;

use super::Subject;
use super::report::{Check, Report};
use crate::machine::{ARP_INSPECTION, Facts, Link, Route, list};

const OLDEST_KERNEL: (u32, u32) = (5, 9);
/// The first kernel whose arm64 JIT compiles the fast lane's barriers.
const OLDEST_ARM64_FAST_LANE: (u32, u32) = (5, 18);
const MAX_MTU: u32 = 9_216;
/// The lowest source port of BFD packets (RFC 5881).
const FIRST_BFD_PORT: u16 = 49_152;

/// The offloads that merge packets in a way that prevents forwarding. Each entry has the offload's name in `ethtool
/// -k`, in `ethtool -K` and in messages. With native XDP, only LRO matters.
const MERGING: [(&str, &str, &str); 2] =
    [("large-receive-offload", "lro", "LRO"), ("rx-gro-list", "rx-gro-list", "list GRO")];

/// Runs all checks of this module.
pub fn check(facts: &Facts, subject: &Subject, report: &mut Report) {
    kernel(facts, subject, report);
    for name in &subject.interfaces {
        let Some(link) = facts.link(name) else {
            let remedy = "name an interface that `ip -br link` lists";
            report.problem(Check::Interface, format!("interface {name} does not exist"), remedy);
            continue;
        };
        // The daemon knows whether another uplink has taken over, so its finding has the right severity.
        if !link.has_carrier && subject.has_interface_finding {
            continue;
        }
        if interface(facts, link, subject, report) {
            driver(link, subject, report);
            queues(facts, link, subject, report);
            offloads(facts, link, subject, report);
            mtu(facts, link, report);
            reverse_path(facts, link, report);
            bridge_filter(facts, link, report);
        }
    }
    if subject.interfaces.iter().any(|name| facts.link(name).is_some()) {
        routes(facts, subject, report);
    }
    if facts.has_firewall {
        report.warning(
            Check::Firewall,
            "this machine's firewall rules do not apply to the VIPs, because Holdfast forwards before netfilter",
            "restrict clients with the listeners' `allow` and `deny`; see docs/how-to/listeners.md#allow-and-deny-lists",
        );
    }
    if subject.mode == Some(AnnounceMode::Lan) {
        report.skipped(Check::Lan, format!("the switch is not examined: {ARP_INSPECTION}"));
    }
    match facts.clock_synchronised {
        Some(true) => report.ok(Check::Clocks, "this machine's clock is synchronised"),
        Some(false) => report.warning(
            Check::Clocks,
            "no time service has synchronised this machine's clock",
            "install chrony or systemd-timesyncd; tokens and certificates expire by this clock",
        ),
        None if subject.xdp_mode.is_some() => {}
        None => report.skipped(Check::Clocks, "timedatectl does not report the clock's state"),
    }
    bird(facts, subject, report);
}

fn kernel_version(facts: &Facts) -> (u32, u32) {
    let mut numbers = facts.kernel.split(|c: char| !c.is_ascii_digit()).flat_map(str::parse);
    (numbers.next().unwrap_or(0), numbers.next().unwrap_or(0))
}

fn kernel(facts: &Facts, subject: &Subject, report: &mut Report) {
    let Facts { kernel, architecture, .. } = facts;
    report.ok(Check::Kernel, format!("Linux {kernel} on {architecture}, with AF_XDP"));
    if kernel_version(facts) < OLDEST_KERNEL {
        report.problem(
            Check::Kernel,
            format!("Linux {kernel} is too old"),
            "install Linux 5.9 or newer",
        );
    }
    if !facts.has_af_xdp {
        let remedy = "install a kernel with CONFIG_XDP_SOCKETS";
        report.problem(Check::Kernel, "the kernel has no AF_XDP sockets", remedy);
    }
    if architecture == "aarch64" && kernel_version(facts) < OLDEST_ARM64_FAST_LANE {
        let message =
            format!("on arm64, Linux {kernel} has no fast lane, so workers forward every packet");
        report.warning(Check::Kernel, message, "install Linux 5.18 or newer for high packet rates");
    } else if !["x86_64", "aarch64"].contains(&architecture.as_str()) {
        let message = format!(
            "the fast lane is unavailable on {architecture}, so workers forward every packet"
        );
        report.warning(Check::Kernel, message, "use x86-64 or arm64 for high packet rates");
    }
    if subject.mode != Some(AnnounceMode::Bgp) {
        return;
    }
    if !facts.has_tun {
        let remedy = "run `modprobe tun`; in a container, pass the device in";
        report.problem(
            Check::Kernel,
            "/dev/net/tun is missing, and the guard needs it for the routes",
            remedy,
        );
    }
    if subject.uses_ipv6 && facts.disables_ipv6 {
        report.problem(
            Check::Kernel,
            "IPv6 is disabled on new interfaces, so the guard's TUN device cannot carry IPv6 routes",
            "set net.ipv6.conf.default.disable_ipv6=0, and restart holdfastd",
        );
    }
}

/// Returns whether the interface is usable enough for the other checks.
fn interface(facts: &Facts, link: &Link, subject: &Subject, report: &mut Report) -> bool {
    let name = &link.name;
    let fault = if let Some(master) = &link.master {
        Some((format!("is a member of {master}"), format!("use {master} as the data interface")))
    } else if !link.is_ethernet {
        Some(("is not an Ethernet interface".into(), "use a network card, a VLAN or a bond".into()))
    } else if !link.is_up {
        Some(("is down".into(), format!("run `ip link set {name} up`")))
    } else if !link.has_carrier {
        Some(("has no carrier".into(), "check the cable and the switch port".into()))
    } else if link.addresses.is_empty()
        && (facts.loopbacks().is_empty() || subject.mode == Some(AnnounceMode::Lan))
    {
        Some(("has no address".into(), "give it a static address".into()))
    } else if link.bond_mode.as_deref() == Some("balance-alb") {
        Some(("is a bond in mode balance-alb".into(), "use any other bonding mode".into()))
    } else {
        None
    };
    if let Some((fault, remedy)) = fault {
        report.problem(Check::Interface, format!("{name} {fault}"), remedy);
        return false;
    }
    report.ok(Check::Interface, format!("{} is up", link.summary()));
    let used = subject.peer_address.map(|a| a.ip()).or(link.addresses.first().map(|a| a.ip));
    if let Some(used) = used.filter(|ip| link.addresses.iter().any(|a| a.ip == *ip && a.is_dynamic))
    {
        report.warning(
            Check::Interface,
            format!("{used} on {name} comes from DHCP or a router advertisement, and may change"),
            "reserve the address for this machine or configure it statically; the other directors depend on it",
        );
    }
    true
}

fn driver(link: &Link, subject: &Subject, report: &mut Report) {
    let name = &link.name;
    let driver = link.kind.as_deref().or(link.driver.as_deref()).unwrap_or("unknown driver");
    let hook = match subject.hooks.iter().find(|hook| hook.interface == *name) {
        Some(hook) => format!("has the hook {}", hook.describe()),
        None if link.has_xdp_program && !subject.daemon_runs => {
            "already has an XDP program, so only tc is available".to_owned()
        }
        None => "can be a data interface".to_owned(),
    };
    report.ok(Check::Driver, format!("{name} ({driver}) {hook}"));
}

fn queues(facts: &Facts, link: &Link, subject: &Subject, report: &mut Report) {
    let workers = subject.workers.map_or(link.recommended_workers(facts.cpus), u32::from);
    report.ok(
        Check::Queues,
        format!("{}: receive queues {}, workers {workers}", link.name, link.queues),
    );
}

fn offloads(facts: &Facts, link: &Link, subject: &Subject, report: &mut Report) {
    if !facts.has_ethtool {
        let message = "ethtool is missing, so drivers and offloads are unknown";
        return report.warning(Check::Offloads, message, "install the package ethtool");
    }
    let name = &link.name;
    report.ok(Check::Offloads, format!("no offload of {name} prevents forwarding"));
    // The daemon disables these offloads when it starts to forward.
    let forwards = subject.xdp_mode.is_some();
    let is_native = subject.xdp_mode.as_deref() == Some("native")
        || subject.hooks.iter().any(|hook| hook.interface == *name && hook.hook == "native");
    let merging = &MERGING[..if is_native { 1 } else { MERGING.len() }];
    for card in std::iter::once(link).chain(&link.lower) {
        for (offload, switch, label) in merging {
            let (state, card) = (card.offload(offload), &card.name);
            let remedy = match state.fixed {
                _ if !state.on => continue,
                true => format!("disable {label} in the driver's parameters or in the hypervisor"),
                false if forwards => format!("run `ethtool -K {card} {switch} off`"),
                false => continue,
            };
            let message = format!("{label} is enabled on {card}, and merged packets are dropped");
            report.problem(Check::Offloads, message, remedy);
        }
    }
    let stripping = link.offload("rx-vlan-offload");
    if stripping.on && !stripping.fixed && is_native {
        let message = format!(
            "{name} strips VLAN tags, so packets from other VLANs are answered without their tag"
        );
        report.warning(Check::Offloads, message, format!("run `ethtool -K {name} rxvlan off`"));
    }
}

fn mtu(facts: &Facts, link: &Link, report: &mut Report) {
    let (name, mtu) = (&link.name, link.mtu);
    let has = format!("{name} has MTU {mtu}");
    let set = |mtu: u32| format!("run `ip link set {name} mtu {mtu}`");
    report.ok(Check::Mtu, &has);
    if mtu > MAX_MTU {
        report.problem(Check::Mtu, format!("{has}, and the maximum is {MAX_MTU}"), set(MAX_MTU));
    } else if mtu > SINGLE_BUFFER_MTU && facts.lacks_jumbo_frames {
        let remedy = format!("upgrade the kernel, or {}", set(SINGLE_BUFFER_MTU));
        report.problem(
            Check::Mtu,
            format!("{has}, which requires Linux 6.6 or a backport of its AF_XDP"),
            remedy,
        );
    } else if mtu < 1_500 {
        let message = format!("{has}; large transfers hang if its neighbours have a larger MTU");
        report.warning(
            Check::Mtu,
            message,
            format!("{}, unless the whole subnet uses {mtu}", set(1_500)),
        );
    }
}

/// The director's frames for a guest on a bridge bypass connection tracking, but the guest's replies do not.
fn bridge_filter(facts: &Facts, link: &Link, report: &mut Report) {
    if link.kind.as_deref() == Some("bridge") && facts.has_firewall && facts.filters_bridges {
        report.warning(
            Check::Interface,
            format!("the firewall filters the bridge {}, so it may drop the connections of backends on that bridge as invalid when an address moves", link.name),
            "set net.netfilter.nf_conntrack_tcp_be_liberal=1; see docs/how-to/interfaces.md#bridges",
        );
    }
}

fn reverse_path(facts: &Facts, link: &Link, report: &mut Report) {
    let loosen = |name: &str| format!("set net.ipv4.conf.{}.rp_filter=2", name.replace('.', "/"));
    let name = &link.name;
    let is_equal = |best: &Route| {
        facts.routes.iter().any(|r| {
            (r.destination, r.metric, &r.interface) == (best.destination, best.metric, name)
        })
    };
    match facts.default_route(false).filter(|route| !is_equal(route)) {
        Some(route) if link.has_strict_rp_filter => report.warning(
            Check::ReversePath,
            format!(
                "{name} has a strict reverse-path filter and the default route uses {}, so the kernel drops packets \
                 from other networks to this machine on {name}",
                route.interface
            ),
            loosen(name),
        ),
        _ => report.ok(Check::ReversePath, format!("no conflict between the filter on {name} and the routes")),
    }
}

fn routes(facts: &Facts, subject: &Subject, report: &mut Report) {
    if subject.awaits_routes && facts.default_route(false).is_none() {
        return;
    }
    let names = if subject.interfaces.len() > 2 {
        "a data interface".to_owned()
    } else {
        subject.interfaces.join(" or ")
    };
    let is_data = |interface: &String| subject.interfaces.contains(interface);
    let gateways: Vec<IpAddr> =
        subject.interfaces.iter().flat_map(|name| facts.gateways(name)).collect();
    let add_route = |family: &str| {
        format!(
            "with declared peers, see `birdc show protocols`; otherwise run `ip {family}route add default via ROUTER`, and make that permanent"
        )
    };
    let missing = if gateways.is_empty() {
        Some((format!("no route leads through a gateway on {names}"), add_route("")))
    } else if subject.uses_ipv6 && !gateways.iter().any(IpAddr::is_ipv6) {
        Some((format!("no IPv6 route leads through a gateway on {names}"), add_route("-6 ")))
    } else {
        None
    };
    match (missing, facts.default_route(false)) {
        (Some((message, remedy)), _)
            if subject.mode == Some(AnnounceMode::Bgp) && !subject.awaits_routes =>
        {
            report.problem(Check::Routes, message, remedy);
        }
        (Some((message, remedy)), _) => {
            report.warning(
                Check::Routes,
                format!("{message}, so only clients in its subnet are served"),
                remedy,
            );
        }
        (None, Some(route)) if !is_data(&route.interface) => report.warning(
            Check::Routes,
            format!(
                "the default route uses {}, so clients without a route on {names} get no reply",
                route.interface
            ),
            format!("route the clients' networks through a gateway on {names}"),
        ),
        (None, _) => report.ok(Check::Routes, format!("gateway {} on {names}", list(&gateways))),
    }
    let is_unroutable = |ip: IpAddr| {
        facts.owner_of(ip).is_none()
            && facts.route_to(ip).is_none_or(|route| !is_data(&route.interface))
    };
    let mut unroutable = subject.backends.iter().filter(|(_, ip)| is_unroutable(*ip));
    if let Some((backend, ip)) = unroutable.next() {
        let others = match unroutable.count() {
            0 => String::new(),
            more => format!(" and {more} more"),
        };
        report.problem(
            Check::Routes,
            format!("no route on {names} leads to backend {backend} ({ip}){others}"),
            "add a route, or name the interface towards the backends in the node file (docs/how-to/interfaces.md)",
        );
    }
}

fn bird(facts: &Facts, subject: &Subject, report: &mut Report) {
    // An upgrade leaves `bird.conf` as it is, so the file may have lines that `setup` no longer writes.
    let prepends_once = facts.bird_config.contains("if krt_metric >= 200 then bgp_path.prepend(");
    if prepends_once && subject.mode == Some(AnnounceMode::Bgp) {
        report.warning(
            Check::Bgp,
            "bird.conf prepends the AS only once, so a router in another rack may not prefer a LIP's owner",
            "run `holdfast setup` on all directors",
        );
    }
    let lacks_isolation = facts.bird_config.contains("if krt_metric >= 200 then lengthen();");
    if lacks_isolation && subject.mode == Some(AnnounceMode::Bgp) {
        report.warning(
            Check::Bgp,
            "bird.conf has no longer AS path for an isolated director, so other racks may keep sending it replies",
            "run `holdfast setup` on all directors",
        );
    }
    let rules = facts.bird_config.lines().filter(|line| line.starts_with("  if proto = \"served"));
    if facts.bird_config.contains("`holdfast setup`")
        && subject.policy_rules.as_ref().is_some_and(|wanted| wanted.lines().ne(rules))
    {
        report.warning(
            Check::Bgp,
            "the policies in bird.conf differ from those in the node file",
            "run `holdfast setup`",
        );
    }
    match (subject.mode, facts.has_bird) {
        (Some(AnnounceMode::Lan), _) => {}
        (None, false) => report.skipped(Check::Bgp, "BIRD is not installed; only LAN mode works without it"),
        (Some(AnnounceMode::Bgp), false) => {
            report.problem(Check::Bgp, "BIRD is not installed", "install BIRD 2 or 3 (Debian: `apt install bird2`)");
        }
        (_, true) if subject.xdp_mode.is_none() => report.ok(Check::Bgp, "BIRD is installed"),
        (Some(AnnounceMode::Bgp), true) if facts.first_ephemeral_port < FIRST_BFD_PORT => report.warning(
            Check::Bgp,
            format!("BIRD may send BFD from a port below {FIRST_BFD_PORT}, which some routers reject"),
            format!("set net.ipv4.ip_local_port_range to \"{FIRST_BFD_PORT} 65535\", and restart BIRD"),
        ),
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use super::super::report::Severity::{self, Problem, Warning};
    use super::*;
    use crate::machine::Offload;
    use crate::machine::example::facts;

    fn faults(change: impl FnOnce(&mut Facts, &mut Subject)) -> Vec<(Check, Severity)> {
        let (mut facts, mut report) = (facts(), Report::default());
        let mode = Some(AnnounceMode::Bgp);
        let mut subject = Subject { interfaces: vec!["eth1".into()], mode, ..Subject::default() };
        change(&mut facts, &mut subject);
        check(&facts, &subject, &mut report);
        assert!(report.faults().all(|finding| !finding.remedy.is_empty()));
        report.faults().map(|finding| (finding.check, finding.severity)).collect()
    }

    /// The end-to-end tests cover the faults that a network namespace can have.
    #[test]
    fn kernel_and_card_faults_are_found() {
        assert_eq!(faults(|_, _| {}), []);
        assert_eq!(faults(|f, _| f.kernel = "5.10.0".into()), []);
        assert_eq!(faults(|f, _| f.kernel = "5.4.0-9".into()), [(Check::Kernel, Problem)]);
        assert_eq!(faults(|f, _| f.has_af_xdp = false), [(Check::Kernel, Problem)]);
        let on = |architecture: &str, kernel: &str| {
            faults(|f, _| (f.architecture, f.kernel) = (architecture.into(), kernel.into()))
        };
        assert_eq!(on("aarch64", "5.18.0"), []);
        assert_eq!(on("aarch64", "5.17.0"), [(Check::Kernel, Warning)]);
        assert_eq!(on("riscv64", "6.12.0"), [(Check::Kernel, Warning)]);
        assert_eq!(faults(|f, _| f.links[0].mtu = 9_000), [(Check::Mtu, Problem)]);
        assert_eq!(faults(|f, _| (f.links[0].mtu, f.lacks_jumbo_frames) = (9_000, false)), []);
        assert_eq!(faults(|f, _| f.links[0].queues = 128), []);
        assert_eq!(faults(|f, _| f.clock_synchronised = Some(false)), [(Check::Clocks, Warning)]);
        let alb = Some("balance-alb".to_owned());
        assert_eq!(faults(|f, _| f.links[0].bond_mode = alb), [(Check::Interface, Problem)]);
    }

    #[test]
    fn filtering_bridge_is_a_fault() {
        let found = |filters_bridges| {
            faults(|facts, _| {
                facts.links[0].kind = Some("bridge".into());
                (facts.has_firewall, facts.filters_bridges) = (true, filters_bridges);
            })
        };
        assert!(
            found(true).contains(&(Check::Interface, Warning))
                && !found(false).contains(&(Check::Interface, Warning))
        );
    }

    #[test]
    fn merging_is_a_fault_only_if_the_daemon_cannot_disable_it() {
        let with = |offload: &str, fixed, xdp_mode: Option<&str>| {
            faults(|facts, subject| {
                facts.links[0].offloads.insert(offload.to_owned(), Offload { on: true, fixed });
                subject.xdp_mode = xdp_mode.map(str::to_owned);
            })
            .contains(&(Check::Offloads, Problem))
        };
        assert!(!with("large-receive-offload", false, None));
        assert!(with("large-receive-offload", true, None));
        assert!(with("large-receive-offload", false, Some("native")));
        assert!(!with("rx-gro-list", false, Some("native")));
        assert!(!with("generic-receive-offload", false, Some("skb")));
    }

    #[test]
    fn merging_on_lower_interface_is_a_fault() {
        let remedies = |offload: &str, fixed, xdp_mode: Option<&str>| {
            let (mut facts, mut report) = (facts(), Report::default());
            let offloads = [(offload.to_owned(), Offload { on: true, fixed })].into();
            facts.links[0].lower = vec![Link { name: "eth0".into(), offloads, ..Link::default() }];
            let subject = Subject { xdp_mode: xdp_mode.map(str::to_owned), ..Subject::default() };
            super::offloads(&facts, &facts.links[0], &subject, &mut report);
            list(report.faults().map(|finding| &finding.remedy))
        };
        for (offload, switch, _) in MERGING {
            let expected = format!("run `ethtool -K eth0 {switch} off`");
            assert_eq!(remedies(offload, false, Some("skb")), expected);
            assert_eq!(remedies(offload, false, None), "");
        }
        assert!(remedies("large-receive-offload", true, None).contains("hypervisor"));
    }

    #[test]
    fn short_as_paths_cause_a_warning() {
        let with = |text: &str| faults(|facts, _| facts.bird_config = text.into());
        let old = "  if krt_metric >= 200 then bgp_path.prepend(65100);";
        assert_eq!(with(old), [(Check::Bgp, Warning)]);
        assert_eq!(with(include_str!("../../../deploy/bird/director.conf")), []);
    }

    #[test]
    fn lan_mode_needs_no_bird_tun_or_gateway() {
        let bare = |mode| {
            faults(|facts, subject| {
                (facts.has_bird, facts.has_tun, subject.mode) = (false, false, Some(mode));
                facts.routes.remove(0);
            })
        };
        assert_eq!(bare(AnnounceMode::Lan), [(Check::Routes, Warning)]);
        assert_eq!(
            bare(AnnounceMode::Bgp),
            [Check::Kernel, Check::Routes, Check::Bgp].map(|c| (c, Problem))
        );
    }
}
