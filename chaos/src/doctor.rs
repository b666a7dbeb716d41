//! Checks the lab's requirements on this machine, and suggests a remedy for each one that is missing.

use std::time::Duration;

use anyhow::{Result, bail};

use crate::command::{DEFAULT_TIMEOUT, find, run, run_in, run_unchecked};
use crate::lab::down;

/// An unmet requirement, described in one sentence together with its remedy.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Finding(pub String);

/// The required programs, each with its Debian package and its purpose.
const PROGRAMS: [(&str, &str, &str); 9] = [
    ("ip", "iproute2", "creates namespaces and links"),
    ("ss", "iproute2", "lists listening sockets"),
    ("bird", "bird2", "speaks BGP and BFD"),
    ("birdc", "bird2", "controls BIRD"),
    ("nft", "nftables", "drops frames"),
    ("ethtool", "ethtool", "configures offloads"),
    ("nginx", "nginx-light", "serves downloads"),
    ("sysctl", "procps", "sets kernel parameters"),
    ("setsid", "util-linux", "detaches processes"),
];

/// Checks that this host can run a lab, and fails with a list of all unmet requirements if it cannot. Also reports labs
/// that were left behind. The check creates namespaces, which the caller must remove with [`clean_up`] even if
/// the check is interrupted.
pub async fn require() -> Result<()> {
    let findings = check_requirements().await;
    if !findings.is_empty() {
        let list: Vec<&str> = findings.iter().map(|f| f.0.as_str()).collect();
        bail!("this machine cannot run the lab yet.\n{}", list.join("\n"));
    }
    let stale = down::stale_runs();
    if !stale.is_empty() {
        eprintln!(
            "note: killed runs left these labs behind: {}. Remove them with `holdfast-chaos lab down --stale`.",
            stale.join(", ")
        );
    }
    Ok(())
}

/// Checks all requirements. Returns an empty list if they are all met.
pub async fn check_requirements() -> Vec<Finding> {
    let mut findings = Vec::new();
    let mut add_finding = |text: String| findings.push(Finding(text));
    for (program, package, purpose) in PROGRAMS {
        if find(program).is_none() {
            add_finding(format!(
                "{program} ({purpose}) is not installed: apt-get install {package}, or run `make packages`."
            ));
        }
    }
    if !nix::unistd::geteuid().is_root() {
        add_finding(
            "The lab creates network namespaces, which needs root: run it as root or through sudo."
                .into(),
        );
        return findings;
    }
    let capabilities = effective_capabilities();
    for (bit, name, purpose) in [
        (12, "CAP_NET_ADMIN", "creates links and routes"),
        (21, "CAP_SYS_ADMIN", "creates namespaces and loads BPF programs"),
        (13, "CAP_NET_RAW", "opens AF_XDP sockets"),
    ] {
        if capabilities & (1 << bit) == 0 {
            add_finding(format!(
                "root lacks {name} here ({purpose}): run outside the container, or start it with --privileged."
            ));
        }
    }
    if !std::path::Path::new("/dev/net/tun").exists() {
        add_finding("/dev/net/tun is missing (guards hold a TUN device): load the module `tun`, or give the \
             container that device."
            .into());
    }
    let protocols = std::fs::read_to_string("/proc/net/protocols").unwrap_or_default();
    if !protocols.lines().any(|l| l.starts_with("XDP ")) {
        add_finding("This kernel has no AF_XDP sockets: use one with CONFIG_XDP_SOCKETS=y (Debian's has it).".into());
    }
    if findings.is_empty() {
        findings.extend(probe_kernel_features().await);
    }
    findings
}

/// Creates a minimal lab and tests the features that the full lab needs.
async fn probe_kernel_features() -> Vec<Finding> {
    let mounted = down::netns_is_mounted();
    let [a, b] = netns_names();
    let found = probe_in_namespaces(&a, &b).await;
    clean_up(mounted).await;
    found
}

fn netns_names() -> [String; 2] {
    let pid = std::process::id();
    ["a", "b"].map(|end| format!("hf-doctor-{pid}-{end}"))
}

/// Removes the network namespaces that the requirements check created, even if the check was interrupted. `mounted` is
/// true if the namespace directory was already a mount point before the check. This function is idempotent.
pub async fn clean_up(mounted: bool) {
    // Try several times, because an `ip` command that was running when the check was interrupted may still add a
    // namespace.
    for round in 0..3 {
        if round > 0 {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        for netns in netns_names().iter().filter(|n| down::netns_exists(n)) {
            run_unchecked(&["ip", "netns", "del", netns], None, DEFAULT_TIMEOUT).await.ok();
        }
    }
    if !mounted {
        down::unmount_netns().await.ok();
    }
}

async fn probe_in_namespaces(a: &str, b: &str) -> Vec<Finding> {
    let mut findings = Vec::new();
    let mut note = |result: Result<String>, purpose: &str, remedy: &str| {
        let bad = result.err();
        if let Some(error) = &bad {
            findings.push(Finding(format!("{purpose}: {remedy}. ({error:#})")));
        }
        bad.is_none()
    };
    for netns in [a, b] {
        let made = run(&["ip", "netns", "add", netns]).await;
        if !note(
            made,
            "Network namespaces cannot be created",
            "use a kernel with CONFIG_NET_NS=y, outside an unprivileged container",
        ) {
            return findings;
        }
    }
    let link =
        ["ip", "link", "add", "v0", "netns", a, "type", "veth", "peer", "name", "v1", "netns", b];
    if !note(
        run(&link).await,
        "veth links cannot be created",
        "use a kernel with CONFIG_VETH, or load the module `veth`",
    ) {
        return findings;
    }
    let policy = [
        "sysctl",
        "-qw",
        "net.ipv4.fib_multipath_hash_policy=3",
        "net.ipv4.fib_multipath_hash_fields=0x37",
        "net.ipv6.fib_multipath_hash_policy=3",
        "net.ipv6.fib_multipath_hash_fields=0x37",
    ];
    note(
        run_in(a, &policy).await,
        "The kernel cannot choose among equal routes by ports",
        "use Linux 5.14 or newer with CONFIG_IP_ROUTE_MULTIPATH=y and CONFIG_IPV6",
    );
    let rules = "add table netdev t; \
                 add chain netdev t i { type filter hook ingress device \"v0\" priority 0; policy drop; }; \
                 add chain netdev t e { type filter hook egress device \"v0\" priority 0; policy drop; }";
    note(
        run_in(a, &["nft", rules]).await,
        "nftables cannot drop frames at both ends of a link",
        "use Linux 5.16 or newer with CONFIG_NETFILTER_INGRESS and CONFIG_NETFILTER_EGRESS",
    );
    note(
        run_in(a, &["ip", "tuntap", "add", "t0", "mode", "tun"]).await,
        "TUN devices cannot be created",
        "load the module `tun`, or give the container /dev/net/tun",
    );
    note(
        run_in(a, &["ip", "rule", "add", "iif", "v0", "lookup", "4243"]).await,
        "Routing rules cannot be created",
        "use a kernel with CONFIG_IP_MULTIPLE_TABLES=y",
    );
    note(
        run_in(b, &["ethtool", "-K", "v1", "tx", "off", "gro", "on"]).await,
        "Offloads of veth links cannot be configured",
        "use Linux 5.13 or newer",
    );
    findings
}

fn effective_capabilities() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let line = status.lines().find_map(|l| l.strip_prefix("CapEff:"));
    line.and_then(|l| u64::from_str_radix(l.trim(), 16).ok()).unwrap_or(0)
}
