//! Warns about listeners that are valid but may not serve their clients.

use super::validate::{Location, Validator};
use super::{ListenerProtocol, ListenerSpec};
use crate::session::ForwardingMode;

const FTP_PORT: u16 = 21;

/// Whether the listener is set up for passive FTP behind full NAT. A listener on all ports does not count, although its
/// ports include the FTP port.
fn translates_ftp(listener: &ListenerSpec) -> bool {
    let ports = listener.ports();
    listener.protocol == ListenerProtocol::Tcp
        && listener.mode == ForwardingMode::FullNat
        && listener.persistence_table().is_some()
        && ports.contains(FTP_PORT)
        && ports.ranges().first() != Some(&(1..=u16::MAX))
}

impl ListenerSpec {
    /// Whether no client is admitted, because `allow` has no prefix of the VIP's address family. A client behind a
    /// trusted proxy can have either family.
    pub fn allows_only_other_family(&self) -> bool {
        let allow = &self.options.allow;
        !allow.is_empty()
            && self.options.http.trusted_proxies.is_empty()
            && allow.iter().all(|prefix| prefix.address().is_ipv4() != self.vip.is_ipv4())
    }
}

impl Validator<'_> {
    /// Warns about each `allow` list that has no prefix of its VIP's address family.
    pub(super) fn check_list_families(&mut self) {
        for (index, listener) in self.spec.listeners.iter().enumerate() {
            if !listener.allows_only_other_family() {
                continue;
            }
            let is_v4 = listener.vip.is_ipv4();
            let (name, family) = (&listener.name, if is_v4 { "IPv4" } else { "IPv6" });
            let message = format!(
                "listener \"{name}\" admits no client, because its VIP is {family} and `allow` has no {family} prefix"
            );
            let hint = format!("add the clients' {family} prefixes, or omit `allow`");
            self.add(Location::Listener(index, "allow"), message, hint);
        }
    }

    /// Warns about each FTP listener that may use different LIPs for a client's control and data connections.
    pub(super) fn check_passive_ftp(&mut self) {
        for (index, listener) in self.spec.listeners.iter().enumerate() {
            if translates_ftp(listener) {
                let message = format!(
                    "listener \"{}\" serves FTP with full NAT, and servers reject a data connection that passes \
                     through another director than its control connection",
                    listener.name
                );
                let hint = "use `mode = \"dnat\"`, or make the routers hash by addresses only; LAN mode and a \
                            single director are not affected";
                self.add(Location::Listener(index, "persistence"), message, hint);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::config::warnings;
    use crate::config::{ClusterSpec, ListenerSpec, NumberSet};
    use crate::flow::Protocol;
    use crate::session::ForwardingMode::{Dnat, FullNat};

    fn has_warning(listener: ListenerSpec, text: &str) -> bool {
        let (lip_pool, listeners, groups) = (Vec::new(), vec![listener], Vec::new());
        let found = warnings(&ClusterSpec {
            sites: Default::default(),
            lip_pool,
            lips_per_director: 1,
            listeners: listeners.into(),
            groups,
            owners: vec![],
            session_copies: Default::default(),
        });
        found.iter().any(|warning| warning.message.contains(text))
    }

    #[test]
    fn allow_list_of_other_family_causes_warning() {
        for (vip, allow, warns) in [
            ("203.0.113.1", &["2001:db8::/32"][..], true),
            ("2001:db8::1", &["10.0.0.0/8"], true),
            ("203.0.113.1", &["2001:db8::/32", "10.0.0.0/8"], false),
            ("203.0.113.1", &[], false),
        ] {
            let mut listener =
                ListenerSpec::new("web", vip.parse().unwrap(), 80, Protocol::Tcp, "g");
            let prefixes: Vec<_> = allow.iter().map(|text| text.parse().unwrap()).collect();
            listener.options.allow = prefixes.into();
            assert_eq!(has_warning(listener, "admits no client"), warns, "{vip}, {allow:?}");
        }
    }

    #[test]
    fn passive_ftp_with_full_nat_causes_warning() {
        for (ports, mode, warns) in [
            (&[21..=21, 50_000..=50_999][..], FullNat, true),
            (&[21..=21, 50_000..=50_999], Dnat, false),
            (&[80..=80, 443..=443], FullNat, false),
            (&[1..=1_023, 1_024..=u16::MAX], FullNat, false),
        ] {
            let (vip, port) = ([203, 0, 113, 1].into(), *ports[0].start());
            let mut listener = ListenerSpec::new("files", vip, port, Protocol::Tcp, "g");
            listener.mode = mode;
            listener.options.ports = NumberSet::new(ports.iter().cloned());
            listener.options.persistence_ms = Some(600_000);
            assert_eq!(has_warning(listener, "serves FTP"), warns, "{ports:?} {mode:?}");
        }
    }
}
