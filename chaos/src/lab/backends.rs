//! Starts the servers on a lab's backends. The servers are this program's own test services and nginx, which serves
//! downloads. This module also generates the cluster configuration for these services.

use std::fmt::Write as _;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use holdfast_schema::flow::Protocol;
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};

use super::plan::{Machine, Plan, VIPS};
use super::spawn::{Priority, spawn};
use super::{modes, second_lan};
use crate::command::{DEFAULT_TIMEOUT, in_netns, run};
pub use crate::services::{
    BULK_PORT, DRIP_PORT, ECHO_PORT, GRPC_PORT, HTTP_PORT, PROXIED_PORT, UDP_PORT,
};
use crate::wait::until;

/// Port of nginx on the backends.
const NGINX_PORT: u16 = 8080;
/// The rate limit of a download, in bytes per second.
pub const BULK_RATE: u64 = 64 << 10;
/// The size of a download, in bytes. A download takes 44 seconds, which is longer than the test of one fault.
pub const BULK_SIZE: usize = 44 * BULK_RATE as usize;

/// The file that nginx serves.
pub fn bulk_file(plan: &Plan) -> PathBuf {
    plan.dir().join("www").join("bulk.bin")
}

/// The backend groups of the full-NAT listeners. Every backend belongs to all of them.
pub const GROUPS: [&str; 4] = ["echo", "drip", "bulk", "udp"];

/// The names of all backend groups. Every backend belongs to all of them.
pub fn groups(plan: &Plan) -> Vec<String> {
    let others = modes::services(plan.topology).filter(|_| plan.modes).map(|service| service.name);
    GROUPS.into_iter().map(str::to_owned).chain(others).collect()
}

/// Starts the servers on every backend and waits until they listen.
pub async fn start(plan: &Plan) -> Result<()> {
    let file = bulk_file(plan);
    let www = file.parent().context("the download file has no directory")?.to_owned();
    std::fs::create_dir_all(&www)?;
    let mut bytes = vec![0; BULK_SIZE];
    SmallRng::seed_from_u64(u64::from(plan.owner.0)).fill_bytes(&mut bytes);
    std::fs::write(&file, &bytes)?;
    for machine in plan.backends() {
        start_lab_servers(plan, machine).await?;
        start_nginx(plan, machine, &www.display().to_string()).await?;
    }
    for machine in plan.backends() {
        for port in [ECHO_PORT, NGINX_PORT] {
            wait_until_listening(plan, machine, port).await?;
        }
    }
    Ok(())
}

/// Starts the test services on an additional backend, and waits until they listen.
pub async fn serve(plan: &Plan, machine: Machine) -> Result<()> {
    start_lab_servers(plan, machine).await?;
    wait_until_listening(plan, machine, ECHO_PORT).await
}

/// The IPv4 address on which a backend's servers listen.
fn address(plan: &Plan, machine: Machine) -> Ipv4Addr {
    if plan.second_interface { second_lan::address(machine) } else { machine.addr() }
}

async fn start_lab_servers(plan: &Plan, machine: Machine) -> Result<()> {
    let exe = std::env::current_exe()
        .context("cannot determine the path of this program")?
        .display()
        .to_string();
    let (name, netns) = (machine.name(), plan.netns(machine));
    let mut addresses: Vec<IpAddr> = vec![address(plan, machine).into(), machine.addr6().into()];
    // A backend that is added after the lab has started serves only the full-NAT forwarding mode.
    if plan.modes && plan.backends().any(|b| b == machine) {
        addresses.extend(modes::addresses(plan.topology, machine));
    }
    let addresses: Vec<String> = addresses.iter().map(IpAddr::to_string).collect();
    let log = plan.file(&name, "backend.log");
    let mut argv = vec![exe.as_str(), "backend", "--name", &name];
    argv.extend(plan.proxies.then_some("--web"));
    argv.extend(addresses.iter().flat_map(|address| ["--address", address]));
    spawn(&netns, &argv, Priority::Normal, &log, &[]).await.map(|_| ())
}

