//! Derives the check of each backend from the configuration: its overrides, its address and port, its PROXY header and
//! its reachability checks. This module does no I/O.

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use holdfast_schema::cluster::{Backend, CertificateContent, Certificates, ClusterState, Group};
use holdfast_schema::config::{
    BackendSpec, CheckProxyHeader, CheckType, HealthCheck, HealthSpec, ListenerSpec,
    implied_check_port,
};
use holdfast_schema::flow::Protocol;
use holdfast_schema::format::Format;

use super::check::{Authority, Dialogue, Exchange, Identity};
use super::proxy::{self, HeaderPolicy, Version};
use super::reach::{self, Service, SinglePorts};

/// Everything that determines the checks of one backend.
#[derive(Clone, PartialEq, Debug)]
pub struct Target {
    /// The name of the backend's group.
    pub group: String,
    /// The backend's name.
    pub name: String,
    /// The backend's configured address, whose port may be 0.
    pub backend: SocketAddr,
    /// The address to check. Its port is 0 if the configuration determines none.
    pub address: SocketAddr,
    /// The group's check with the backend's overrides.
    pub health: Arc<HealthSpec>,
    /// The compiled form of the requests and conditions in `health`.
    pub dialogue: Dialogue,
    /// The stored CA that `ca` names.
    pub authority: Option<Arc<Authority>>,
    /// Whether the server may receive the password itself, and not only the answer to a challenge.
    pub reveals_password: bool,
    /// The certificate that the check presents.
    pub identity: Option<Arc<Identity>>,
    /// Whether the check begins with a PROXY header.
    pub header: HeaderPolicy,
    /// The VIPs and ports of the direct-server-return listeners that use the backend.
    pub services: Arc<[Service]>,
    /// The address and port at which full-NAT listeners use the backend.
    pub translated: Option<Service>,
    /// Whether the check is repeated from a LIP, because it goes to a port that full-NAT listeners use.
    pub is_clients_port: bool,
    /// The backend's next hop. The kernel does not use it, so the backend gets only the reachability check.
    pub via: Option<IpAddr>,
    /// The further checks that must pass too.
    pub also: Vec<Target>,
}

impl Target {
    /// A target that belongs to no group and no listener.
    pub fn new(address: SocketAddr, health: HealthSpec) -> Target {
        Target {
            group: String::new(),
            name: String::new(),
            backend: address,
            address,
            reveals_password: !health.check.withholds_password(),
            health: Arc::new(health),
            dialogue: Dialogue::default(),
            authority: None,
            identity: None,
            header: HeaderPolicy::Never,
            services: Arc::default(),
            translated: None,
            is_clients_port: false,
            via: None,
            also: Vec::new(),
        }
    }

    /// This check, followed by the further checks.
    pub fn all(&self) -> impl Iterator<Item = &Target> {
        std::iter::once(self).chain(&self.also)
    }

    /// Whether any check runs a program.
    pub fn runs_program(&self) -> bool {
        self.health.checks().any(|check| check.kind == CheckType::Program)
    }

    /// The request and the conditions of a valid UDP check.
    pub(super) fn datagram(&self) -> Option<&Exchange> {
        let check = Some(&self.health.check).filter(|check| check.kind == CheckType::Udp)?;
        self.dialogue.exchanges(check).ok()?.first()
    }

    /// The time after which a check fails.
    pub fn timeout(&self) -> Duration {
        Duration::from_millis(u64::from(self.health.timeout_ms.max(1)))
    }

    /// The value of the `Host` header.
    pub fn host(&self) -> String {
        let port = if self.backend.port() == 0 { self.address.port() } else { self.backend.port() };
        let host = self.health.check.host.clone();
        host.unwrap_or_else(|| SocketAddr::new(self.backend.ip(), port).to_string())
    }
}

/// Whether two states have the same backends with the same checks. This comparison is much faster than recomputing the
/// check targets. Most changes, such as new weights and drains, affect no check.
pub fn have_same_targets(old: &ClusterState, new: &ClusterState) -> bool {
    let is_same_backend = |(old, new): (&Backend, &Backend)| {
        old.id == new.id
            && (old.spec.is_shared_with(&new.spec)
                || (old.spec.address, old.spec.via, &old.spec.health)
                    == (new.spec.address, new.spec.via, &new.spec.health))
    };
    let is_same = |(old, new): (&Group, &Group)| {
        (old.id, &old.spec.health, old.backends.len())
            == (new.id, &new.spec.health, new.backends.len())
            && old.spec.backend_certificate == new.spec.backend_certificate
            && (old.backends.is_shared_with(&new.backends)
                || old.backends.values().zip(new.backends.values()).all(is_same_backend))
    };
    old.spec.listeners == new.spec.listeners
        && old.spec.sites == new.spec.sites
        && old.format == new.format
        && old.listeners == new.listeners
        && old.certificates.version == new.certificates.version
        && old.groups.len() == new.groups.len()
        && old.groups.values().zip(new.groups.values()).all(is_same)
}

