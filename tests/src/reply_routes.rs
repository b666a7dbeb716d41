//! Sets up policy routing on a lab's router, so that a backend's replies return through the directors. Listeners with
//! `mode = "dnat"` need this routing, and the setup follows the manual.

use std::fmt::Display;
use std::fs;
use std::net::IpAddr;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use crate::lab::Lab;
use crate::run::{eventually, run};

const TIMEOUT: Duration = Duration::from_secs(10);

/// Adds a routing table to the lab's router. The table's routes lead to the directors. The router uses that table for
/// the backend's replies, unless they are addressed to a director. `from` lists the backend's addresses, and `port` is
/// the port of the service on the backend, or a range such as `9000-9100`.
pub fn route_replies_via_directors(lab: &Lab, from: &[&str], port: impl Display) -> Result<()> {
    let router = lab.text("/routers/0/netns")?;
    add_tables(lab)?;
    for (family, blackhole) in [("-4", "0.0.0.0/0"), ("-6", "::/0")] {
        ip(&router, family, &format!("route add blackhole {blackhole} table 100 metric 4000"))?;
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
        ip(&router, family, &format!("rule add priority 100 to {to} lookup main"))?;
    }
    for from in from {
        let family = if from.contains(':') { "-6" } else { "-4" };
        for protocol in ["tcp", "udp"] {
            let service = format!("from {from} ipproto {protocol} sport {port}");
            ip(&router, family, &format!("rule add priority 101 {service} lookup 100"))?;
        }
    }
    mark_errors(lab, &router, from)?;
    for family in ["-4", "-6"] {
        ip(&router, family, "rule add priority 101 fwmark 100 lookup 100")?;
    }
    eventually("the table has a route for each director", TIMEOUT, || {
        for family in ["-4", "-6"] {
            let shown = ip(&router, family, "route show table 100")?;
            let routes = shown.matches(" dev d").count();
            ensure!(routes == lab.directors()?.len(), "{routes} routes: {shown}");
        }
        Ok(())
    })
}

/// Marks ICMP errors that concern packets sent to these backends, so that the router sends the errors through the
/// directors. The errors are addressed to clients, which would otherwise receive them without address translation.
fn mark_errors(lab: &Lab, router: &str, backends: &[&str]) -> Result<()> {
    let mut rules = String::new();
    for backend in backends {
        // Match on the destination address of the packet that the error quotes.
        let (errors, quoted) = match backend.parse()? {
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
    run(lab.command_in(router, "nft").arg(table), TIMEOUT)?.ok().map(|_| ())
}

fn ip(netns: &str, family: &str, args: &str) -> Result<String> {
    run(Command::new("ip").args(["-n", netns, family]).args(args.split(' ')), TIMEOUT)?.ok()
}

/// Adds one default route per director, with the director's first LIP as next hop. When another director takes over
/// that LIP, the replies go to that director instead.
fn add_tables(lab: &Lab) -> Result<()> {
    let status = lab.query(&lab.directors()?[0], &["status"])?;
    let nodes = status["cluster"]["nodes"].as_array().context("the status has no nodes")?;
    let mut text = String::from("ipv4 table replies4;\nipv6 table replies6;\n");
    for node in nodes {
        let lips = node["lips"].as_array().context("the node has no LIPs")?;
        let lips: Vec<&str> = lips.iter().filter_map(|lip| lip.as_str()).collect();
        for (family, default, v6) in [(4, "0.0.0.0/0", false), (6, "::/0", true)] {
            let lip = lips
                .iter()
                .find(|lip| lip.contains(':') == v6)
                .context("the node has no LIP of this address family")?;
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
    // Derive the lab's directory from the path of the first director's socket.
    let socket = lab.text("/directors/0/admin_socket")?;
    let dir = Path::new(&socket).ancestors().nth(2).context("the path has no parent")?;
    let (config, control) = (dir.join("r1/bird.conf"), dir.join("r1/bird.ctl"));
    fs::write(&config, fs::read_to_string(&config)? + &text)?;
    let output =
        run(Command::new("birdc").arg("-s").arg(&control).arg("configure"), TIMEOUT)?.ok()?;
    ensure!(output.contains("Reconfig"), "BIRD rejected its configuration: {output}");
    Ok(())
}
