//! Adds, lists and removes sites as an operator enters them. A TCP or UDP service has no names or rules, so it is stored
//! as a listener and a group of the same name.

use std::net::SocketAddr;

use holdfast_schema::config::{
    ClusterSpec, Fronts, GroupSpec, ListenerProtocol, ListenerSpec, Settings, SiteSpec,
};
use holdfast_schema::prefix::Prefix;

use super::servers;
use crate::failure::Failure;

/// A site that is about to be added.
#[derive(Clone)]
pub struct Site {
    /// The site's group, which has the site's name.
    pub group: GroupSpec,
    pub protocol: ListenerProtocol,
    pub address: SocketAddr,
    pub hosts: Vec<String>,
    pub certificate: Option<String>,
    /// Whether a TCP listener on port 80 may become an HTTP listener. The error is the remedy if it may not.
    pub conversion: Result<(), &'static str>,
}

/// The remedy if a listener cannot be converted because no proxy would serve it.
pub const NEEDS_PROXY: &str =
    "converting it to HTTP needs a serving proxy; run `holdfast setup --proxy` on a director";

/// Whether the LIP pool has addresses for this many directors.
pub fn pool_suffices(spec: &ClusterSpec, directors: usize) -> bool {
    let needed = directors as u64 * u64::from(spec.lips_per_director);
    [false, true].into_iter().all(|is_v6| {
        let prefixes = spec.lip_pool.iter().filter(|prefix| prefix.address().is_ipv6() == is_v6);
        !(1..needed).contains(&prefixes.map(|prefix| prefix.size().min(needed)).sum::<u64>())
    })
}

/// Sets the first LIP pool, and lowers `lips-per-director` until the pool suffices for these directors, and at least two.
pub fn set_pool(spec: &mut ClusterSpec, pool: Vec<Prefix>, directors: usize) {
    spec.lip_pool = pool;
    while spec.lips_per_director > 1 && !pool_suffices(spec, directors.max(2)) {
        spec.lips_per_director -= 1;
    }
}

/// Sets the pool of the option `--lip-pool`, unless another pool is in use. Fails if there is none then, or another.
pub fn offer_pool(
    spec: &mut ClusterSpec,
    pool: &[Prefix],
    directors: usize,
) -> Result<(), Failure> {
    if spec.lip_pool.is_empty() && pool.is_empty() {
        return Err(Failure::usage(
            "the cluster has no addresses from which to reach the servers",
            "pass --lip-pool with an unused address for each director, such as 192.0.2.104/31",
        ));
    }
    if pool.is_empty() || spec.lip_pool == pool {
        return Ok(());
    }
    let has_users = !spec.listeners.is_empty() || !spec.sites.is_empty() || !spec.owners.is_empty();
    if has_users && !spec.lip_pool.is_empty() {
        return Err(Failure::precondition(
            "the cluster has another LIP pool",
            "omit --lip-pool, or edit `lip-pool` in the output of `holdfast config show`, and `holdfast apply` it",
        ));
    }
    set_pool(spec, pool.to_vec(), directors);
    Ok(())
}

/// What an operator enters for a site.
pub struct Entry<'t> {
    pub name: &'t str,
    pub protocol: ListenerProtocol,
    /// Port 0 stands for the protocol's port.
    pub address: SocketAddr,
    pub hosts: Vec<String>,
    /// A list in any form that [`servers::add`] accepts.
    pub servers: &'t str,
    /// The port of the servers that have none in the list.
    pub port: Option<u16>,
    /// The path of the health check.
    pub check: Option<String>,
}