/// A cluster's listeners and CAs, indexed so that deriving all targets takes linear time.
pub struct Listeners<'c> {
    by_group: HashMap<&'c str, Vec<&'c ListenerSpec>>,
    /// The host name of the first site that each group serves.
    site_hosts: HashMap<&'c str, &'c str>,
    single_ports: SinglePorts,
    authorities: HashMap<&'c str, Arc<Authority>>,
    certificates: &'c Certificates,
    format: Format,
}

impl<'c> Listeners<'c> {
    /// Indexes the listeners of a cluster.
    pub fn of(cluster: &'c ClusterState) -> Listeners<'c> {
        let specs = || cluster.listeners.values().map(|listener| &listener.spec);
        let mut by_group: HashMap<&str, Vec<&ListenerSpec>> = HashMap::new();
        for spec in specs() {
            by_group.entry(&spec.group).or_default().push(spec);
        }
        for (group, spec) in cluster.spec.group_uses() {
            if spec.protocol.is_proxied() {
                by_group.entry(group).or_default().push(spec);
            }
        }
        let sites = cluster.spec.sites.iter().rev();
        let site_hosts =
            sites.filter_map(|site| Some((site.group.as_deref()?, site.checked_host()?)));
        let authorities = cluster.certificates.items.iter().filter_map(|(name, stored)| {
            let CertificateContent::Authority(chain) = &stored.content else { return None };
            Some((name.as_str(), Arc::new(Authority::new(&chain.pem))))
        });
        Listeners {
            by_group,
            site_hosts: site_hosts.collect(),
            authorities: authorities.collect(),
            certificates: &cluster.certificates,
            format: cluster.format,
            single_ports: reach::single_ports(specs()),
        }
    }

    /// Prepares to derive the targets of the group with this name.
    pub fn group<'g>(&'g self, name: &'g str, group: &'g Group) -> GroupTargets<'g> {
        let site_host = self.site_hosts.get(name).copied();
        GroupTargets {
            name,
            group,
            site_host,
            checks: compile(group.spec.health.clone(), site_host).into(),
            listeners: self.by_group.get(name).map_or(&[], Vec::as_slice),
            single_ports: &self.single_ports,
            authorities: &self.authorities,
            certificates: self.certificates,
            format: self.format,
            identities: HashMap::new(),
            implied_ports: HashMap::new(),
            headers: HashMap::new(),
            services: HashMap::new(),
            clients_ports: HashMap::new(),
        }
    }
}

/// Makes an HTTP check send its site's name, unless the check has a `host`. Servers often refuse other names.
fn with_host(mut health: HealthSpec, site_host: Option<&str>) -> Arc<HealthSpec> {
    let check = &mut health.check;
    if check.host.is_none() && matches!(check.kind, CheckType::Http | CheckType::Https) {
        check.host = site_host.map(str::to_owned);
    }
    Arc::new(health)
}

/// A check and its compiled form.
type Compiled = (Arc<HealthSpec>, Dialogue);

/// Splits a list of checks. The first item keeps the whole list, so that it differs if any check does.
fn compile(health: HealthSpec, site_host: Option<&str>) -> Vec<Compiled> {
    let also = Vec::from_iter(health.also.iter().map(|check| health.with_only(check.clone())));
    let all = [health].into_iter().chain(also);
    all.map(|health| (with_host(health, site_host), Dialogue::default())).collect()
}

/// Derives the targets of one group. Results that depend on all of the group's listeners are cached.
pub struct GroupTargets<'g> {
    name: &'g str,
    group: &'g Group,
    site_host: Option<&'g str>,
    checks: Arc<[Compiled]>,
    listeners: &'g [&'g ListenerSpec],
    single_ports: &'g SinglePorts,
    authorities: &'g HashMap<&'g str, Arc<Authority>>,
    certificates: &'g Certificates,
    format: Format,
    identities: HashMap<String, Option<Arc<Identity>>>,
    implied_ports: HashMap<Protocol, u16>,
    headers: HashMap<Option<u16>, Option<Version>>,
    services: HashMap<Option<u16>, Arc<[Service]>>,
    /// Indexed by the check's protocol, the backend's own port and the checked port.
    clients_ports: HashMap<(Protocol, Option<u16>, u16), bool>,
}

