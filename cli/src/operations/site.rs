//! Adds a *site* to a configuration: a group, and the listeners or the rule that lead to it.

use std::net::SocketAddr;

use holdfast_schema::config::{
    ClusterSpec, GroupSpec, ListenerProtocol, ListenerSpec, RuleSpec, Settings,
};

#[derive(Clone)]
pub struct Site {
    /// The group, whose name is also that of the listener or the rule.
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

    /// Returns the name of the site's listener, or the reason why its address cannot be used. An HTTPS site without a
    /// certificate gets a plain listener, with which a director can check everything else.
    pub fn add_to(&self, spec: &mut ClusterSpec) -> Result<String, String> {
        let name = &self.group.name;
        let position = |spec: &ClusterSpec, new: &ListenerSpec| {
            spec.listeners.iter().position(|l| {
                (l.vip, l.transport()) == (new.vip, new.transport()) && l.ports().contains(new.port)
            })
        };
        let mut own = self.listener(name.clone(), self.protocol, self.address.port());
        spec.groups.push(self.group.clone());
        if let Some(index) = position(spec, &own) {
            let shared = &mut spec.listeners[index];
            let can_share = shared.protocol == self.protocol && self.protocol.is_proxied();
            if !can_share || self.hosts.is_empty() {
                let remedy = if can_share {
                    "enter the site's host names to share it"
                } else {
                    "choose another address or port"
                };
                return Err(format!("listener {} has this address; {remedy}", shared.name));
            }
            let http = &mut shared.options.http;
            http.rules.push(RuleSpec {
                name: Some(name.clone()),
                hosts: self.hosts.clone(),
                group: Some(name.clone()),
                ..Default::default()
            });
            http.certificates
                .extend(self.certificate.clone().filter(|new| !http.certificates.contains(new)));
            return Ok(shared.name.clone());
        }
        let mut redirect = self.listener(format!("{name}-http"), ListenerProtocol::Http, 80);
        if (own.protocol, own.port) == (ListenerProtocol::Https, 443)
            && position(spec, &redirect).is_none()
        {
            (redirect.group, redirect.options.http.redirect) =
                (String::new(), Some("https".to_owned()));
            spec.listeners.push(redirect);
        }
        own.options.http.certificates.extend(self.certificate.clone());
        if own.protocol == ListenerProtocol::Https && self.certificate.is_none() {
            own.protocol = ListenerProtocol::Http;
        }
        spec.listeners.push(own);
        Ok(name.clone())
    }
}
