//! Derives a director's settings from the options, the existing files and the machine, in that order of precedence.
//! This module does no I/O.
//!
//! The detected data interface is one in the router's subnet, else one in the subnet of a director in the token, else
//! one with a gateway. If several qualify, setup asks. Its name may contain only letters, digits, `.`, `_` and `-`.
//!
//! The detected peer address is the address in the subnet of a director in the token, else the data interface's first
//! address: IPv4 before IPv6, and static before dynamic.

use std::net::{IpAddr, SocketAddr};

use holdfast_config::{PeerSpec, PolicySpec};
use holdfast_schema::config::AnnounceMode;
use holdfast_schema::config::limits::{DEFAULT_SESSIONS, LAN_SESSIONS};
use holdfast_schema::join_token::{ANY_NAME, TokenFields};

use super::args::SetupArgs;
use super::host::Host;
use crate::failure::Failure;
use crate::machine::bird::{self, BFD_INTERVAL_MS, Peering};
use crate::machine::{Facts, Link, interface_name, list};

pub const DEFAULT_PORT: u16 = 7_400;

/// An upper estimate of the memory for one replicated session.
const SESSION_BYTES: u64 = 1_000;

/// The settings of a director.
#[derive(Clone, Debug)]
pub struct Settings {
    pub name: String,
    /// The data interface.
    pub link: Link,
    /// The other interfaces, besides `link`, that lead to the declared BGP peers.
    pub uplinks: Vec<Link>,
    /// The addresses of the loopback interface that are announced, beginning with the peer address.
    pub loopbacks: Vec<IpAddr>,
    pub peer_address: SocketAddr,
    pub workers: u16,
    pub max_sessions: u32,
    pub metrics_address: Option<SocketAddr>,
    pub admin_address: Option<SocketAddr>,
    /// The BGP settings; `None` in LAN mode.
    pub peering: Option<Peering>,
    pub bfd_interval_ms: u32,
    pub policies: Vec<PolicySpec>,
    /// Whether the machine runs a proxy too.
    pub has_proxy: bool,
}

/// The reason why the settings cannot be derived. An interactive run prompts for each variant except `Invalid`.
#[derive(Debug)]
pub enum Missing {
    Mode,
    Router,
    RouterAs,
    LocalAs,
    /// Several interfaces could be the data interface. The text lists them.
    Interface(String),
    Invalid(Failure),
}

fn invalid(message: impl Into<String>, hint: impl Into<String>) -> Missing {
    Missing::Invalid(Failure::usage(message, hint))
}

impl Missing {
    /// Converts the missing setting into a usage error, for a run that is not interactive.
    pub fn into_failure(self) -> Failure {
        let (message, hint) = match self {
            Missing::Invalid(failure) => return failure,
            Missing::Mode => (
                "the mode is missing".to_owned(),
                "pass --lan for a plain LAN, or --router ADDRESS --router-as N --local-as N for BGP",
            ),
            Missing::Router => ("the router's address is missing".into(), "pass --router ADDRESS"),
            Missing::RouterAs => ("the routers' AS number is missing".into(), "pass --router-as N"),
            Missing::LocalAs => ("the directors' AS number is missing".into(), "pass --local-as N"),
            Missing::Interface(candidates) => (
                format!("the data interface could be any of {candidates}"),
                "pass --interface NAME",
            ),
        };
        Failure::usage(message, hint)
    }
}

