//! Generates a router's configuration. This module does no I/O. Only addresses, numbers and validated names enter it.
//!
//! Over iBGP, local preferences carry a route's metric instead of prepending.
//!
//! BIRD on Linux replaces an IPv6 route by deleting it first, so the output for BIRD has blackhole routes for the LIP
//! pool and the prefixes of `--accept`. Both families share one BGP session, so one BFD session protects both. An IPv6
//! route's next hop is the director's global address.

use std::fmt::Write;
use std::net::IpAddr;

use holdfast_config::PeerSpec;
use holdfast_schema::prefix::Prefix;

use crate::machine::bird;
use crate::machine::list;

const BIRD_TEMPLATE: &str = include_str!("../../../deploy/bird/router.conf");

/// The number of equal-cost paths in [`BIRD_TEMPLATE`].
const PATHS: usize = 16;

/// The cluster as its routers see it.
#[derive(Clone, Debug, Default)]
pub struct Cluster {
    /// The directors' addresses on their data interfaces.
    pub directors: Vec<IpAddr>,
    /// The prefixes whose host routes the router accepts.
    pub accepted: Vec<Prefix>,
    /// The router's interfaces that connect to directors over unnumbered links.
    pub interfaces: Vec<String>,
    pub router: PeerSpec,
    pub password: Option<String>,
    /// Whether the router passes its default routes to the directors.
    pub sends_default: bool,
    /// Whether the router sends default routes even if it has learned none from BGP.
    pub originates: bool,
    pub director_as: u32,
    pub bfd_interval_ms: u32,
}

/// Sorts the prefixes, and drops those that a shorter prefix contains.
pub fn without_contained(mut prefixes: Vec<Prefix>) -> Vec<Prefix> {
    prefixes.sort();
    prefixes.dedup_by(|later, kept| kept.contains(later.address()));
    prefixes
}

fn is_host(prefix: &Prefix) -> bool {
    *prefix == Prefix::host(prefix.address())
}

fn host_length(ipv6: bool) -> u8 {
    if ipv6 { 128 } else { 32 }
}

impl Cluster {
    fn accepted(&self, ipv6: bool) -> Vec<Prefix> {
        self.accepted.iter().copied().filter(|prefix| prefix.address().is_ipv6() == ipv6).collect()
    }

    fn paths(&self) -> usize {
        (self.directors.len() + self.interfaces.len()).max(PATHS)
    }

    /// The opening comment, in which each line begins with `sign`.
    fn introduction(&self, sign: char, installation: &str) -> String {
        let ipv6 = if self.accepted(true).is_empty() { "" } else { " and `nftables`" };
        let text = format!(
            "Written by `holdfast router-config` for a router in front of Holdfast directors.\n{installation}\n\
             Repeat this when a director, a VIP or a prefix of the LIP pool is added.\n\
             On Linux, also apply `holdfast router-config linux`{ipv6}."
        );
        text.lines().map(|line| format!("{sign} {line}\n")).collect()
    }

