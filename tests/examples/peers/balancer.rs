//! Starts the load balancers that Holdfast is compared with: the kernel's NAT, haproxy and nginx. They all run on one
//! machine, and only one of them carries traffic at a time.

use std::net::IpAddr;
use std::time::Duration;

use holdfast_tests::prelude::*;

/// Each balancer's ports for the web page and for the bulk stream.
pub struct Ports {
    pub nat: [u16; 2],
    pub haproxy: [u16; 2],
    pub nginx: [u16; 2],
}

pub const PORTS: Ports = Ports { nat: [8001, 5001], haproxy: [8002, 5002], nginx: [8003, 5003] };

/// The path of nginx's stream module on Debian.
const STREAM_MODULE: &str = "/usr/lib/nginx/modules/ngx_stream_module.so";

/// Starts the balancers in a network namespace. They forward to the backend's ports that are given in `targets`.
pub fn start(
    lab: &Lab,
    netns: &str,
    backend: IpAddr,
    targets: [u16; 2],
) -> Result<[Background; 2]> {
    let timeout = Duration::from_secs(20);
    let settings = ["net.ipv4.ip_forward=1", "net.ipv4.conf.all.send_redirects=0"];
    let mut sysctl = command_in(netns, "sysctl");
    run(sysctl.arg("-qw").args(settings), timeout)?.ok()?;
    let nat: String = PORTS
        .nat
        .iter()
        .zip(targets)
        .map(|(port, target)| {
            format!("iifname data0 tcp dport {port} dnat to {backend}:{target}; ")
        })
        .collect();
    let rules = format!(
        "table ip peers {{\n\
         chain to {{ type nat hook prerouting priority -100; {nat} }}\n\
         chain from {{ type nat hook postrouting priority 100; ip daddr {backend} ct status dnat masquerade; }}\n\
         }}"
    );
    run(command_in(netns, "nft").arg(rules), timeout)?.ok()?;

    let dir = tempfile::Builder::new().prefix("balancers-").tempdir_in(lab.dir())?.keep();
    let haproxy = dir.join("haproxy.cfg");
    let proxies = |write: fn(u16, IpAddr, u16) -> String, ports: [u16; 2]| -> String {
        ports.into_iter().zip(targets).map(|(port, target)| write(port, backend, target)).collect()
    };
    let listen = |port, backend, target| {
        format!("listen l{port}\n bind :{port}\n server b1 {backend}:{target}\n")
    };
    let defaults = "global\n maxconn 1000\ndefaults\n mode tcp\n timeout connect 5s\n timeout client 60s\n \
                    timeout server 60s\n";
    std::fs::write(&haproxy, format!("{defaults}{}", proxies(listen, PORTS.haproxy)))?;
    let nginx = dir.join("nginx.conf");
    let server = |port, backend, target| {
        format!("server {{ listen {port}; proxy_pass {backend}:{target}; }}\n")
    };
    std::fs::write(
        &nginx,
        format!(
            "load_module {STREAM_MODULE};\ndaemon off; user root; worker_processes auto; pid {0}/pid; \
             error_log {0}/error.log; events {{ worker_connections 1000; }}\nstream {{\n{1}}}\n",
            dir.display(),
            proxies(server, PORTS.nginx)
        ),
    )?;
    Ok([
        Background::start(command_in(netns, "haproxy").arg("-db").arg("-f").arg(&haproxy))?,
        Background::start(
            command_in(netns, "nginx").arg("-e").arg(dir.join("error.log")).arg("-c").arg(&nginx),
        )?,
    ])
}