impl Settings {
    pub fn derive(
        args: &SetupArgs,
        token: Option<&TokenFields>,
        facts: &Facts,
        host: &Host,
    ) -> Result<Settings, Missing> {
        let node = host.node.as_ref();
        let peering = peering(args, host)?;
        let routers = peering.as_ref().map(Peering::routers).unwrap_or_default();
        let directors = token.map_or(&[][..], |token| &token.addresses);
        let declared = peering.iter().filter(|p| p.is_declared).flat_map(|p| &p.peers);
        let mut uplinks =
            declared.map(|peer| uplinks(facts, peer)).collect::<Result<Vec<_>, _>>()?.concat();
        let first = uplinks.first().copied();
        let link = link(args, facts, host, (first, &routers), directors)?;
        uplinks.retain(|other| other.name != link.name);
        uplinks.sort_by_key(|link| &link.name);
        uplinks.dedup_by_key(|link| &link.name);
        // With several uplinks, use a loopback address, because an uplink's address is unreachable while that uplink is
        // down. An unnumbered uplink needs a loopback address too.
        let needs_loopback = first.is_some() && (!uplinks.is_empty() || link.addresses.is_empty());
        let home = facts.link("lo").filter(|_| needs_loopback).unwrap_or(link);
        if let Some(router) =
            routers.iter().find(|ip| first.is_none() && link.address_towards(**ip).is_none())
        {
            return Err(invalid(
                format!("router {router} is not in a subnet of {}", link.summary()),
                "pass the router's address on the data interface, choose another --interface, or use --peer for several uplinks",
            ));
        }
        if let Some(router) = routers.iter().find(|ip| facts.owner_of(**ip).is_some()) {
            return Err(invalid(
                format!("{router} is this machine's address"),
                "pass the router's address",
            ));
        }
        let port = args.port.or(node.map(|node| node.peer_address.port()));
        let port = port.or(directors.first().map(SocketAddr::port)).unwrap_or(DEFAULT_PORT);
        let (name, address) =
            (name(args, token, facts, host)?, address(args, facts, host, home, directors)?);
        let mut loopbacks = if first.is_some() && facts.loopbacks().contains(&address) {
            facts.loopbacks()
        } else {
            Vec::new()
        };
        loopbacks.sort_by_key(|ip| *ip != address);
        let kept =
            node.and_then(|node| node.announce.as_ref()).filter(|_| args.policies.is_empty());
        Ok(Settings {
            name,
            loopbacks,
            uplinks: uplinks.into_iter().cloned().collect(),
            peer_address: SocketAddr::new(address, port),
            workers: workers(args, facts, host, link),
            max_sessions: (args.max_sessions.or(node.map(|node| node.max_sessions)))
                .unwrap_or_else(|| max_sessions(facts.memory_bytes, peering.is_none())),
            admin_address: args.admin_address.or(node.and_then(|node| node.admin_address)),
            metrics_address: args.metrics_address.or(node.and_then(|node| node.metrics_address)),
            has_proxy: args.proxy || host.is_proxy_enrolled,
            link: link.clone(),
            peering,
            bfd_interval_ms: args.bfd_interval.unwrap_or_else(|| {
                bird::configured_bfd_interval(host.file(&host.bird_path).unwrap_or_default())
            }),
            policies: kept.map_or(&args.policies, |announce| &announce.policies).clone(),
        })
    }

    /// The names of the data interfaces.
    pub fn interfaces(&self) -> impl Iterator<Item = &str> {
        std::iter::once(&self.link).chain(&self.uplinks).map(|link| link.name.as_str())
    }

    /// The address at which directors reach this machine's proxy.
    pub fn proxy_address(&self) -> IpAddr {
        let peer = self.peer_address.ip();
        let is_usable = self.loopbacks.contains(&peer) || self.link.address_towards(peer).is_some();
        self.link.addresses.first().filter(|_| !is_usable).map_or(peer, |address| address.ip)
    }

    /// The ports that must be open, each with its protocol.
    pub fn ports(&self) -> Vec<(u16, &'static str)> {
        let mut ports = vec![(self.peer_address.port(), "udp"), (self.peer_address.port(), "tcp")];
        ports.extend(
            self.peering.is_none().then(|| (self.peer_address.port().wrapping_add(1), "udp")),
        );
        ports.extend([(7_080, "tcp"), (7_081, "tcp")].into_iter().filter(|_| self.has_proxy));
        ports.extend([(179, "tcp"), (3_784, "udp")].into_iter().filter(|_| self.peering.is_some()));
        let served = [self.admin_address, self.metrics_address].into_iter().flatten();
        ports.extend(served.filter(|at| !at.ip().is_loopback()).map(|at| (at.port(), "tcp")));
        ports
    }

