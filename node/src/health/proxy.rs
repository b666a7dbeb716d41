//! Decides whether a health check starts with a PROXY protocol header. This module does no I/O.

use holdfast_schema::cluster::ClusterState;
use holdfast_schema::config::{CheckType, ClientAddress, HealthCheck};
use holdfast_schema::flow::Protocol;

/// A PROXY protocol version 2 header with the command LOCAL and no addresses. LOCAL means that the director opened the
/// connection on its own behalf.
pub const LOCAL_HEADER: &[u8; 16] = b"\r\n\r\n\0\r\nQUIT\n\x20\0\0\0";

/// Whether every TCP connection to the backends of a group starts with a PROXY header. If a listener without `proxy-v2`
/// shares the group, the backends must accept connections without the header, so checks omit it.
pub fn group_expects_header(cluster: &ClusterState, group: &str) -> bool {
    let specs = cluster.listeners.values().map(|listener| &listener.spec);
    let mut tcp = specs.filter(|s| s.group == group && s.protocol == Protocol::Tcp).peekable();
    tcp.peek().is_some() && tcp.all(|s| s.options.client_address == ClientAddress::ProxyV2)
}

/// Whether a check connects to the port that receives clients' connections.
pub fn checks_service_port(check: &HealthCheck, service_port: u16) -> bool {
    check.kind != CheckType::None && check.port.is_none_or(|port| port == service_port)
}

/// Tracks whether the health checks of one backend send the PROXY header.
///
/// A server may expect the header only from the local IPs (LIPs), which are the source addresses of forwarded
/// connections. Such a server may reject the header in a health check, which comes from the director's own address. A
/// failed HTTP check is therefore repeated in the other *form*, that is, with the header added or removed. The form
/// that succeeded is used first from then on.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ProxyHeader {
    expected: bool,
    send: bool,
    confirmed: bool,
}

impl ProxyHeader {
    /// The state before the first check. If the header is not `expected` at the checked port, it is never sent.
    pub fn new(expected: bool) -> ProxyHeader {
        ProxyHeader { expected, send: expected, confirmed: false }
    }

    /// Whether the first attempt of the next check sends the header.
    pub fn send(self) -> bool {
        self.send
    }

    /// Whether a failed attempt is repeated in the other form. There is no retry if a form that has worked before times
    /// out, because the retry would delay the detection of a hung server.
    pub fn retries(self, timed_out: bool) -> bool {
        self.expected && !(timed_out && self.confirmed)
    }

    /// Records the form of an attempt that succeeded.
    pub fn confirm(&mut self, sent: bool) {
        (self.send, self.confirmed) = (sent, true);
    }

    /// Marks the current form as unconfirmed, because an unhealthy backend may come back with another configuration.
    pub fn unconfirm(&mut self) {
        self.confirmed = false;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::announce::desired::tests::cluster;

    #[test]
    fn header_is_expected_only_if_all_tcp_listeners_send_it() {
        use ClientAddress::{None, ProxyV2, Toa};
        use Protocol::{Tcp, Udp};
        let expects_header = |listeners: &[(&str, Protocol, ClientAddress)]| {
            let mut cluster = cluster();
            let template = cluster.listeners.values().next().unwrap().clone();
            cluster.listeners.clear();
            for (number, (group, protocol, client_address)) in listeners.iter().enumerate() {
                let mut listener = template.clone();
                listener.spec.group = (*group).to_owned();
                listener.spec.protocol = *protocol;
                listener.spec.options.client_address = *client_address;
                cluster.listeners.insert(number.to_string(), listener);
            }
            group_expects_header(&cluster, "web")
        };
        assert!(expects_header(&[("web", Tcp, ProxyV2), ("web", Udp, None), ("other", Tcp, None)]));
        assert!(!expects_header(&[("web", Tcp, ProxyV2), ("web", Tcp, None)]));
        assert!(!expects_header(&[("web", Tcp, Toa)]));
        assert!(!expects_header(&[("web", Udp, None), ("other", Tcp, ProxyV2)]));
    }

    #[test]
    fn check_on_other_port_does_not_count_as_service_port_check() {
        let on = |port| checks_service_port(&HealthCheck { port, ..Default::default() }, 443);
        assert_eq!([on(None), on(Some(443)), on(Some(8080))], [true, true, false]);
    }
}