    /// A complete `bird.conf`.
    pub fn bird(&self) -> String {
        let (router_as, director_as) = (self.router.as_number, self.director_as);
        let session = |ip: &IpAddr| {
            let name = ip.to_string().replace(['.', ':'], "_");
            format!(
                "protocol bgp director_{name} from director {{ neighbor {ip} as {director_as}; }}"
            )
        };
        let values = [
            ("ROUTER_ID", list(self.router.address.map(bird::router_id))),
            ("AS", router_as.to_string()),
            ("NEIGHBORS", self.directors.iter().map(session).collect::<Vec<_>>().join("\n")),
        ];
        let mut policy =
            "filter from_directors {\n  # Only host routes of the VIPs and the LIP pool.\n"
                .to_owned();
        for (ipv6, family) in [(false, "NET_IP4"), (true, "NET_IP6")] {
            let length = host_length(ipv6);
            let patterns = list(
                self.accepted(ipv6).iter().map(|prefix| format!("{prefix}{{{length},{length}}}")),
            );
            let test = if patterns.is_empty() {
                String::new()
            } else {
                format!("if net !~ [ {patterns} ] then ")
            };
            // Writing to a String cannot fail.
            let _ = writeln!(policy, "  if net.type = {family} then {{ {test}reject; }}");
        }
        let mut body = bird::fill(BIRD_TEMPLATE, &values, self.bfd_interval_ms)
            .replace("filter from_directors {\n", &policy)
            .replace(&format!("limit {PATHS};"), &format!("limit {};", self.paths()));
        let mut options =
            bird::session_options(&self.router, director_as, self.password.as_deref());
        if self.sends_default {
            body = body.replace("export none;", "export where net.len = 0; next hop self;");
        }
        if router_as == director_as {
            options += "  rr client;\n";
        }
        if let (Some(_), Some(address)) = (self.router.multihop, self.router.address) {
            body = bird::with_multihop_bfd(&body, self.bfd_interval_ms)
                .replace("local as", &format!("local {address} as"));
            // Import the kernel's routes and the connected routes, because a multihop session needs them to resolve the
            // directors' addresses.
            body = body
                .replace("  merge paths", "  learn;\n  merge paths")
                .replace("import none", "import all");
            body += "protocol direct { ipv4; ipv6; }\n";
        }
        if self.originates {
            body += "\nprotocol static { ipv4 { preference 1; }; route 0.0.0.0/0 unreachable; }\n\
                     protocol static { ipv6 { preference 1; }; route ::/0 unreachable; }\n";
        }
        let body = body.replace("  bfd on;\n", &options);
        let installation =
            "Install it as bird.conf or merge it into that file, and run `birdc configure`.";
        self.introduction('#', installation) + &body + &self.bird_blackholes()
    }

    /// BIRD replaces an IPv6 route by deleting it first. A blackhole prevents "no route to host" in that moment.
    fn bird_blackholes(&self) -> String {
        let (hosts, ranges): (Vec<Prefix>, Vec<Prefix>) =
            self.accepted(true).into_iter().partition(is_host);
        let mut text = String::new();
        if !ranges.is_empty() {
            text += "\n# While BIRD replaces an IPv6 route, packets must be dropped rather than refused.\n";
            text += "protocol static holdfast_blackholes {\n  ipv6;\n";
            text.extend(ranges.iter().map(|prefix| format!("  route {prefix} blackhole;\n")));
            text += "}\n";
        }
        if !hosts.is_empty() {
            text += "\n# BIRD cannot keep a blackhole behind a host route. Pass the prefix of the IPv6 VIPs as --accept, or run:\n";
            text.extend(
                hosts
                    .iter()
                    .map(|host| format!("#   ip -6 route add blackhole {host} metric 4000\n")),
            );
        }
        text
    }