    /// Returns the BGP peering, if it is to be declared in the node file.
    pub fn declared(&self) -> Option<&Peering> {
        self.peering.as_ref().filter(|peering| peering.is_declared)
    }

    /// Whether the default routes come from BGP.
    pub fn learns_routes(&self) -> bool {
        self.declared().is_some_and(|p| p.peers.iter().any(PeerSpec::sends_default))
    }

    pub fn mode(&self) -> AnnounceMode {
        if self.peering.is_some() { AnnounceMode::Bgp } else { AnnounceMode::Lan }
    }

    /// Returns the options, besides the token, that another director needs to join this cluster.
    pub fn shared_options(&self) -> String {
        let mut options = match &self.peering {
            None => "--lan".to_owned(),
            Some(Peering { peers, local_as, is_declared: true }) => {
                let peers: String =
                    peers.iter().map(|peer| format!("--peer {} ", peer.flag())).collect();
                format!("{peers}--local-as {local_as}")
            }
            Some(Peering { peers, local_as, .. }) => {
                let routers: String =
                    peers.iter().map(|p| format!("--router {} ", p.label())).collect();
                format!("{routers}--router-as {} --local-as {local_as}", peers[0].as_number)
            }
        };
        options.extend(self.policies.iter().map(|policy| format!(" --policy {}", policy.flag())));
        if self.peering.is_some() && self.bfd_interval_ms != BFD_INTERVAL_MS {
            options += &format!(" --bfd-interval {}ms", self.bfd_interval_ms);
        }
        options.extend(self.has_proxy.then_some(" --proxy"));
        // Add `--interface` if the peer address is not on the data interface. Without this option, the joining machine
        // would use the interface that reaches its peers as its data interface.
        if self.peering.is_none() && self.link.address_towards(self.peer_address.ip()).is_none() {
            options += &format!(" --interface {}", self.link.name);
        }
        options
    }
}

fn peering(args: &SetupArgs, host: &Host) -> Result<Option<Peering>, Missing> {
    let current = host.node.as_ref().and_then(|node| Some(node.announce.as_ref()?.mode));
    let wants_bgp = args.has_mode() || args.router_as.or(args.local_as).is_some();
    match current {
        _ if args.lan => return Ok(None),
        _ if wants_bgp => {}
        Some(AnnounceMode::Lan) => return Ok(None),
        Some(AnnounceMode::Bgp) => {}
        None => return Err(Missing::Mode),
    }
    let existing =
        host.file(&host.bird_path).filter(|_| current.is_some()).and_then(Peering::parse);
    let announce = host.node.as_ref().and_then(|node| node.announce.as_ref());
    let local_as = args
        .local_as
        .or(announce.and_then(|a| a.local_as))
        .or(existing.as_ref().map(|p| p.local_as));
    let kept = announce.filter(|_| !args.has_mode() && args.router_as.is_none());
    let peers = kept.map_or(&args.peers, |announce| &announce.peers).clone();
    if !peers.is_empty() {
        return Ok(Some(Peering {
            peers,
            local_as: local_as.ok_or(Missing::LocalAs)?,
            is_declared: true,
        }));
    }
    let routers = match (&existing, args.routers.is_empty()) {
        (_, false) => args.routers.clone(),
        (Some(existing), true) => existing.routers(),
        (None, true) => return Err(Missing::Router),
    };
    let router_as =
        args.router_as.or(existing.map(|p| p.peers[0].as_number)).ok_or(Missing::RouterAs)?;
    let local_as = local_as.ok_or(Missing::LocalAs)?;
    if router_as == local_as {
        return Err(invalid(
            format!(
                "the routers and the directors both have AS {local_as}, but directors need eBGP unless --peer declares the routers"
            ),
            "give the directors their own number with --local-as; 64512 to 65534 are for private use",
        ));
    }
    Ok(Some(Peering::undeclared(routers, router_as, local_as)))
}

