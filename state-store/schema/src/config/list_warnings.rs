//! Warns about `allow` lists that are valid but admit no client.

use super::validate::{Location, Validator};

impl Validator<'_> {
    /// Warns about each `allow` list that has no prefix of its VIP's address family.
    pub(super) fn check_list_families(&mut self) {
        for (index, listener) in self.spec.listeners.iter().enumerate() {
            let (allow, is_v4) = (&listener.options.allow, listener.vip.is_ipv4());
            if allow.is_empty() || allow.iter().any(|prefix| prefix.address().is_ipv4() == is_v4) {
                continue;
            }
            let (name, family) = (&listener.name, if is_v4 { "IPv4" } else { "IPv6" });
            let message = format!(
                "listener \"{name}\" admits no client, because its VIP is {family} and `allow` has no {family} prefix"
            );
            let hint = format!("add the clients' {family} prefixes, or omit `allow`");
            self.add(Location::Listener(index, "allow"), message, hint);
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::config::validate::warnings;
    use crate::config::{ClusterSpec, ListenerSpec};
    use crate::flow::Protocol;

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
            let (lip_pool, listeners, groups) = (Vec::new(), vec![listener], Vec::new());
            let found =
                warnings(&ClusterSpec { lip_pool, lips_per_director: 1, listeners, groups });
            let warned = found.iter().any(|warning| warning.message.contains("admits no client"));
            assert_eq!(warned, warns, "{vip}, {allow:?}");
        }
    }
}
