//! Turns servers that are given as addresses, host names or URLs into the backends and DNS sources of a group.

use std::collections::HashSet;
use std::net::{IpAddr, SocketAddr};

use super::{
    BackendSpec, DiscoverySpec, DiscoveryType, GroupSpec, HealthCheck, check_name, limits,
    parse_endpoint,
};

/// A server as an operator has entered it.
#[derive(Default)]
pub struct Server {
    /// The name of its backend or DNS source.
    pub name: Option<String>,
    /// Its address or host name.
    pub host: String,
    /// Its port.
    pub port: Option<u16>,
    /// Its weight.
    pub weight: Option<u16>,
    /// Whether a URL has the scheme `https`.
    pub uses_tls: Option<bool>,
}

/// Parses a port number.
pub fn parse_port(text: &str) -> Result<u16, String> {
    text.parse().ok().filter(|port| *port > 0).ok_or_else(|| format!("{text:?} is not a port"))
}

impl Server {
    /// Parses an address, a host name or a URL, with an optional port.
    pub fn at(text: &str) -> Result<Server, String> {
        let lower = text.to_ascii_lowercase();
        let (uses_tls, rest) = match lower.split_once("://") {
            Some((scheme @ ("http" | "https"), rest)) => {
                (Some(scheme == "https"), rest.trim_end_matches('/'))
            }
            _ => (None, lower.as_str()),
        };
        if rest.contains(['/', '?', '@']) {
            return Err(format!("{text:?} has more than a host and a port"));
        }
        let (host, port) = match (parse_endpoint(rest), rest.split_once(':')) {
            (Ok(address), _) => {
                (address.ip().to_string(), Some(address.port()).filter(|port| *port > 0))
            }
            (_, Some((host, number))) => (host.to_owned(), Some(parse_port(number)?)),
            (_, None) => (rest.to_owned(), None),
        };
        let last_label = host.trim_end_matches('.').rsplit('.').next().unwrap_or_default();
        let is_name = last_label.starts_with(char::is_alphabetic)
            && host.chars().all(|c| c.is_ascii_alphanumeric() || "-._".contains(c));
        if is_name || host.parse::<IpAddr>().is_ok() {
            Ok(Server { host, port, uses_tls, ..Server::default() })
        } else {
            Err(format!("{text:?} is neither an address nor a host name"))
        }
    }
}

impl GroupSpec {
    /// Adds servers. A host name becomes a DNS source. If the group is empty and all new servers have `https` URLs, the
    /// group is set to use TLS.
    pub fn add_servers(
        &mut self,
        servers: Vec<Server>,
        default_port: Option<u16>,
    ) -> Result<(), String> {
        let mut names: HashSet<String> = self
            .backends
            .iter()
            .map(|b| b.name.clone())
            .chain(self.discovery.iter().map(|s| s.name.clone()))
            .collect();
        self.backend_tls |=
            names.is_empty() && servers.iter().all(|server| server.uses_tls == Some(true));
        // A certificate is valid for its server's own name. Otherwise proxies expect the name that the client has requested.
        if let [first, ..] = &servers[..]
            && names.is_empty()
            && self.backend_tls
            && first.host.parse::<IpAddr>().is_err()
            && servers.iter().all(|server| server.host == first.host)
        {
            self.backend_server_name
                .get_or_insert_with(|| first.host.trim_end_matches('.').to_owned());
        }
        for Server { name, host, port, weight, uses_tls } in servers {
            if uses_tls.is_some_and(|uses_tls| uses_tls != self.backend_tls) {
                return Err(format!(
                    "{host}: the servers of a group must all use https, or none of them"
                ));
            }
            let of_scheme = uses_tls.map(|uses_tls| if uses_tls { 443 } else { 80 });
            let port = port.or(of_scheme).or(default_port);
            let base = name
                .as_ref()
                .unwrap_or(&host)
                .replace(|c: char| !c.is_ascii_alphanumeric() && !"._".contains(c), "-");
            let base: String =
                base.trim_matches(['-', '.', '_']).chars().take(limits::NAME_CHARS - 6).collect();
            let with_port = format!("{base}-{}", port.unwrap_or(0));
            let name = [base, with_port]
                .into_iter()
                .find(|name| names.insert(name.clone()))
                .ok_or_else(|| format!("the name of {host} is in use"))?;
            check_name(&name).map_err(|fault| format!("the name of {host} {fault}"))?;
            let weight = weight.unwrap_or(BackendSpec::default().weight);
            match host.parse().map(|ip| SocketAddr::new(ip, port.unwrap_or(0))) {
                Ok(address) if self.backends.iter().all(|other| other.address != address) => {
                    self.backends.push(BackendSpec { weight, ..BackendSpec::new(&name, address) })
                }
                Err(_)
                    if self
                        .discovery
                        .iter()
                        .all(|other| (other.host.as_ref(), other.port) != (Some(&host), port)) =>
                {
                    self.discovery.push(DiscoverySpec {
                        name,
                        kind: DiscoveryType::Dns,
                        host: Some(host),
                        port,
                        weight,
                        ..Default::default()
                    })
                }
                _ => return Err(format!("{host} would be in the group twice")),
            }
        }
        Ok(())
    }

    /// Takes the servers of `new`. A server that stays keeps its settings, and so does the check unless `new` has a path.
    pub fn replace_servers(&mut self, mut new: GroupSpec) {
        for backend in new.backends.iter_mut() {
            if let Some(old) = self.backends.iter().find(|old| old.address == backend.address) {
                backend.clone_from(old);
            }
        }
        for source in &mut new.discovery {
            let is_same =
                |old: &&DiscoverySpec| (&old.host, old.port) == (&source.host, source.port);
            if let Some(old) = self.discovery.iter().find(is_same) {
                source.clone_from(old);
            }
        }
        let has_path = new.health.check.kind != HealthCheck::default().kind;
        if has_path || self.backend_tls != new.backend_tls {
            self.health.check = new.health.check;
        }
        self.backend_tls = new.backend_tls;
        self.backend_server_name = new.backend_server_name.or(self.backend_server_name.take());
        self.backends = new.backends;
        self.discovery = new.discovery;
    }
}
