//! Reads the machine's properties from `/proc`, `/sys`, iproute2 and ethtool, and runs other programs.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use serde_json::Value;
use tokio::process::Command;

use rustix::io::Errno;
use rustix::net;
use rustix::net::xdp::{SocketAddrXdp, SocketAddrXdpFlags};

use super::{Facts, FirewallManager, Link, parse};
use crate::failure::Failure;

/// The time limit for a program that only reports something.
const QUERY_TIMEOUT: Duration = Duration::from_secs(10);

/// The directories that are searched after `PATH`, which lacks the `sbin` directories for ordinary users.
const SYSTEM_PATH: [&str; 6] =
    ["/usr/local/sbin", "/usr/local/bin", "/usr/sbin", "/usr/bin", "/sbin", "/bin"];

/// Whether `path` is an executable file.
pub fn is_program(path: &Path) -> bool {
    path.metadata().is_ok_and(|meta| meta.is_file() && meta.permissions().mode() & 0o111 != 0)
}

/// Finds an installed program.
pub fn find_program(name: &str) -> Option<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let directories = std::env::split_paths(&path).filter(|directory| directory.is_absolute());
    let directories = directories.chain(SYSTEM_PATH.map(PathBuf::from));
    directories.map(|directory| directory.join(name)).find(|path| is_program(path))
}

/// Runs a program without a shell and returns its standard output. The error describes the failure.
pub async fn run(program: &str, arguments: &[&str], limit: Duration) -> Result<String, String> {
    let first_line = |text: String| text.lines().next().unwrap_or_default().to_owned();
    run_with(program, arguments, Stdio::null(), limit).await.map_err(first_line)
}

/// Like [`run`], with a standard input. The error contains all of the program's messages.
pub async fn run_with(
    program: &str,
    arguments: &[&str],
    input: Stdio,
    limit: Duration,
) -> Result<String, String> {
    let path = find_program(program).ok_or_else(|| format!("{program} is not installed"))?;
    let mut command = Command::new(path);
    command.args(arguments).env("LC_ALL", "C").stdin(input).kill_on_drop(true);
    let line = format!("`{program} {}`", arguments.join(" "));
    match tokio::time::timeout(limit, command.output()).await {
        Err(_) => Err(format!("{line} did not finish within {} s", limit.as_secs())),
        Ok(Err(error)) => Err(format!("cannot run {line}: {error}")),
        Ok(Ok(output)) if output.status.success() => {
            Ok(String::from_utf8_lossy(&output.stdout).into_owned())
        }
        Ok(Ok(output)) => {
            let errors = String::from_utf8_lossy(&output.stderr);
            Err(format!(
                "{line} failed: {}",
                Some(errors.trim()).filter(|text| !text.is_empty()).unwrap_or("no message")
            ))
        }
    }
}

/// Runs a program that only reports something. Returns `None` if it fails.
pub async fn query(program: &str, arguments: &[&str]) -> Option<String> {
    run(program, arguments, QUERY_TIMEOUT).await.ok()
}

/// Runs `ip -json`.
pub async fn ip(arguments: &[&str]) -> Result<Value, String> {
    let output = run("ip", &[&["-json"], arguments].concat(), QUERY_TIMEOUT).await?;
    serde_json::from_str(&output).map_err(|e| format!("the output of `ip -json` is malformed: {e}"))
}

/// Whether systemd manages this machine's services.
pub fn runs_systemd() -> bool {
    Path::new("/run/systemd/system").is_dir()
}

fn file(path: &str) -> String {
    std::fs::read_to_string(path).unwrap_or_default().trim().to_owned()
}