impl GroupTargets<'_> {
    /// The target of one of the group's backends, or `None` if the backend has no check of its own.
    pub fn target(&mut self, backend: &BackendSpec) -> Option<Target> {
        let checks = if backend.health.is_empty() {
            self.checks.clone()
        } else {
            compile(self.group.spec.health_of(backend), self.site_host).into()
        };
        let (first, further) = checks.split_first()?;
        let check = &first.0.check;
        if check.kind == CheckType::None || check.track.is_some() {
            return None;
        }
        if backend.via.is_some() {
            let service = reach::translated(self.listeners, backend.address, None);
            return Some(Target {
                group: self.name.to_owned(),
                name: backend.name.clone(),
                translated: service.map(|service| Service { must_accept: true, ..service }),
                via: backend.via,
                ..Target::new(backend.address, first.0.with_only(HealthCheck::default()))
            });
        }
        let mut target = self.single_target(backend, first.clone());
        // The switch to format 12 sets `unverified-password` in the stored checks, which may depend on it.
        target.reveals_password |= self.format < Format::TWELFTH;
        for compiled in further {
            let mut next = self.single_target(backend, compiled.clone());
            next.is_clients_port &= !check.skip_vip_check;
            target.also.push(next);
        }
        Some(target)
    }

    fn single_target(&mut self, backend: &BackendSpec, (health, dialogue): Compiled) -> Target {
        let check = &health.check;
        let own_port = Some(backend.address.port()).filter(|port| *port != 0);
        let port = check.port.or(own_port).unwrap_or_else(|| self.implied_port(check.kind));
        let address = SocketAddr::new(check.address.unwrap_or(backend.address.ip()), port);
        let connects_to_backend =
            check.kind.protocol() == Some(Protocol::Tcp) && address.ip() == backend.address.ip();
        let header = match check.proxy_header {
            CheckProxyHeader::V1 => HeaderPolicy::Always(Version::V1),
            CheckProxyHeader::V2 => HeaderPolicy::Always(Version::V2),
            CheckProxyHeader::Auto if connects_to_backend => self.auto_header(own_port, port),
            CheckProxyHeader::Auto | CheckProxyHeader::None => HeaderPolicy::Never,
        };
        let open_port = (connects_to_backend && own_port.is_none()).then_some(port);
        let services = self.services.entry(open_port).or_insert_with(|| {
            reach::services(self.listeners, self.single_ports, open_port).into()
        });
        let certificate =
            check.certificate.as_ref().or(self.group.spec.backend_certificate.as_ref());
        let identity = certificate.and_then(|name| {
            let stored = || {
                Some(Arc::new(Identity::new(
                    self.certificates.items.get(name)?.content.keyed_chain()?.clone(),
                )))
            };
            self.identities.entry(name.clone()).or_insert_with(stored).clone()
        });
        let is_clients_port = !check.skip_vip_check
            && address.ip() == backend.address.ip()
            && check.kind.protocol().is_some_and(|protocol| {
                *self.clients_ports.entry((protocol, own_port, port)).or_insert_with(|| {
                    reach::is_clients_port(self.listeners, backend.address, protocol, port)
                })
            });
        Target {
            is_clients_port,
            via: None,
            also: Vec::new(),
            identity,
            group: self.name.to_owned(),
            name: backend.name.clone(),
            backend: backend.address,
            address,
            authority: check.ca.as_deref().and_then(|ca| self.authorities.get(ca).cloned()),
            reveals_password: !check.withholds_password(),
            header,
            services: if check.skip_vip_check { Arc::default() } else { services.clone() },
            translated: reach::translated(
                self.listeners,
                backend.address,
                connects_to_backend.then_some(port),
            )
            .filter(|_| !check.skip_vip_check),
            health,
            dialogue,
        }
    }

    /// The port at which a backend without a port is checked, or 0 if the group has no listener.
    fn implied_port(&mut self, kind: CheckType) -> u16 {
        let protocol = kind.protocol().unwrap_or(Protocol::Tcp);
        *self.implied_ports.entry(protocol).or_insert_with(|| {
            implied_check_port(self.listeners, protocol).map_or(0, |ports| *ports.start())
        })
    }

    fn auto_header(&mut self, own_port: Option<u16>, checked_port: u16) -> HeaderPolicy {
        if own_port.is_some_and(|own_port| own_port != checked_port) {
            return HeaderPolicy::Never;
        }
        let port = own_port.is_none().then_some(checked_port);
        let version =
            self.headers.entry(port).or_insert_with(|| proxy::version_at(self.listeners, port));
        version.map_or(HeaderPolicy::Never, HeaderPolicy::Expected)
    }
}

