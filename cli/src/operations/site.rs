//! Adds a *site* to a configuration. A site consists of a group, and of the listeners or the rule that forward to that
//! group.

use std::net::SocketAddr;

use holdfast_admin::ClusterStatus;
use holdfast_schema::config::{
    CheckType, ClusterSpec, GroupSpec, HealthCheck, ListenerProtocol, ListenerSpec, RequestBody,
    RuleSpec, Settings,
};
use holdfast_schema::format::Format;
use holdfast_schema::prefix::Prefix;

use super::servers;

#[derive(Clone)]
pub struct Site {
    /// The site's group. The site's listener or rule gets the same name as the group.
    pub group: GroupSpec,
    pub protocol: ListenerProtocol,
    pub address: SocketAddr,
    /// The host names by which a shared listener recognises the site.
    pub hosts: Vec<String>,
    pub certificate: Option<String>,
    /// Whether a TCP listener on port 80 may become an HTTP listener. The error is the remedy if it may not.
    pub conversion: Result<(), &'static str>,
    /// The site's `request-body`.
    pub request_body: Option<RequestBody>,
}

/// The `queue-timeout` of a new site.
const QUEUE_TIMEOUT_MS: u32 = 30_000;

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
        group.health.check = match path.filter(|_| protocol != ListenerProtocol::Udp) {
            Some(path) => {
                let kind = if group.backend_tls { CheckType::Https } else { CheckType::Http };
                HealthCheck { kind, path, ..Default::default() }
            }
            None => group.default_check(&[&listener]),
        };
        Ok(Site {
            group,
            protocol,
            address,
            hosts,
            certificate: None,
            conversion,
            request_body: None,
        })
    }

    /// Enables the queue and the buffering of requests, unless that would prevent a downgrade of the cluster.
    pub fn protect_backends(&mut self, cluster: &ClusterStatus) {
        if self.protocol.is_proxied()
            && cluster.format.as_ref().is_some_and(|format| format.in_use >= Format::ELEVENTH)
        {
            (self.group.queue_timeout_ms, self.request_body) =
                (Some(QUEUE_TIMEOUT_MS), Some(RequestBody::Buffered));
        }
    }

    /// Whether a listener or a group has the site's name.
    pub fn has_taken_name(&self, spec: &ClusterSpec) -> bool {
        let mut names =
            spec.groups.iter().map(|g| &g.name).chain(spec.listeners.iter().map(|l| &l.name));
        names.any(|name| *name == self.group.name)
    }

    /// Turns a TCP listener on port 80 into an HTTP listener. Its group keeps the requests for other hosts.
    fn convert(&self, old: &mut ListenerSpec) -> Result<(), String> {
        if old.protocol == ListenerProtocol::Tcp && old.ports().only() == Some(80) {
            self.conversion.map_err(|remedy| {
                format!("TCP listener {} has port 80 of this address; {remedy}", old.name)
            })?;
            let has_own_timeout = old.idle_timeout_ms != old.protocol.default_idle_timeout_ms();
            old.protocol = ListenerProtocol::Http;
            old.complete(&|key| {
                matches!(key, "protocol" | "group") || key == "idle-timeout" && has_own_timeout
            });
        }
        Ok(())
    }

    fn listener(&self, name: String, protocol: ListenerProtocol, port: u16) -> ListenerSpec {
        let mut listener = ListenerSpec {
            name,
            protocol,
            vip: self.address.ip(),
            port,
            group: self.group.name.clone(),
            ..Default::default()
        };
        listener.complete(&|key| matches!(key, "protocol" | "group"));
        listener
    }

    /// Adds the site. Returns the name of its listener, or the reason why its address cannot be used. An HTTPS site
    /// without a certificate gets an HTTP listener, so that a dry run can still validate the other settings.
    pub fn add_to(&self, spec: &mut ClusterSpec) -> Result<String, String> {
        let name = &self.group.name;
        let position = |spec: &ClusterSpec, new: &ListenerSpec| {
            spec.listeners.iter().position(|l| {
                (l.vip, l.transport()) == (new.vip, new.transport()) && l.ports().contains(new.port)
            })
        };
        let mut own = self.listener(name.clone(), self.protocol, self.address.port());
        spec.groups.push(self.group.clone());
        let rule =
            RuleSpec { name: Some(name.clone()), hosts: self.hosts.clone(), ..Default::default() };
        let mut forward = RuleSpec { group: Some(name.clone()), ..rule.clone() };
        if matches!(
            (own.protocol, own.port),
            (ListenerProtocol::Https, 443) | (ListenerProtocol::Http, 80)
        ) && let Some(index) =
            position(spec, &self.listener(String::new(), ListenerProtocol::Http, 80))
        {
            self.convert(&mut spec.listeners[index])?;
        }
        if (own.protocol, own.port) == (ListenerProtocol::Https, 443) {
            let (mut plain, redirect) = (
                self.listener(format!("{name}-http"), ListenerProtocol::Http, 80),
                Some("https".to_owned()),
            );
            match position(spec, &plain).map(|index| &mut spec.listeners[index]) {
                Some(old)
                    if old.options.http.redirect == redirect
                        && old.options.http.rules.is_empty() => {}
                Some(old) => share(old, ListenerProtocol::Http, RuleSpec { redirect, ..rule })?,
                None => {
                    (plain.group, plain.options.http.redirect) = (String::new(), redirect);
                    spec.listeners.push(plain);
                }
            }
        }
        if let Some(shared) = position(spec, &own).map(|index| &mut spec.listeners[index]) {
            forward.request.request_body = self
                .request_body
                .filter(|_| shared.options.http.request.request_body != self.request_body);
            share(shared, self.protocol, forward)?;
            let certificates = &mut shared.options.http.certificates;
            certificates.extend(self.certificate.clone().filter(|new| !certificates.contains(new)));
            return Ok(shared.name.clone());
        }
        // Add a rule for the site's host names, although the site has the listener to itself. Without the rule, another
        // site could later join this listener and take these names.
        own.options.http.rules.extend((!self.hosts.is_empty()).then_some(forward));
        own.options.http.request.request_body = self.request_body;
        own.options.http.certificates.extend(self.certificate.clone());
        if own.protocol == ListenerProtocol::Https && self.certificate.is_none() {
            own.protocol = ListenerProtocol::Http;
        }
        spec.listeners.push(own);
        Ok(name.clone())
    }
}