    /// Commands for `vtysh -f`. They only add to the router's configuration, so they can be applied repeatedly.
    pub fn frr(&self) -> String {
        let (router_as, director_as) = (self.router.as_number, self.director_as);
        let installation =
            "Set bgpd=yes and bfdd=yes in /etc/frr/daemons. Run `vtysh -f FILE` and `vtysh -w`.";
        let mut out = if self.router.is_local() {
            "! Written by `holdfast router-config` for FRR on this director. Run `vtysh -f FILE` and `vtysh -w`.\n\
        ! Repeat this when a VIP or a prefix of the LIP pool is added.\n".to_owned()
        } else {
            self.introduction('!', installation)
        };
        // Set the lifetime in router advertisements to 0, so that a director learns its default route only from BGP.
        out.extend(
            self.interfaces
                .iter()
                .map(|name| format!("interface {name}\n ipv6 nd ra-lifetime 0\nexit\n")),
        );
        // Accept any TTL for multihop BFD, because BIRD sends those packets with the system's default TTL.
        let ttl = if self.router.multihop.is_some() { "  minimum-ttl 1\n" } else { "" };
        let interval = self.bfd_interval_ms;
        let profile = format!(
            "bfd\n profile holdfast\n  receive-interval {interval}\n  transmit-interval {interval}\n  \
             detect-multiplier 3\n{ttl} exit\nexit\n!\n"
        );
        out.extend((!self.router.is_local()).then_some(profile));
        let families = [(false, "ip", "ipv4"), (true, "ipv6", "ipv6")];
        let families = families.iter().filter(|(ipv6, ..)| !self.accepted(*ipv6).is_empty());
        for (ipv6, ip, family) in families.clone() {
            out.extend((!self.router.is_local()).then(|| format!("{ip} forwarding\n")));
            for prefix in self.accepted(*ipv6) {
                let hosts = if is_host(&prefix) {
                    String::new()
                } else {
                    format!(" ge {}", host_length(*ipv6))
                };
                let _ = writeln!(out, "{ip} prefix-list holdfast permit {prefix}{hosts}");
            }
            if self.sends_default {
                let default = if *ipv6 { "::/0" } else { "0.0.0.0/0" };
                let _ = write!(
                    out,
                    "{ip} prefix-list holdfast-default permit {default}\nroute-map holdfast-default-{family} permit 10\n \
                     match {ip} address prefix-list holdfast-default\nexit\n"
                );
            }
            let next_hop = if self.router.is_local() {
                let hop = bird::LOCAL_NEXT_HOPS[usize::from(*ipv6)];
                let _ = writeln!(out, "{ip} route {hop}/{} blackhole", host_length(*ipv6));
                " ! FRR passes these routes on, but must not install them.\n set distance 255\n"
            } else if *ipv6 && self.interfaces.is_empty() {
                " set ipv6 next-hop prefer-global\n"
            } else {
                ""
            };
            let _ = write!(
                out,
                "route-map holdfast-{family} permit 10\n match {ip} address prefix-list holdfast\n{next_hop}exit\n!\n"
            );
        }
        let _ = write!(
            out,
            "route-map holdfast-nothing deny 10\nexit\n!\nrouter bgp {router_as}\n neighbor holdfast peer-group\n \
             neighbor holdfast remote-as {director_as}\n neighbor holdfast timers 10 30\n \
             neighbor holdfast timers connect 1\n"
        );
        let is_internal = router_as == director_as;
        if let (Some(hops), Some(address)) = (self.router.multihop, self.router.address) {
            out.extend(
                (!is_internal).then(|| format!(" neighbor holdfast ebgp-multihop {hops}\n")),
            );
            let _ = writeln!(out, " neighbor holdfast update-source {address}");
        }
        if self.router.is_local() {
            out += " neighbor holdfast passive\n neighbor holdfast ebgp-multihop 2\n neighbor holdfast update-source lo\n";
        }
        if self.router.bfd {
            out += " neighbor holdfast bfd\n neighbor holdfast bfd profile holdfast\n";
        }
        out.extend(
            self.password.iter().map(|text| format!(" neighbor holdfast password {text}\n")),
        );
        if let Some(address) = self.router.address.filter(IpAddr::is_ipv6) {
            // FRR derives its identifier from an IPv4 address, which such a router may lack.
            let _ = writeln!(
                out,
                " ! Without an IPv4 address, add: bgp router-id {}",
                bird::router_id(address)
            );
        }
        // FRR rejects `graceful-restart-disable` when it is repeated, and its global form affects other neighbours.
        out += " ! Graceful restart is not negotiated, because the directors do not offer it.\n";
        for ip in &self.directors {
            let _ = writeln!(out, " neighbor {ip} peer-group holdfast");
        }
        for name in &self.interfaces {
            let _ = writeln!(out, " neighbor {name} interface v6only peer-group holdfast");
        }
        for (_, _, family) in families {
            let sent =
                if self.sends_default { format!("default-{family}") } else { "nothing".into() };
            let _ = write!(
                out,
                " address-family {family} unicast\n  neighbor holdfast route-map holdfast-{family} in\n  \
                 neighbor holdfast route-map holdfast-{sent} out\n  neighbor holdfast activate\n"
            );
            if self.originates {
                out += "  neighbor holdfast default-originate\n";
            }
            if is_internal {
                out += "  neighbor holdfast route-reflector-client\n  neighbor holdfast next-hop-self force\n";
            }
            let kind = if is_internal { "ibgp " } else { "" };
            out.extend(
                (!self.router.is_local())
                    .then(|| format!("  maximum-paths {kind}{}\n", self.paths())),
            );
            out += " exit-address-family\n";
        }
        out + "exit\n"
    }
}