#[cfg(test)]
mod tests {
    use holdfast_config::parse_cluster;
    use holdfast_node_fixture::cluster;
    use holdfast_schema::cluster::{GroupId, Listener, ListenerId};

    use super::HeaderPolicy::{Always, Expected, Never};
    use super::*;

    #[test]
    fn weight_and_drain_leave_targets_unchanged() {
        let old = holdfast_node_fixture::with_proxies();
        let is_same = |change: fn(&mut BackendSpec)| {
            let mut new = old.clone();
            let mut backends = new.groups.values_mut().flat_map(|g| g.backends.values_mut());
            change(&mut backends.next().unwrap().spec);
            have_same_targets(&old, &new)
        };
        assert!(is_same(|backend| (backend.weight, backend.draining) = (1, true)));
        assert!(!is_same(|backend| backend.address.set_port(1)));
        assert!(!is_same(|backend| {
            backend.health.insert("rise".into(), holdfast_schema::config::Value::Number(9));
        }));
    }

    /// The target of a backend with the keys `backend`, in a group with an HTTP check and with these listeners.
    fn target(listeners: &[&str], backend: &str) -> Option<Target> {
        let tables = listeners.iter().enumerate();
        let tables =
            tables.map(|(n, keys)| format!("{{ name = 'l{n}', vip = '203.0.113.1', {keys} }}"));
        let text = format!(
            "kind = 'cluster'\nlip-pool = ['198.51.100.0/28']\nlistener = [{}]\n\
             [[group]]\nname = 'default'\nhealth = {{ type = 'http' }}\nbackend = [{{ name = 'b', {backend} }}]",
            tables.collect::<Vec<_>>().join(", ")
        );
        let mut spec = parse_cluster(&text, "test").unwrap_or_else(|error| panic!("{error}"));
        let mut cluster = cluster();
        let listener =
            |spec: ListenerSpec| (spec.name.clone(), Listener { id: ListenerId(1), spec });
        cluster.listeners = spec.listeners.into_iter().map(listener).collect();
        let group = Group { id: GroupId(1), spec: spec.groups.remove(0), backends: [].into() };
        Listeners::of(&cluster).group("default", &group).target(&group.spec.backends[0])
    }

    const WITH_PORT: &str = "address = '10.0.0.1:8080'";
    const WITHOUT_PORT: &str = "address = '10.0.0.1'";

    #[test]
    fn proxies_and_groups_of_rules_are_checked_without_header() {
        let cluster = holdfast_node_fixture::with_proxies();
        let listeners = Listeners::of(&cluster);
        let check = |name: &str| {
            let group = &cluster.groups[name];
            let target = listeners.group(name, group).target(&group.spec.backends[0]).unwrap();
            (target.address.port(), target.header)
        };
        assert_eq!([check("web"), check("api")], [(80, Never); 2]);
        assert_eq!(check(holdfast_schema::cluster::PROXY_GROUP), (7_081, Never));
    }

    #[test]
    fn backend_without_port_is_checked_at_lowest_listener_port() {
        let port = |listeners: &[&str], backend| target(listeners, backend).unwrap().address.port();
        assert_eq!(port(&["port = 80"], WITH_PORT), 8080);
        assert_eq!(port(&["port = 443", "ports = '90-99'"], WITHOUT_PORT), 90);
        assert_eq!(port(&["port = 80, backend-port = 81"], WITHOUT_PORT), 81);
        let mixed = ["port = 53, protocol = 'udp'", "port = 80"];
        assert_eq!(port(&mixed, WITHOUT_PORT), 80);
        assert_eq!(port(&mixed, "address = '10.0.0.1', health = { type = 'udp' }"), 53);
        assert_eq!(port(&mixed, "address = '10.0.0.1', health = { port = 7 }"), 7);
        assert_eq!(port(&[], WITHOUT_PORT), 0);
    }

    #[test]
    fn overrides_replace_keys_of_the_group() {
        let keys = format!("{WITH_PORT}, health = {{ address = '10.9.9.9', port = 9, fall = 7 }}");
        let moved = target(&["port = 80"], &keys).unwrap();
        assert_eq!(
            (moved.address, moved.host()),
            ("10.9.9.9:9".parse().unwrap(), "10.0.0.1:8080".into())
        );
        assert_eq!((moved.health.check.kind, moved.health.fall), (CheckType::Http, 7));
        assert_eq!(target(&[], &format!("{WITH_PORT}, health = {{ type = 'none' }}")), None);
    }