/// The data interfaces that lead to a peer. If the peer is FRR on this machine, returns the interfaces of the default
/// route.
fn uplinks<'f>(facts: &'f Facts, peer: &PeerSpec) -> Result<Vec<&'f Link>, Missing> {
    if !peer.is_local() {
        return Ok(vec![uplink(facts, peer)?]);
    }
    let best = facts.default_route(false).or(facts.default_route(true));
    let best = best.ok_or_else(|| {
        invalid("this machine has no default route", "start FRR's sessions with the routers first")
    })?;
    let equal = facts
        .routes
        .iter()
        .filter(|r| (r.destination, r.metric) == (best.destination, best.metric));
    Ok(equal
        .filter_map(|route| facts.link(&route.interface))
        .filter(|link| interface_name(&link.name).is_ok())
        .collect())
}

/// The interface that leads to a peer.
fn uplink<'f>(facts: &'f Facts, peer: &PeerSpec) -> Result<&'f Link, Missing> {
    let (link, hint) = match (peer.address, peer.multihop) {
        (None, _) => (
            peer.interface.as_ref().and_then(|name| facts.link(name)),
            "name an interface that `ip -br link` lists",
        ),
        (Some(ip), None) => (
            facts.links.iter().find(|link| link.address_towards(ip).is_some()),
            "give the router's address on this machine's own link, or set `multihop`",
        ),
        (Some(ip), Some(_)) => {
            (facts.route_to(ip).and_then(|route| facts.link(&route.interface)), "add a route to it")
        }
    };
    let link = link.filter(|link| interface_name(&link.name).is_ok());
    link.ok_or_else(|| invalid(format!("no interface leads to the peer {}", peer.flag()), hint))
}

fn link<'f>(
    args: &SetupArgs,
    facts: &'f Facts,
    host: &Host,
    (uplink, routers): (Option<&Link>, &[IpAddr]),
    directors: &[SocketAddr],
) -> Result<&'f Link, Missing> {
    let directors: Vec<IpAddr> = directors.iter().map(SocketAddr::ip).collect();
    let named = args.interface.as_ref().or(host.node.as_ref().map(|node| &node.interface));
    let link = match named.or(uplink.map(|link| &link.name)) {
        Some(name) => facts.link(name).ok_or_else(|| {
            invalid(
                format!("interface {} does not exist", name.escape_debug()),
                "pass --interface with a name that `ip -br link` lists",
            )
        })?,
        None => match facts.candidates(routers, &directors).as_slice() {
            [link] => *link,
            [] => {
                let hint = "configure the interface that is to carry the traffic";
                return Err(invalid("no Ethernet interface is up and has an address", hint));
            }
            several => {
                return Err(Missing::Interface(list(several.iter().map(|link| link.summary()))));
            }
        },
    };
    if let Err(cause) = interface_name(&link.name) {
        let message = format!("interface \"{}\" cannot be used: {cause}", link.name.escape_debug());
        return Err(invalid(message, "rename it, or choose another --interface"));
    }
    match &link.master {
        Some(master) => Err(invalid(
            format!("{} is a member of {}", link.name, master.escape_debug()),
            "pass the bond or bridge as --interface",
        )),
        None => Ok(link),
    }
}

fn name(
    args: &SetupArgs,
    token: Option<&TokenFields>,
    facts: &Facts,
    host: &Host,
) -> Result<String, Missing> {
    let is_any = token.is_some_and(|token| token.name == ANY_NAME);
    let given = match &args.name {
        None if (args.name_from_host || is_any) && !host.is_member => {
            Some(name_of_host(&facts.host_name)?)
        }
        given => given.clone(),
    };
    match (&given, token.map(|token| &token.name).filter(|_| !is_any)) {
        (Some(given), Some(in_token)) if given != in_token => Err(invalid(
            format!("the token is for director {in_token}, not {given}"),
            format!(
                "omit {}, or run `holdfast setup --invite {given}` on a director for another token",
                if args.name.is_some() { "--name" } else { "--name-from-host" }
            ),
        )),
        (given, in_token) => {
            let name = given.as_ref().or(in_token).or(host.node.as_ref().map(|node| &node.id));
            Ok(name.map_or("d1", String::as_str).to_owned())
        }
    }
}

