//! Adds a *site* to a configuration. A site consists of a group, and of the listeners or the rule that forward to that
//! group.

use std::net::SocketAddr;

use holdfast_schema::config::{
    ClusterSpec, GroupSpec, ListenerProtocol, ListenerSpec, RuleSpec, Settings,
};

#[derive(Clone)]
pub struct Site {
    /// The site's group. The site's listener or rule gets the same name as the group.
    pub group: GroupSpec,
    pub protocol: ListenerProtocol,
    pub address: SocketAddr,
    /// The host names by which a shared listener recognises the site.
    pub hosts: Vec<String>,
    pub certificate: Option<String>,
}

impl Site {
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
        let forward = RuleSpec { group: Some(name.clone()), ..rule.clone() };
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
            share(shared, self.protocol, forward)?;
            let certificates = &mut shared.options.http.certificates;
            certificates.extend(self.certificate.clone().filter(|new| !certificates.contains(new)));
            return Ok(shared.name.clone());
        }
        // Add a rule for the site's host names, although the site has the listener to itself. Without the rule, another
        // site could later join this listener and take these names.
        own.options.http.rules.extend((!self.hosts.is_empty()).then_some(forward));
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
    fn site_on_a_shared_address_gets_all_its_requests() {
        let site = |name: &str, protocol, port, hosts: &[&str]| Site {
            group: GroupSpec::new(name),
            protocol,
            address: ([192, 0, 2, 1], port).into(),
            hosts: hosts.iter().map(ToString::to_string).collect(),
            certificate: Some(name.into()),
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