async fn start_nginx(plan: &Plan, machine: Machine, www: &str) -> Result<()> {
    let (name, addr, addr6) = (machine.name(), address(plan, machine), machine.addr6());
    let dir = plan.dir().join(&name).join("nginx");
    std::fs::create_dir_all(&dir)?;
    let here = dir.display();
    // By default, Debian's nginx creates its temporary directories in /var/lib. Name other directories to prevent that.
    let temp: String = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"]
        .iter()
        .map(|kind| format!("  {kind}_temp_path {here}/{kind};\n"))
        .collect();
    let text = format!(
        "daemon off;\nuser root;\nworker_processes 1;\npid {here}/pid;\nlock_file {here}/lock;\n\
         error_log {here}/error.log;\nevents {{ worker_connections 1024; }}\n\
         http {{\n  access_log off;\n{temp}  server {{\n    listen {addr}:{NGINX_PORT};\n    \
         listen [{addr6}]:{NGINX_PORT};\n    \
         root {www};\n    limit_rate {BULK_RATE};\n    add_header X-Backend {name};\n  }}\n}}\n"
    );
    let config = plan.file(&name, "nginx.conf");
    std::fs::write(&config, text)?;
    let error_log = format!("{here}/error.log");
    let argv = ["nginx", "-e", &error_log, "-c", &config.display().to_string()];
    let log = plan.file(&name, "nginx.out");
    spawn(&plan.netns(machine), &argv, Priority::Normal, &log, &[]).await?;
    Ok(())
}

async fn wait_until_listening(plan: &Plan, machine: Machine, port: u16) -> Result<()> {
    let netns = plan.netns(machine);
    until(&format!("{} listens on port {port}", machine.name()), DEFAULT_TIMEOUT, async || {
        let filter = format!("sport = :{port}");
        let output = run(&in_netns(&netns, &["ss", "-Hltn", &filter])).await?;
        ensure!(
            !output.trim().is_empty(),
            "the port is not open; logs are in {}",
            plan.dir().display()
        );
        Ok(())
    })
    .await
}

/// The configuration for `holdfast apply`: a listener and a group for each service.
pub fn cluster_file(plan: &Plan) -> String {
    let [echo, drip, bulk, udp] = GROUPS;
    let services = [
        (echo, 0, ECHO_PORT, ECHO_PORT, "tcp"),
        (drip, 0, DRIP_PORT, DRIP_PORT, "tcp"),
        (bulk, 0, BULK_PORT, NGINX_PORT, "tcp"),
        (udp, 1, UDP_PORT, UDP_PORT, "udp"),
    ];
    let pools = plan.lip_pools();
    let mut text = format!("kind = \"cluster\"\nlip-pool = {pools:?}\n");
    match plan.session_copies.as_deref() {
        Some("all") => text += "session-copies = \"all\"\n",
        Some(number) => text += &format!("session-copies = {number}\n"),
        None => {}
    }
    let vips = plan.topology.vips(plan.families.vips());
    for (name, vip_index, port, backend_port, protocol) in services {
        // `vips` lists the IPv4 VIPs first and the IPv6 VIPs after them.
        for (vip, suffix) in vips.iter().skip(vip_index).step_by(VIPS.len()).zip(["", "6"]) {
            let at = SocketAddr::new(*vip, port);
            text += &listener(plan, &format!("{name}{suffix}"), name, at, protocol);
        }
        let address = |machine| SocketAddr::new(plan.backend_address(machine), backend_port);
        text += &group(plan, name, protocol, address);
    }
    for service in modes::services(plan.topology).filter(|_| plan.modes) {
        let (name, at) =
            (&service.name, SocketAddr::new(plan.topology.vip(service.variant.vip), service.port));
        let protocol = if service.protocol == Protocol::Udp { "udp" } else { "tcp" };
        text += &listener(plan, name, name, at, protocol);
        text += service.variant.keys;
        text.push('\n');
        text += &group(plan, name, protocol, |machine| service.backend(machine));
    }
    text
}

/// The TOML for a listener. The caller may append more keys.
fn listener(plan: &Plan, name: &str, group: &str, at: SocketAddr, protocol: &str) -> String {
    let (vip, port) = (at.ip(), at.port());
    format!(
        "\n[[listener]]\nname = \"{name}\"\nvip = \"{vip}\"\nport = {port}\n\
         protocol = \"{protocol}\"\ngroup = \"{group}\"\nreplicate-after = \"{}\"\n",
        plan.replicate_after
    )
}

/// The TOML for a group of all backends.
pub(super) fn group(
    plan: &Plan,
    name: &str,
    protocol: &str,
    address: impl Fn(Machine) -> SocketAddr,
) -> String {
    // A UDP port has no handshake that a health check could test. Check the TCP echo port instead, which the same
    // process serves.
    let port = if protocol == "udp" { format!(", port = {ECHO_PORT}") } else { String::new() };
    let mut text = format!("\n[[group]]\nname = \"{name}\"\nhealth = {{ type = \"tcp\"{port} }}\n");
    for machine in plan.backends() {
        let (backend, address) = (machine.name(), address(machine));
        write!(text, "\n[[group.backend]]\nname = \"{backend}\"\naddress = \"{address}\"\n").ok();
    }
    text
}
