//! Sets up policy routing on a lab's router, so that a backend's replies return through the directors. Listeners with
//! `mode = "dnat"` need this routing, and the setup follows the manual.

use std::fmt::Display;
use std::net::IpAddr;
use std::process::Command;
use std::time::Duration;

use crate::prelude::*;

const TIMEOUT: Duration = Duration::from_secs(10);

/// Adds a routing table to the lab's router. The table's routes lead to the directors. The router uses that table for
/// the backends' replies, unless they are addressed to a director. `port` is the port of the service on the
/// backends, or a range such as `9000-9100`.
pub fn route_replies_via_directors(lab: &Lab, port: impl Display) -> Result<()> {
    let router = lab.router();
    add_tables(lab)?;
    for (family, blackhole) in [("-4", "0.0.0.0/0"), ("-6", "::/0")] {
        ip(router, family, &format!("route add blackhole {blackhole} table 100 metric 4000"))?;
    }
    for (family, to) in [
        ("-4", "10.71.0.0/16"),
        ("-4", "198.51.100.0/26"),
        ("-6", "fd00:47::/32"),
        // A director sends IPv6 health checks from whichever of its addresses is closest to the backend's address. That
        // source address is in the following prefix, which the lab uses for the forwarding mode `dsr-l2`.
        ("-6", "fd00:4a::/32"),
        ("-6", "2001:db8:2::/122"),
    ] {
        ip(router, family, &format!("rule add priority 100 to {to} lookup main"))?;
    }
    let from = Vec::from_iter(lab.backends.iter().flat_map(|b| [b.addr, b.addr6]));
    for from in &from {
        let family = net::family(*from);
        for protocol in ["tcp", "udp"] {
            let service = format!("from {from} ipproto {protocol} sport {port}");
            ip(router, family, &format!("rule add priority 101 {service} lookup 100"))?;
        }
    }
    mark_errors(router, &from)?;
    for family in ["-4", "-6"] {
        ip(router, family, "rule add priority 101 fwmark 100 lookup 100")?;
    }
    eventually("the table has a route for each director", TIMEOUT, || {
        for family in ["-4", "-6"] {
            let shown = ip(router, family, "route show table 100")?;
            let routes = shown.matches(" dev d").count();
            ensure!(routes == lab.directors.len(), "{routes} routes: {shown}");
        }
        Ok(())
    })
}

/// Marks ICMP errors that concern packets sent to these backends, so that the router sends the errors through the
/// directors. The errors are addressed to clients, which would otherwise receive them without address translation.
fn mark_errors(router: &str, backends: &[IpAddr]) -> Result<()> {
    let mut rules = String::new();
    for backend in backends {
        // Match on the destination address of the packet that the error quotes.
        let (errors, quoted) = match backend {
            IpAddr::V4(ip) => (
                "icmp type { destination-unreachable, time-exceeded }",
                format!("@th,192,32 {:#010x}", ip.to_bits()),
            ),
            IpAddr::V6(ip) => (
                "icmpv6 type { destination-unreachable, packet-too-big, time-exceeded }",
                format!("@th,256,128 {:#034x}", ip.to_bits()),
            ),
        };
        rules += &format!("{errors} {quoted} meta mark set 100\n");
    }
    let table = format!(
        "table inet answers {{
            chain errors {{ {rules} }}
            chain made_here {{ type route hook output priority mangle; jump errors; }}
            chain passing {{ type filter hook prerouting priority mangle; jump errors; }}
        }}"
    );
    stdout_of(command_in(router, "nft").arg(table)).map(|_| ())
}

fn ip(netns: &str, family: &str, args: &str) -> Result<String> {
    stdout_of(Command::new("ip").args(["-n", netns, family]).args(args.split(' ')))
}

/// Adds one default route per director, with the director's first LIP as next hop. When another director takes over
/// that LIP, the replies go to that director instead.
fn add_tables(lab: &Lab) -> Result<()> {
    let mut text = String::from("ipv4 table replies4;\nipv6 table replies6;\n");
    for node in lab.directors[0].cluster()?.nodes {
        for (family, default, v6) in [(4, "0.0.0.0/0", false), (6, "::/0", true)] {
            let lip = node.lips.iter().find(|lip| lip.contains(':') == v6);
            let lip = lip.context("the node has no LIP of this address family")?;
            text += &format!(
                "protocol static {{ ipv{family} {{ table replies{family}; }}; igp table \
                 master{family}; route {default} recursive {lip}; }}\n"
            );
        }
    }
    for family in [4, 6] {
        text += &format!(
            "protocol kernel {{ merge paths on; kernel table 100; ipv{family} {{ table \
             replies{family}; import none; export all; }}; }}\n"
        );
    }
    lab.configure_router(|before| format!("{before}{text}")).map(drop)
}