    #[test]
    fn header_follows_the_listeners_of_the_checked_port() {
        let header = |listeners: &[&str], address: &str, keys: &str| {
            target(listeners, &format!("{address}, health = {{ {keys} }}")).unwrap().header
        };
        let (v1, v2) =
            ("port = 81, client-address = 'proxy-v1'", "port = 82, client-address = 'proxy-v2'");
        let (toa, udp) = ("port = 83, client-address = 'toa'", "port = 82, protocol = 'udp'");
        assert_eq!(header(&[v1], WITH_PORT, ""), Expected(Version::V1));
        assert_eq!(header(&[v2, udp], WITH_PORT, "port = 8080"), Expected(Version::V2));
        assert_eq!(header(&[v1, v2], WITH_PORT, ""), Expected(Version::V2));
        assert_eq!(header(&[v2, toa], WITH_PORT, ""), Never);
        assert_eq!(header(&[], WITH_PORT, ""), Never);
        assert_eq!(header(&[v2], WITH_PORT, "port = 9"), Never);
        assert_eq!(header(&[v2], WITH_PORT, "address = '10.9.9.9'"), Never);
        assert_eq!(header(&[v2], WITH_PORT, "proxy-header = 'none'"), Never);
        assert_eq!(header(&[toa], WITH_PORT, "port = 9, proxy-header = 'v1'"), Always(Version::V1));
        assert_eq!(header(&[v1, v2, toa], WITHOUT_PORT, ""), Expected(Version::V1));
        assert_eq!(header(&[v1, v2, toa], WITHOUT_PORT, "port = 82"), Expected(Version::V2));
        assert_eq!(header(&[v1, v2, toa], WITHOUT_PORT, "port = 83"), Never);
    }

    #[test]
    fn only_checks_of_clients_port_come_from_lip() {
        let from_lip = |listeners: &[&str], address: &str, health: &str| -> Vec<bool> {
            let target = target(listeners, &format!("{address}, health = {health}")).unwrap();
            target.all().map(|check| check.is_clients_port).collect()
        };
        let tcp = "port = 80";
        let list = "[{}, { type = 'tcp', port = 22 }, { type = 'udp' }, { type = 'tcp' }]";
        assert_eq!(from_lip(&[tcp], WITH_PORT, list), [true, false, false, true]);
        let udp = "port = 53, protocol = 'udp'";
        assert_eq!(from_lip(&[tcp, udp], WITHOUT_PORT, list), [true, false, true, true]);
        let skipping = "[{ skip-vip-check = true }, { type = 'tcp' }]";
        assert_eq!(from_lip(&[tcp], WITH_PORT, skipping), [false, false]);
        assert_eq!(from_lip(&[tcp], WITH_PORT, "{ address = '10.9.9.9' }"), [false]);
        assert_eq!(from_lip(&[tcp, "port = 81, mode = 'dnat'"], WITH_PORT, "{}"), [false]);
        let moved = "port = 80, backend-port = 81";
        assert_eq!(from_lip(&[moved], WITHOUT_PORT, "{}"), [true]);
        assert_eq!(from_lip(&[moved], WITHOUT_PORT, "{ port = 80 }"), [false]);
        assert_eq!(from_lip(&[], WITH_PORT, "{}"), [false]);
    }

    #[test]
    fn only_direct_return_tcp_listeners_get_reachability_checks() {
        let services = |listeners: &[&str], keys: &str| -> Vec<(u16, bool)> {
            let target = target(listeners, &format!("{WITHOUT_PORT}, health = {{ {keys} }}"));
            target.unwrap().services.iter().map(|at| (at.port, at.must_accept)).collect()
        };
        let (single, range) = ("port = 80, mode = 'dsr-l2'", "ports = '80-99', mode = 'dsr-l2'");
        let udp = "port = 53, protocol = 'udp', mode = 'dsr-l2'";
        assert_eq!(services(&[single, udp], "port = 7"), [(80, true)]);
        assert_eq!(services(&[single, "port = 443"], ""), [], "a full-nat listener uses the group");
        assert_eq!(services(&[single], "skip-vip-check = true"), []);
        assert_eq!(services(&[range], "port = 90"), [(90, true)]);
        assert_eq!(services(&[range], "port = 7"), [(80, false)]);
        assert_eq!(services(&[range], "type = 'icmp'"), [(80, false)]);
        assert_eq!(services(&[single, range], ""), [(80, true), (81, false)]);
    }
}