/// Adds a site's rule to a listener, ahead of the rules that would send the site's requests to other servers.
fn share(
    listener: &mut ListenerSpec,
    protocol: ListenerProtocol,
    new: RuleSpec,
) -> Result<(), String> {
    let rules = &mut listener.options.http.rules;
    let remedy =
        match rules.iter().flat_map(|rule| &rule.hosts).find(|host| new.hosts.contains(host)) {
            _ if listener.protocol != protocol || !protocol.is_proxied() => {
                "choose another address or port".to_owned()
            }
            _ if new.hosts.is_empty() => "enter the site's host names to share it".to_owned(),
            Some(host) => format!("it already has a rule for {host}"),
            None => {
                let is_wide = |rule: &RuleSpec| {
                    rule.hosts.is_empty() || rule.hosts.iter().any(|host| host.starts_with('*'))
                };
                let first = rules.iter().position(|rule| {
                    is_wide(rule) && (rule.status.is_none() || rule.redirect.is_some())
                });
                rules.insert(first.unwrap_or(rules.len()), new);
                return Ok(());
            }
        };
    Err(format!("listener {} has port {} of this address; {remedy}", listener.name, listener.port))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tcp_listener_on_port_80_is_converted_only_if_permitted() {
        let site = |name, protocol, port, conversion| {
            let (address, hosts) = (([192, 0, 2, 1], port).into(), vec![format!("{name}.test")]);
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
        Site { hosts: Vec::new(), ..site("web", ListenerProtocol::Tcp, 80, Ok(())) }
            .add_to(&mut spec)
            .unwrap();
        let refusal =
            site("shop", ListenerProtocol::Https, 0, Err(NEEDS_PROXY)).add_to(&mut spec.clone());
        assert!(refusal.unwrap_err().ends_with(NEEDS_PROXY));
        site("shop", ListenerProtocol::Https, 0, Ok(())).add_to(&mut spec).unwrap();
        let web = &spec.listeners[0];
        assert_eq!((web.protocol, web.group.as_str()), (ListenerProtocol::Http, "web"));
        assert_eq!(web.idle_timeout_ms, ListenerProtocol::Http.default_idle_timeout_ms());
        assert_eq!(web.options.http.rules[0].redirect.as_deref(), Some("https"));
    }

    #[test]
    fn site_on_a_shared_address_gets_all_its_requests() {
        let site = |name: &str, protocol, port, hosts: &[&str]| Site {
            group: GroupSpec::new(name),
            protocol,
            address: ([192, 0, 2, 1], port).into(),
            hosts: hosts.iter().map(ToString::to_string).collect(),
            certificate: Some(name.into()),
            conversion: Ok(()),
            request_body: None,
        };
        let mut spec = ClusterSpec::default();
        site("plain", ListenerProtocol::Http, 80, &[]).add_to(&mut spec).unwrap();
        let mut add =
            |name, host| site(name, ListenerProtocol::Https, 443, &[host]).add_to(&mut spec);
        assert_eq!(
            [add("any", "*.test"), add("shop", "shop.test")],
            [Ok("any".into()), Ok("any".into())]
        );
        assert!(add("again", "shop.test").unwrap_err().contains("a rule for shop.test"));
        let first =
            Vec::from_iter(spec.listeners.iter().map(|listener| &listener.options.http.rules[0]));
        assert!(
            first.iter().all(|rule| rule.hosts == ["shop.test"]) && first[0].redirect.is_some()
        );
    }
}
