//! Defines the kinds of traffic, and Holdfast's listeners for each.

use std::net::Ipv4Addr;

use holdfast_tests::prelude::*;

/// The port of the backends and of all balancers, for TCP and HTTP.
pub const PORT: u16 = 9000;
/// The port of Holdfast's listener that sends the PROXY header.
pub const PROXY_PORT: u16 = 9001;
/// The port on which backends reply directly to the clients.
pub const DSR_PORT: u16 = 9002;
pub const DNS_PORT: u16 = 53;

/// The backends' addresses, all on one machine. There are enough of them that no balancer runs out of ports.
pub fn backends() -> impl Iterator<Item = Ipv4Addr> {
    (1..=16).map(|host| Ipv4Addr::new(10, 77, 0, host))
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Traffic {
    /// Short TCP connections with full NAT.
    Tcp,
    /// Short TCP connections with direct server return.
    Dsr,
    /// DNS queries, each from a new port.
    Dns,
    /// Short HTTP connections, which end at a proxy.
    Http,
}

impl Traffic {
    /// The port of the balancers and of the backends.
    pub fn port(self) -> u16 {
        match self {
            Traffic::Tcp | Traffic::Http => PORT,
            Traffic::Dsr => DSR_PORT,
            Traffic::Dns => DNS_PORT,
        }
    }

    /// Replaces the lab's own listeners, whose health checks would count as CPU time.
    pub fn cluster_file(self, lab: &Lab, has_log: bool) -> String {
        let pools = &lab.lip_pools;
        let vip = lab.spare_vips[0];
        let holder = &lab.directors[0].id;
        let port = self.port();
        let listener = |name, port, key| {
            format!(
                "[[listener]]\nname = '{name}'\nvip = '{vip}'\nport = {port}\ngroup = 'all'\n\
                 preferred-holder = '{holder}'\nreturn-after = '0'\n{key}\n"
            )
        };
        let listeners = match self {
            Traffic::Tcp => {
                let proxy = listener("proxy", PROXY_PORT, "client-address = 'proxy-v2'");
                let log = if has_log { "access-log = 'files'" } else { "" };
                listener("plain", port, log) + &proxy
            }
            Traffic::Dsr => listener("dsr", port, "mode = 'dsr-l2'"),
            Traffic::Dns => listener("dns", port, "protocol = 'udp'"),
            Traffic::Http => listener("http", port, "protocol = 'http'"),
        };
        let backend = |(n, to)| format!("{{ name = 'b{n}', address = '{to}:{port}' }},");
        let backends = String::from_iter(backends().enumerate().map(backend));
        format!(
            "kind = 'cluster'\nlip-pool = {pools:?}\n{listeners}\
             [[group]]\nname = 'all'\nhealth = {{ type = 'none' }}\nbackend = [{backends}]\n"
        )
    }
}
