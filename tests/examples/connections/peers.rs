//! Configures the balancers that Holdfast is compared with.

use std::net::{Ipv4Addr, SocketAddr};

use holdfast_chaos::{DATA_INTERFACE, conntrackd_file};
use holdfast_tests::prelude::*;

use crate::machine::Machine;
use crate::traffic::{DSR_PORT, PORT, backends};

fn enable_forwarding(machine: &Machine) -> Result<()> {
    machine.run(&format!(
        "sysctl -qw net.ipv4.ip_forward=1 net.ipv4.conf.all.send_redirects=0 \
         net.ipv4.conf.{DATA_INTERFACE}.send_redirects=0"
    ))
}

/// Gives the client and the backend addresses that they reach only through `router`. Returns the backend's address.
pub fn routing(router: &Machine, client: &Machine, backend: &Machine) -> Result<Ipv4Addr> {
    let (near, far) = (Ipv4Addr::new(10, 93, 0, 1), Ipv4Addr::new(10, 93, 0, 2));
    enable_forwarding(router)?;
    for (end, own, other) in [(client, near, far), (backend, far, near)] {
        let via = router.address;
        end.run(&format!("ip address add {own} dev lo; ip route add {other} via {via} src {own}"))?;
        router.run(&format!("ip route add {own} via {}", end.address))?;
    }
    Ok(far)
}

pub fn nat(machine: &Machine, port: u16) -> Result<()> {
    let targets = Vec::from_iter(backends().enumerate().map(|(n, to)| format!("{n} : {to}")));
    let (count, targets) = (targets.len(), targets.join(", "));
    enable_forwarding(machine)?;
    machine.run(&format!(
        "nft 'table ip balancer {{
            chain incoming {{
                type nat hook prerouting priority dstnat
                th dport {port} dnat to numgen inc mod {count} map {{ {targets} }}
            }}
            chain outgoing {{
                type nat hook postrouting priority srcnat
                th dport {port} masquerade
            }}
        }}'"
    ))?;
    // A namespace cannot enlarge its table of connections, so entries must expire early.
    let timeouts =
        ["syn_sent", "syn_recv", "fin_wait", "close_wait", "last_ack", "time_wait", "close"]
            .map(|state| format!("net.netfilter.nf_conntrack_tcp_timeout_{state}=1"));
    let timeouts = timeouts.join(" ");
    machine.run(&format!("sysctl -qw {timeouts} net.netfilter.nf_conntrack_udp_timeout=1"))
}

/// Configures direct server return to one backend, without state and without a choice.
pub fn stateless(machine: &Machine, backend: &Machine) -> Result<()> {
    let from = machine.mac_text();
    let to = backend.mac_text();
    machine.run(&format!(
        "nft 'table netdev balancer {{
            chain incoming {{
                type filter hook ingress device {DATA_INTERFACE} priority filter
                tcp dport {DSR_PORT} ether saddr set {from} ether daddr set {to} fwd to {DATA_INTERFACE}
            }}
        }}'"
    ))
}

/// Starts kernel NAT, and a conntrackd that exchanges its connections with `peer`.
pub fn conntrackd(lab: &Lab, machine: &Machine, peer: &Machine) -> Result<Background> {
    nat(machine, PORT)?;
    let name = format!("conntrackd-{}", machine.name);
    let path = lab.dir().join(&name).display().to_string();
    let file = lab.write(&name, conntrackd_file(machine.address, peer.address, &path))?;
    let daemon = start_in(&machine.netns, &format!("conntrackd -C {file}"))?;
    eventually("conntrackd responds", TIMEOUT, || {
        machine.run(&format!("conntrackd -C {file} -s"))
    })?;
    Ok(daemon)
}

/// The number of connections that conntrackd has inserted into a machine's kernel.
pub fn copied_connections(standby: &Machine) -> Result<u64> {
    let path = "/proc/thread-self/net/stat/nf_conntrack";
    let text = in_netns(&standby.netns, || std::fs::read_to_string(path).context(path))?;
    let mut rows = text.lines().map(str::split_whitespace);
    let column = rows.next().and_then(|mut names| names.position(|name| name == "insert"));
    let column = column.with_context(|| format!("{path} has no column `insert`"))?;
    rows.map(|mut row| Ok(u64::from_str_radix(row.nth(column).unwrap_or_default(), 16)?)).sum()
}

pub fn haproxy(lab: &Lab, machine: &Machine) -> Result<Background> {
    let servers = String::from_iter(backends().map(|to| format!(" server {to} {to}:{PORT}\n")));
    let text = format!(
        "global\n maxconn 1000\n nbthread 1\n\
         defaults\n mode tcp\n timeout connect 5s\n timeout client 60s\n timeout server 60s\n\
         listen plain\n bind :{PORT}\n{servers}"
    );
    let file = lab.write("haproxy.cfg", text)?;
    start_proxy(lab, machine, &format!("haproxy -db -f {file}"))
}

/// Starts an HTTP proxy that reuses its connections to the backends and sets the same fields as Holdfast's proxy.
pub fn nginx(lab: &Lab, machine: &Machine) -> Result<Background> {
    let dir = lab.dir().display();
    let temp_paths = web::temp_paths(&dir);
    let servers = String::from_iter(backends().map(|to| format!("server {to}:{PORT}; ")));
    let text = format!(
        "daemon off; master_process off; pid {dir}/nginx.pid; events {{ worker_connections 1000; }}
        http {{
            access_log off; {temp_paths}
            upstream all {{ {servers} keepalive 256; keepalive_requests 1000000000; }}
            server {{
                listen {PORT};
                proxy_http_version 1.1; proxy_set_header Connection ''; proxy_set_header Host $host;
                proxy_set_header X-Forwarded-For $remote_addr;
                proxy_set_header X-Forwarded-Proto $scheme; proxy_set_header X-Forwarded-Host $host;
                location / {{ proxy_pass http://all; }}
            }}
        }}"
    );
    let file = lab.write("nginx.conf", text)?;
    start_proxy(lab, machine, &format!("nginx -e stderr -c {file}"))
}

fn start_proxy(lab: &Lab, machine: &Machine, command: &str) -> Result<Background> {
    let proxy = start_in(&machine.netns, command)?;
    let front = SocketAddr::from((machine.address, PORT));
    let what = format!("`{command}` listens");
    eventually(&what, TIMEOUT, || net::connect(lab.client(), front, TIMEOUT))?;
    Ok(proxy)
}