/// The kernel parameters of a Linux router. `interfaces` are its links to the directors; none means all links.
pub fn linux(interfaces: &[String], ipv6: bool, is_unnumbered: bool) -> String {
    let mut names: Vec<String> = interfaces.iter().map(|name| name.replace('.', "/")).collect();
    if names.is_empty() {
        names.push("*".to_owned());
    }
    let each = |setting: &str| {
        names.iter().map(|name| format!("net.ipv4.conf.{name}.{setting}\n")).collect::<String>()
    };
    let mut text = format!(
        "# Written by `holdfast router-config` for a Linux router in front of Holdfast directors.\n\
         # Install it as /etc/sysctl.d/90-holdfast.conf, and run `sysctl --system`.\n\
         net.ipv4.ip_forward = 1\n\
         # Select among the directors by addresses and ports.\n\
         net.ipv4.fib_multipath_hash_policy = 1\n\
         # After a failover, a director sends from another director's LIP. A strict filter would drop those packets.\n\
         {}\
         # A redirect would pin a client or backend to one director.\n\
         net.ipv4.conf.all.send_redirects = 0\n{}",
        if is_unnumbered {
            format!(
                "# Without an IPv4 address, even a loose filter is strict.\nnet.ipv4.conf.all.rp_filter = 0\n{}",
                each("rp_filter = 0")
            )
        } else {
            each("rp_filter = 2")
        },
        each("send_redirects = 0"),
    );
    if ipv6 {
        text += "# Only a firewall can suppress IPv6 redirects: see `holdfast router-config nftables`.\n\
                 net.ipv6.conf.all.forwarding = 1\nnet.ipv6.fib_multipath_hash_policy = 1\n";
    }
    text
}

/// The rule that keeps a Linux router from sending IPv6 redirects.
pub fn nftables(interfaces: &[String]) -> String {
    let names = list(interfaces.iter().map(|name| format!("\"{name}\"")));
    let links = if names.is_empty() { names } else { format!("oifname {{ {names} }} ") };
    format!(
        "# Written by `holdfast router-config` for a Linux router in front of Holdfast directors.\n\
         # Run `nft -f FILE`, and include the file in /etc/nftables.conf.\n\
         table ip6 holdfast\nflush table ip6 holdfast\ntable ip6 holdfast {{\n    chain output {{\n        \
         type filter hook output priority 0\n        {links}icmpv6 type nd-redirect drop\n    }}\n}}\n"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn contained_prefixes_are_dropped() {
        let given = [
            "203.0.113.10",
            "::/1",
            "203.0.113.0/24",
            "198.51.100.7",
            "203.0.113.0/28",
            "203.0.113.10",
        ];
        let kept = without_contained(given.iter().map(|text| text.parse().unwrap()).collect());
        assert_eq!(list(kept), "198.51.100.7/32, 203.0.113.0/24, ::/1");
    }

    #[test]
    fn every_director_gets_a_path() {
        let cluster = Cluster {
            directors: (11..31).map(|n| IpAddr::from([192, 0, 2, n])).collect(),
            accepted: vec!["203.0.113.10".parse().unwrap()],
            router: PeerSpec::from_flag("address=192.0.2.1,as=65000").unwrap(),
            director_as: 65_100,
            ..Cluster::default()
        };
        assert_eq!(cluster.bird().matches("merge paths on limit 20;").count(), 2);
        assert!(cluster.bird().contains("if net.type = NET_IP6 then { reject; }"));
        assert!(cluster.frr().contains("maximum-paths 20\n") && !cluster.frr().contains("ipv6"));
    }

    #[test]
    fn dot_in_interface_name_is_no_sysctl_separator() {
        assert!(
            linux(&["eth0.10".to_owned()], false, false)
                .contains("\nnet.ipv4.conf.eth0/10.rp_filter = 2\n")
        );
    }
}