/// Reads the machine's properties.
pub async fn facts() -> Result<Facts, Failure> {
    let failed = |cause| Failure::error(cause, "install the package iproute2");
    let mut links = parse::links(&ip(&["-details", "address", "show"]).await.map_err(failed)?);
    // A machine with containers has hundreds of interfaces without addresses.
    for link in links.iter_mut().filter(|link| link.is_ethernet && !link.addresses.is_empty()) {
        inspect(link).await;
    }
    let mut routes =
        parse::routes(&ip(&["-4", "route", "show"]).await.map_err(failed)?, "0.0.0.0/0");
    // The kernel may lack IPv6.
    routes.extend(parse::routes(&ip(&["-6", "route", "show"]).await.unwrap_or_default(), "::/0"));
    let synchronised = if runs_systemd() {
        query("timedatectl", &["show", "--property=NTPSynchronized", "--value"]).await
    } else {
        None
    };
    let ports = file("/proc/sys/net/ipv4/ip_local_port_range");
    let mut has_firewall = query("nft", &["--json", "list", "ruleset"])
        .await
        .is_some_and(|all| all.contains("{\"rule\":"));
    // Run `iptables-save` only if /proc lists a table. On a machine that does not use iptables, running it would load
    // the iptables kernel modules.
    for (tables, program) in
        [("ip_tables_names", "iptables-save"), ("ip6_tables_names", "ip6tables-save")]
    {
        if !file(&format!("/proc/net/{tables}")).is_empty() {
            has_firewall |= query(program, &[]).await.is_some_and(|all| all.contains("\n-A "));
        }
    }
    let memory_kib: Option<u64> =
        file("/proc/meminfo").split_whitespace().nth(1).and_then(|kib| kib.parse().ok());
    Ok(Facts {
        memory_bytes: memory_kib.unwrap_or(0) << 10,
        has_firewall,
        filters_bridges: ["ip", "ip6"]
            .iter()
            .any(|of| file(&format!("/proc/sys/net/bridge/bridge-nf-call-{of}tables")) == "1")
            && file("/proc/sys/net/netfilter/nf_conntrack_tcp_be_liberal") == "0",
        firewall_manager: firewall_manager().await,
        host_name: file("/proc/sys/kernel/hostname"),
        kernel: file("/proc/sys/kernel/osrelease"),
        architecture: std::env::consts::ARCH.to_owned(),
        cpus: std::thread::available_parallelism().map_or(1, |cpus| cpus.get() as u32),
        has_af_xdp: file("/proc/net/protocols").lines().any(|line| line.starts_with("XDP ")),
        lacks_jumbo_frames: refuses_multi_buffer(),
        has_tun: Path::new("/dev/net/tun").exists(),
        has_bird: find_program("bird").is_some(),
        bird_config: std::fs::read_to_string(super::bird::default_path()).unwrap_or_default(),
        has_ethtool: find_program("ethtool").is_some(),
        disables_ipv6: file("/proc/sys/net/ipv6/conf/default/disable_ipv6") != "0",
        first_ephemeral_port: ports.split_whitespace().flat_map(str::parse).next().unwrap_or(0),
        clock_synchronised: synchronised.map(|answer| answer.trim() == "yes"),
        links,
        routes,
    })
}

async fn firewall_manager() -> Option<FirewallManager> {
    if query("firewall-cmd", &["--state"]).await.is_some() {
        return Some(FirewallManager::Firewalld);
    }
    query("ufw", &["status"]).await?.starts_with("Status: active").then_some(FirewallManager::Ufw)
}

/// Adds the properties of the interface's driver.
async fn inspect(link: &mut Link) {
    let name = link.name.clone();
    let ethtool = async |option: &str| query("ethtool", &[option, &name]).await.unwrap_or_default();
    link.driver = parse::field(&ethtool("-i").await, "driver").map(str::to_owned);
    link.offloads = parse::offloads(&ethtool("-k").await);
    // For a stacked interface such as a VLAN or bond, count the queues of the underlying cards, because packets arrive
    // there.
    let cards =
        lower_interfaces(&name).into_iter().filter(|lower| lower_interfaces(lower).is_empty());
    link.queues =
        cards.map(|card| listed_queues(&card)).max().unwrap_or_else(|| listed_queues(&name));
    for name in lower_interfaces(&name) {
        let offloads = parse::offloads(&query("ethtool", &["-k", &name]).await.unwrap_or_default());
        link.lower.push(Link { name, offloads, ..Link::default() });
    }
    // The kernel applies the larger of the two values.
    let filter = |of: &str| file(&format!("/proc/sys/net/ipv4/conf/{of}/rp_filter"));
    link.has_strict_rp_filter = filter("all").max(filter(&name)) == "1";
}

/// Whether AF_XDP lacks frames of several buffers. The kernel checks a binding's flags before its interface, so a
/// binding to no interface fails with `ENODEV` if the flag is known.
fn refuses_multi_buffer() -> bool {
    let address = SocketAddrXdp::new(SocketAddrXdpFlags::XDP_USE_SG, 0, 0);
    net::socket(net::AddressFamily::XDP, net::SocketType::RAW, None)
        .is_ok_and(|socket| net::bind(socket, &address) == Err(Errno::INVAL))
}

/// The names in a directory below `/sys/class/net`.
fn entries(directory: &str) -> Vec<String> {
    let entries = std::fs::read_dir(format!("/sys/class/net/{directory}")).into_iter().flatten();
    entries.flatten().filter_map(|entry| entry.file_name().into_string().ok()).collect()
}

/// The names of all interfaces below an interface.
fn lower_interfaces(interface: &str) -> Vec<String> {
    let entries = entries(interface);
    let direct = entries.iter().filter_map(|entry| entry.strip_prefix("lower_"));
    direct.flat_map(|name| [vec![name.to_owned()], lower_interfaces(name)].concat()).collect()
}

fn listed_queues(interface: &str) -> u32 {
    let queues = entries(&format!("{interface}/queues"));
    queues.iter().filter(|queue| queue.starts_with("rx-")).count().max(1) as u32
}
