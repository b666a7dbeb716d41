//! Checks that a listener's options and backends are compatible with its forwarding mode.

use std::collections::HashMap;
use std::fmt;
use std::net::IpAddr;

use super::validate::{Location, Validator};
use super::{BackendSpec, ClientAddress, GroupSpec, ListenerSpec};
use crate::session::ForwardingMode;

/// Whether an address is a usable unicast address.
pub fn is_unicast(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(a) => {
            // Exclude 0.0.0.0/8, multicast and 240.0.0.0/4 (RFC 6890 section 2.2.2).
            a.octets()[0] != 0 && a.octets()[0] < 224 && !a.is_loopback()
        }
        // An IPv4-mapped address would be confused with the IPv4 address that it contains.
        IpAddr::V6(a) => {
            !(a.is_unspecified() || a.is_multicast() || a.is_loopback())
                && a.to_ipv4_mapped().is_none()
                && !a.is_unicast_link_local()
        }
    }
}

/// A backend's full name, `group/backend`, which is formatted only when an error message needs it.
struct FullName<'s>(&'s GroupSpec, &'s BackendSpec);

impl fmt::Display for FullName<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.0.name, self.1.name)
    }
}

impl Validator<'_> {
    /// Checks a listener's options against its mode.
    pub(super) fn check_forwarding(&mut self, index: usize, listener: &ListenerSpec) {
        let (name, mode) = (&listener.name, listener.mode);
        if listener.options.client_address != ClientAddress::None && mode != ForwardingMode::FullNat
        {
            let message =
                format!("listener \"{name}\" has `client-address`, but not mode \"full-nat\"");
            let hint = "omit the key: in the other modes backends already see the client's address";
            self.add(Location::Listener(index, "client-address"), message, hint);
        }
    }

    /// Checks the backends of a listener against its mode.
    pub(super) fn check_backends(&mut self, listener: &ListenerSpec) {
        let (spec, name) = (self.spec, &listener.name);
        let translates = matches!(listener.mode, ForwardingMode::FullNat | ForwardingMode::Dnat);
        let groups = spec.groups.iter().enumerate().filter(|(_, g)| g.name == listener.group);
        for (group_index, group) in groups {
            for (backend_index, backend) in group.backends.iter().enumerate() {
                if backend.drains_through_next_hop() {
                    continue;
                }
                let location = Location::Backend(group_index, backend_index, "address");
                let full_name = FullName(group, backend);
                let port = backend.address.port();
                if !translates && port != 0 && listener.ports().only() != Some(port) {
                    let message = format!(
                        "backend \"{full_name}\" is {}, but listener \"{name}\" does not change the port {}",
                        backend.address,
                        listener.ports()
                    );
                    let hint = "packets reach the backend as the client sent them: omit the backend's port";
                    self.add(location, message, hint);
                }
                self.check_families(location, &full_name, backend, listener);
            }
        }
    }

    /// Checks that the listener's mode can deliver the client's packets to a backend of this address family.
    fn check_families(
        &mut self,
        location: Location,
        full_name: &FullName<'_>,
        backend: &BackendSpec,
        listener: &ListenerSpec,
    ) {
        let (name, ip) = (&listener.name, backend.address.ip());
        let families_differ = ip.is_ipv4() != listener.vip.is_ipv4();
        match listener.mode {
            ForwardingMode::FullNat | ForwardingMode::DsrTunnel => {
                let mut pool = self.spec.lip_pool.iter();
                let pool_lacks_family = !pool.any(|p| p.address().is_ipv4() == ip.is_ipv4());
                if pool_lacks_family && !self.spec.lip_pool.is_empty() {
                    let family = if ip.is_ipv4() { "IPv4" } else { "IPv6" };
                    let message = format!(
                        "backend \"{full_name}\" is {}, but `lip-pool` has no {family} prefix",
                        backend.address
                    );
                    self.add(
                        location,
                        message,
                        "packets to a backend come from a LIP of the same address family: add such a prefix",
                    );
                }
            }
            ForwardingMode::Dnat | ForwardingMode::DsrL2 if families_differ => {
                let message = format!(
                    "backend \"{full_name}\" is {}, and listener \"{name}\" has VIP {}: this mode keeps the client's \
                     address, which is of the other family",
                    backend.address, listener.vip
                );
                self.add(location, message, "use mode \"full-nat\" or \"dsr-tunnel\"");
            }
            _ => {}
        }
    }
}

/// Returns each listener that uses `mode`, paired with the listener's group.
pub fn groups_of<'s>(
    listeners: &'s [ListenerSpec],
    groups: &'s [GroupSpec],
    mode: ForwardingMode,
) -> impl Iterator<Item = (&'s ListenerSpec, &'s GroupSpec)> {
    let mut by_name: HashMap<&str, Vec<&GroupSpec>> = HashMap::new();
    for group in groups {
        by_name.entry(&group.name).or_default().push(group);
    }
    listeners.iter().filter(move |l| l.mode == mode).flat_map(move |listener| {
        let groups = by_name.get(listener.group.as_str()).cloned().unwrap_or_default();
        groups.into_iter().map(move |group| (listener, group))
    })
}