/// The first label of a host name.
fn name_of_host(host_name: &str) -> Result<String, Missing> {
    let label = host_name.split('.').next().unwrap_or_default();
    let checked = if label == "localhost" {
        Err("is \"localhost\"".to_owned())
    } else {
        crate::values::name(label)
    };
    checked.map_err(|cause| {
        invalid(format!("the host's name {cause}"), "give the machine its own name, or pass --name")
    })
}

/// Selects the address at which the other directors reach this machine.
fn address(
    args: &SetupArgs,
    facts: &Facts,
    host: &Host,
    link: &Link,
    directors: &[SocketAddr],
) -> Result<IpAddr, Missing> {
    let has_family =
        |ip: &IpAddr| directors.is_empty() || directors.iter().any(|d| d.is_ipv4() == ip.is_ipv4());
    if let Some(given) = args.address {
        return match (facts.owner_of(given), has_family(&given)) {
            (None, _) => Err(invalid(
                format!("{given} is not an address of this machine"),
                "see `ip -br address`",
            )),
            (_, false) => Err(invalid(
                format!("the directors at {} cannot reach {given}", list(directors)),
                "pass an --address of their address family",
            )),
            _ => Ok(given),
        };
    }
    // A cluster member always keeps the peer address that its node file already specifies. A machine that is not a
    // member yet keeps that address only if its data interface stays the same.
    let node = host
        .node
        .as_ref()
        .filter(|node| host.is_member || [&node.interface, "lo"].contains(&&*link.name));
    let current = node.map(|node| node.peer_address.ip());
    let current =
        current.filter(|ip| host.is_member || facts.owner_of(*ip).is_some() && has_family(ip));
    let mut links = std::iter::once(link).chain(&facts.links);
    let on_link =
        links.find_map(|link| directors.iter().find_map(|d| link.address_towards(d.ip())));
    let first = link.addresses.iter().map(|address| address.ip).find(has_family);
    current.or(on_link).or(first).ok_or_else(|| {
        let family = if directors.is_empty() { "" } else { " of the directors' address family" };
        let hint = match &*link.name {
            "lo" => "several or unnumbered uplinks need one: run `ip address add ADDRESS/32 dev lo`, and make that permanent",
            _ => "give it a static address",
        };
        invalid(format!("{} has no address{family}", link.name), hint)
    })
}

fn workers(args: &SetupArgs, facts: &Facts, host: &Host, link: &Link) -> u16 {
    let earlier =
        host.node.as_ref().filter(|node| node.interface == link.name).map(|node| node.workers);
    args.workers.or(earlier).unwrap_or(link.recommended_workers(facts.cpus) as u16)
}

/// The size of the session table for a new director. A full table takes at most a quarter of the memory.
fn max_sessions(memory_bytes: u64, is_lan: bool) -> u32 {
    let usual = if is_lan { LAN_SESSIONS } else { DEFAULT_SESSIONS };
    let steps = (memory_bytes / 4 / SESSION_BYTES / 10_000).max(1);
    if memory_bytes == 0 { usual } else { (steps * 10_000).min(usual.into()) as u32 }
}

/// Suggests a name for the next director: this director's name with the next free number.
pub fn next_name(own: &str, taken: &[String]) -> String {
    let stem = own.trim_end_matches(|c: char| c.is_ascii_digit());
    let digits = &own[stem.len()..];
    let (stem, width, last) = match digits.parse::<u16>() {
        Ok(number) => (stem, digits.len(), usize::from(number)),
        Err(_) => ("d", 1, taken.len()),
    };
    let mut names = (last + 1..).map(|number| format!("{stem}{number:0width$}"));
    names.find(|name| !taken.contains(name)).unwrap_or_default()
}
