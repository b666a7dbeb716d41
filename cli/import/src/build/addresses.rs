//! Supplies the addresses that the imported file does not contain, from the options or as placeholders.
//!
//! Placeholders come from the ranges that are reserved for documentation (RFC 5737, RFC 3849).

use std::collections::{BTreeMap, HashMap, HashSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use holdfast_schema::config::{CheckType, ClusterSpec, ListenerSpec, NumberSet};
use holdfast_schema::flow::Protocol;
use holdfast_schema::prefix::Prefix;
use holdfast_schema::session::ForwardingMode;

use super::Origins;
use crate::context::Context;
use crate::model::{Front, Host, Lan, Model, Server};
use crate::statement::{Origin, Place};
use crate::{Class, Error, Options};

pub const POOL_HINT: &str =
    "pass `--lip-pool` with unused addresses of the backends' address families";

/// The instruction to the operator for each placeholder. A prefix in the LIP pool is keyed by its first address.
pub type Placeholders = BTreeMap<IpAddr, &'static str>;

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Role {
    Vip,
    Backend,
}

pub struct Addresses {
    /// The addresses in the file and the options, and the placeholders.
    used: HashSet<IpAddr>,
    vips: HashSet<IpAddr>,
    assigned: HashMap<(Role, Host), IpAddr>,
    pub placeholders: Placeholders,
}

/// Returns the VIPs and ports for the listening address `front`, if the file or the options specify them.
pub fn known_vips(options: &Options, front: &Front) -> Vec<(IpAddr, NumberSet)> {
    let with_ports = |vip: &IpAddr| (*vip, front.ports.clone());
    let every =
        |ipv4| options.vips.iter().filter(|vip| vip.is_ipv4() == ipv4).map(with_ports).collect();
    match &front.host {
        Host::Ipv4OfDualStack => every(true),
        Host::Address(any) if any.is_unspecified() => every(any.is_ipv4()),
        Host::Address(address) if !address.is_loopback() => vec![with_ports(address)],
        Host::Mark { mark, .. } => {
            let marks = options.marks.iter().filter(|known| known.mark == *mark);
            marks.map(|known| (known.vip, known.ports.clone())).collect()
        }
        _ => Vec::new(),
    }
}

impl Addresses {
    pub fn new(options: &Options, model: &Model) -> Addresses {
        let fronts =
            model.services.iter().flat_map(|service| &service.fronts).map(|front| &front.host);
        let servers = model.pools.iter().flat_map(|pool| &pool.servers).map(|server| &server.host);
        let in_file = fronts.chain(servers).filter_map(|host| match host {
            Host::Address(address) => Some(*address),
            _ => None,
        });
        let marks = options.marks.iter().map(|mark| mark.vip);
        let used = in_file
            .chain(marks)
            .chain(options.vips.iter().copied())
            .chain(options.loopback)
            .collect();
        Addresses {
            used,
            vips: HashSet::new(),
            assigned: HashMap::new(),
            placeholders: Placeholders::new(),
        }
    }

    /// Returns the placeholder for a host, and writes its note. Equal hosts get the same placeholder.
    fn placeholder(
        &mut self,
        context: &mut Context<'_>,
        origin: &Origin,
        key: (Role, Host),
        instruction: &'static str,
    ) -> Result<IpAddr, Error> {
        let host = if let Host::Confined { address, .. } = &key.1 { address } else { &key.1 };
        let ipv6 = matches!(host, Host::Address(IpAddr::V6(_)) | Host::Mark { ipv6: true, .. });
        let candidate = |n: u8| -> IpAddr {
            match (key.0, ipv6) {
                (Role::Vip, false) => Ipv4Addr::new(203, 0, 113, n).into(),
                (Role::Backend, false) => Ipv4Addr::new(192, 0, 2, n).into(),
                (role, true) => {
                    Ipv6Addr::new(0x2001, 0xdb8, role as u16, 0, 0, 0, 0, n.into()).into()
                }
            }
        };
        let in_pool =
            |address| context.options.lip_pool.iter().any(|prefix| prefix.contains(address));
        let free = || (1..=254).map(candidate).find(|a| !self.used.contains(a) && !in_pool(*a));
        let address = self.assigned.get(&key).copied().or_else(free).ok_or_else(|| {
            let message = "no address is left for a further placeholder";
            context.error(origin.place, message, "write addresses in place of names and variables")
        })?;
        self.used.insert(address);
        self.assigned.insert(key, address);
        self.placeholders.insert(address, instruction);
        context.note(origin, Class::Placeholder, format!("{address} stands for {instruction}"));
        Ok(address)
    }

    /// Returns the VIPs and ports for the listening address `front`. An unknown VIP becomes a placeholder.
    pub fn of_front(
        &mut self,
        context: &mut Context<'_>,
        front: &Front,
    ) -> Result<Vec<(IpAddr, NumberSet)>, Error> {
        let mut known = known_vips(context.options, front);
        if known.is_empty() {
            let host = match &front.host {
                Host::Ipv4OfDualStack => Host::Address(Ipv4Addr::UNSPECIFIED.into()),
                host => host.clone(),
            };
            let instruction = match &host {
                Host::Address(any) if any.is_unspecified() => {
                    "the VIP, because a listener cannot use every address; set it with `--vip`"
                }
                Host::Address(_) => {
                    "a loopback address; choose a VIP only if other machines may use this service"
                }
                Host::Confined { .. } => {
                    "an address on one interface; choose a VIP, and list that interface's clients in `allow`"
                }
                Host::Mark { .. } => {
                    "the VIP and ports that the firewall marks; set them with `--fwmark`"
                }
                _ => "a VIP that the file does not give as an address; write the address",
            };
            let vip = self.placeholder(context, &front.origin, (Role::Vip, host), instruction)?;
            known.push((vip, front.ports.clone()));
        }
        self.vips.extend(known.iter().map(|(vip, _)| *vip));
        Ok(known)
    }

    /// The address of a server. Call this after [`Addresses::of_front`] has seen all fronts.
    pub fn of_server(
        &mut self,
        context: &mut Context<'_>,
        server: &Server,
    ) -> Result<IpAddr, Error> {
        let instruction = match &server.host {
            Host::Address(local) if local.is_loopback() || local.is_unspecified() => {
                if let Some(address) = context.options.loopback {
                    return Ok(address);
                }
                "a server on the balancer's own machine; set its address with `--loopback`"
            }
            Host::Address(address) if self.vips.contains(address) => {
                "a server whose address is also a VIP; give the server another address"
            }
            Host::Address(address) => return Ok(*address),
            _ => {
                "a server that the file does not give as an address or host name; write its address"
            }
        };
        self.placeholder(context, &server.origin, (Role::Backend, server.host.clone()), instruction)
    }

    /// Returns the LIP pool from the options, and adds a placeholder for each address family that needs LIPs but has
    /// none. Addresses that the servers use as their gateway go to the front of the pool, so that they are assigned to
    /// the first director.
    pub fn lip_pool(
        &mut self,
        context: &mut Context<'_>,
        spec: &ClusterSpec,
        origins: &Origins,
        lan: Option<&Lan>,
    ) -> Result<Vec<Prefix>, Error> {
        let mut pool = context.options.lip_pool.clone();
        if let Some(address) =
            self.used.iter().filter(|a| pool.iter().any(|p| p.contains(**a))).min()
        {
            let message = format!("`--lip-pool` contains {address}, which is a VIP or a backend");
            return Err(context.error(Place::default(), &message, POOL_HINT));
        }
        let mut gateways = Vec::new();
        for gateway in lan.iter().flat_map(|lan| &lan.gateways) {
            let first = pool.iter().find(|prefix| prefix.address().is_ipv4() == gateway.is_ipv4());
            if !pool.iter().any(|prefix| prefix.contains(*gateway)) {
                gateways.push(Prefix::host(*gateway));
            } else if first.is_some_and(|prefix| prefix.address() != *gateway) {
                let message = format!(
                    "`--lip-pool` contains the servers' gateway {gateway}, but does not begin with it"
                );
                let hint = "pass other addresses; the gateway is then added in front of them";
                return Err(context.error(Place::default(), &message, hint));
            }
            self.used.insert(*gateway);
        }
        // For each group, whether it has IPv4 and IPv6 backends. A host name counts as IPv4.
        let mut families = HashMap::new();
        for group in &spec.groups {
            let has = |ipv6| group.backends.iter().any(|backend| backend.address.is_ipv6() == ipv6);
            families.insert(&group.name, [has(false) || !has(true), has(true)]);
        }
        for ipv6 in [false, true] {
            // The replies of DNAT backends are routed through LIPs, so only `dsr-l2` works without them.
            let mut users = spec.listeners.iter().filter(|l| l.mode != ForwardingMode::DsrL2);
            // Directors reach proxies from LIPs too. The proxies' address family is unknown, so assume IPv4.
            let needs = |l: &&ListenerSpec| {
                if l.protocol.is_proxied() {
                    !ipv6 && pool.is_empty()
                } else {
                    families[&l.group][usize::from(ipv6)]
                }
            };
            let Some(user) = users.find(needs) else {
                continue;
            };
            if pool.iter().any(|prefix| prefix.address().is_ipv6() == ipv6) {
                continue;
            }
            let candidate = |n: u8| {
                if !ipv6 {
                    Prefix::containing(Ipv4Addr::new(198, 51, 100, n << 5).into(), 27)
                } else {
                    Prefix::containing(
                        Ipv6Addr::new(0x2001, 0xdb8, 2, n.into(), 0, 0, 0, 0).into(),
                        123,
                    )
                }
            };
            let is_free =
                |prefix: &Prefix| !self.used.iter().any(|address| prefix.contains(*address));
            let prefix = (0..8).map(candidate).find(is_free).ok_or_else(|| {
                context.error(
                    Place::default(),
                    "no placeholder is left for the LIP pool",
                    POOL_HINT,
                )
            })?;
            let instruction = match lan {
                Some(_) => {
                    "the directors' local IPs, which are free addresses of the directors' subnet; set `--lip-pool`"
                }
                None => {
                    "the directors' local IPs, which the routers must route to them; set `--lip-pool`"
                }
            };
            let reason = format!("`lip-pool` {prefix} stands for {instruction}");
            context.note(&origins.listeners[&user.name], Class::Placeholder, reason);
            self.placeholders.insert(prefix.address(), instruction);
            pool.push(prefix);
        }
        let pool = [gateways, pool].concat();
        note_skipped_checks(context, spec, origins, &pool);
        Ok(pool)
    }
}

/// Writes a note for each `dsr-l2` listener whose backends get no second health check, because that check needs a LIP.
fn note_skipped_checks(
    context: &mut Context<'_>,
    spec: &ClusterSpec,
    origins: &Origins,
    pool: &[Prefix],
) {
    let checked = spec.groups.iter().filter(|group| group.health.check.kind != CheckType::None);
    let checked: HashSet<_> = checked.map(|group| &group.name).collect();
    for listener in &spec.listeners {
        if (listener.mode, listener.transport()) == (ForwardingMode::DsrL2, Protocol::Tcp)
            && checked.contains(&listener.group)
            && !pool.iter().any(|prefix| prefix.address().is_ipv6() == listener.vip.is_ipv6())
        {
            let reason = "without a LIP of the VIP's address family, directors skip the second check, which tests that \
                          a server accepts the VIP; set `--lip-pool` (docs/how-to/health-checks.md)";
            context.note(&origins.listeners[&listener.name], Class::Network, reason);
        }
    }
}