impl Site {
    /// Completes an entry with the defaults. The error names a field, and its fault.
    pub fn new(
        entry: Entry<'_>,
        conversion: Result<(), &'static str>,
    ) -> Result<Site, (&'static str, String)> {
        let Entry { name, protocol, mut address, hosts, servers: list, port, check: path } = entry;
        address.set_port(match (address.port(), protocol) {
            (0, ListenerProtocol::Https) => 443,
            (0, ListenerProtocol::Http) => 80,
            (0, _) => return Err(("address", "add a port, as in 192.0.2.10:5432".to_owned())),
            (port, _) => port,
        });
        let mut group = GroupSpec::new(name);
        let port = port.unwrap_or(if protocol.is_proxied() { 80 } else { address.port() });
        servers::add(&mut group, list, Some(port)).map_err(|cause| ("servers", cause))?;
        let listener = ListenerSpec::new(name, address.ip(), address.port(), protocol, name);
        group.set_check_path(path.filter(|_| protocol != ListenerProtocol::Udp), &[&listener]);
        if !protocol.is_proxied() && !hosts.is_empty() {
            return Err(("hosts", format!("{protocol} has no host names")));
        }
        Ok(Site { group, protocol, address, hosts, certificate: None, conversion })
    }

    /// Whether a site or a group has the site's name, or a listener that the site would need.
    pub fn has_taken_name(&self, spec: &ClusterSpec) -> bool {
        let name = &self.group.name;
        spec.site(name).is_some()
            || spec.groups.iter().any(|group| group.name == *name)
            || !self.protocol.is_proxied() && spec.listeners.iter().any(|l| l.name == *name)
    }

    /// Whether the configuration has this site with the same settings and servers. Drains do not count.
    pub fn is_in(&self, spec: &ClusterSpec) -> bool {
        let mut alone = ClusterSpec::default();
        if self.add_to(&mut alone).is_err() {
            return false;
        }
        spec.keep_drains(&mut alone, &Default::default());
        let name = &self.group.name;
        // The listeners of an HTTP site may be shared, and have another site's name.
        let has_listener = self.protocol.is_proxied()
            || alone.listeners.iter().all(|l| spec.listeners.contains(l));
        has_listener
            && alone.site(name) == spec.site(name)
            && alone.groups.iter().all(|group| spec.groups.contains(group))
    }

    /// Adds the site, or returns the reason why its address cannot be used.
    pub fn add_to(&self, spec: &mut ClusterSpec) -> Result<(), String> {
        let name = &self.group.name;
        let vip = self.address.ip();
        let port = self.address.port();
        spec.groups.push(self.group.clone());
        if !self.protocol.is_proxied() {
            spec.listeners.push(ListenerSpec::new(name, vip, port, self.protocol, name));
            return Ok(());
        }
        let is_default = matches!(
            (self.protocol, port),
            (ListenerProtocol::Https, 443) | (ListenerProtocol::Http, 80)
        );
        let mut site = SiteSpec {
            name: name.clone(),
            addresses: vec![if is_default { vip.to_string() } else { self.address.to_string() }],
            hosts: self.hosts.clone(),
            group: Some(name.clone()),
            ..Default::default()
        };
        site.http.certificates.extend(self.certificate.clone());
        if is_default {
            self.convert(spec)?;
        }
        if let Some(listener) = Fronts::of(spec).at(self.address) {
            require_room(listener, &site)?;
        }
        spec.put_site(site).map_err(|error| error.message)
    }

    /// Turns a TCP listener on port 80 into an HTTP listener. Its group keeps the requests for other hosts.
    fn convert(&self, spec: &mut ClusterSpec) -> Result<(), String> {
        let is_in_the_way = |listener: &&mut ListenerSpec| {
            (listener.vip, listener.protocol) == (self.address.ip(), ListenerProtocol::Tcp)
                && listener.ports().only() == Some(80)
        };
        let Some(old) = spec.listeners.iter_mut().find(is_in_the_way) else { return Ok(()) };
        self.conversion.map_err(|remedy| {
            format!("TCP listener {} has port 80 of this address; {remedy}", old.name)
        })?;
        let has_own_timeout = old.idle_timeout_ms != old.protocol.default_idle_timeout_ms();
        old.protocol = ListenerProtocol::Http;
        old.complete(&|key| {
            matches!(key, "protocol" | "group") || key == "idle-timeout" && has_own_timeout
        });
        Ok(())
    }
}

/// Fails if a new site would take requests that the listener at its address forwards to other servers.
fn require_room(listener: &ListenerSpec, site: &SiteSpec) -> Result<(), String> {
    let mut hosts = listener.options.http.rules.iter().flat_map(|rule| &rule.hosts);
    let remedy = match hosts.find(|host| site.hosts.contains(host)) {
        _ if listener.protocol != site.protocol() => "choose another address or port".to_owned(),
        Some(host) => format!("it has a rule for {host}, which you must remove first"),
        None if site.hosts.is_empty() && !listener.group.is_empty() => {
            "enter the site's host names to share it".to_owned()
        }
        None => return Ok(()),
    };
    Err(format!("listener {} has port {} of this address; {remedy}", listener.name, listener.port))
}

/// The TCP and UDP services that count as sites.
pub fn services(spec: &ClusterSpec) -> impl Iterator<Item = &ListenerSpec> {
    spec.listeners.iter().filter(|l| !l.protocol.is_proxied() && l.name == l.group)
}

/// Removes a site or a service, with everything that only it uses. Returns whether it existed.
pub fn remove(spec: &mut ClusterSpec, name: &str) -> bool {
    if spec.remove_site(name).is_some() {
        return true;
    }
    if services(spec).all(|listener| listener.name != name) {
        return false;
    }
    spec.listeners.retain(|listener| listener.name != name);
    if spec.listeners_of(name).is_empty() {
        spec.groups.retain(|group| group.name != name);
    }
    true
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pool_is_replaced_only_while_nothing_uses_it() {
        let [first, second] = ["192.0.2.104/31", "192.0.2.108/31"].map(|p| [p.parse().unwrap()]);
        let mut spec = ClusterSpec::default();
        for pool in [&first, &second] {
            assert!(offer_pool(&mut spec, pool, 2).is_ok());
            assert_eq!(spec.lip_pool, pool);
        }
        let vip = [192, 0, 2, 100].into();
        spec.listeners.push(ListenerSpec::new("web", vip, 80, ListenerProtocol::Tcp, "web"));
        assert!(offer_pool(&mut spec, &first, 2).is_err());
        assert_eq!(spec.lip_pool, second);
    }

    #[test]
    fn tcp_listener_on_port_80_is_converted_only_if_permitted() {
        let site = |name, protocol: ListenerProtocol, port, conversion| {
            let address = ([192, 0, 2, 1], port).into();
            let hosts = Vec::from_iter(protocol.is_proxied().then(|| format!("{name}.test")));
            let entry = Entry {
                name,
                protocol,
                address,
                hosts,
                servers: "192.0.2.21",
                port: None,
                check: None,
            };
            Site { certificate: Some(name.into()), ..Site::new(entry, conversion).unwrap() }
        };
        let mut spec = ClusterSpec::default();
        site("web", ListenerProtocol::Tcp, 80, Ok(())).add_to(&mut spec).unwrap();
        let refusal =
            site("shop", ListenerProtocol::Https, 0, Err(NEEDS_PROXY)).add_to(&mut spec.clone());
        assert!(refusal.unwrap_err().ends_with(NEEDS_PROXY));
        site("shop", ListenerProtocol::Https, 0, Ok(())).add_to(&mut spec).unwrap();
        let web = &spec.listeners[0];
        assert_eq!((web.protocol, web.group.as_str()), (ListenerProtocol::Http, "web"));
        assert_eq!(web.idle_timeout_ms, ListenerProtocol::Http.default_idle_timeout_ms());
        let sites = spec.site_listeners();
        assert_eq!(sites.of("web")[0].spec.options.http.redirect.as_deref(), Some("https"));
    }
}
