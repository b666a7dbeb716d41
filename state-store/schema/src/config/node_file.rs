//! Parses a node file.

use std::net::SocketAddr;

use super::error::ConfigErrors;
use super::limits;
use super::node::{AnnounceMode, AnnounceSpec, NodeSpec, XdpMode};
use super::read::{FileKind, Table, read_file};

/// Reads a node file (`kind = "node"`). `file` is the name used in error messages.
pub fn parse_node(text: &str, file: &str) -> Result<NodeSpec, ConfigErrors> {
    read_file(text, file, FileKind::Node, node)
}

fn node(top: &Table<'_, '_>) -> Option<NodeSpec> {
    top.one_of("kind");
    let id = top.name("id");
    let peer_address = top.socket("peer-address").filter(|address| peer_reachable(top, address));
    let failure_domain = top.name("failure-domain");
    let interface = top.interface("interface");
    let second_interface = top.interface("second-interface");
    if second_interface.is_some() && second_interface == interface {
        top.invalid(
            "second-interface",
            "is the same as `interface`",
            "omit it if there is only one interface",
        );
    }
    let data_dir = top.path("data-dir");
    let workers = top.integer("workers");
    let xdp_mode = top.one_of("xdp-mode").map(|word| match word {
        "native" => XdpMode::Native,
        "tc" | "skb" => XdpMode::Tc,
        _ => XdpMode::Auto,
    });
    let fast_lane = top.boolean("fast-lane");
    let admin_socket = socket_path(top, "admin-socket");
    let admin_address = top.socket("admin-address");
    let metrics_address = top.socket("metrics-address");
    let backends_address = top.socket("backends-address");
    let discovery_dir = top.path("discovery-dir");
    let max_sessions = top.integer("max-sessions");
    let max_young_sessions = top.integer("max-young-sessions");
    let max_persistence_entries = top.integer("max-persistence-entries");
    let asks_per_second = top.integer("asks-per-second");
    let asks_per_second_and_prefix = top.integer("asks-per-second-and-prefix");
    let check_programs = top.path("check-programs");
    let check_user = top.name("check-user");
    if check_user.as_deref() == Some("root") {
        let hint = "check programs run unprivileged: name another user, or omit the key";
        top.invalid("check-user", "cannot be \"root\"", hint);
    }
    let check_passwords = top.path("check-passwords");
    let notify_program = top.name("notify-program");
    if notify_program.is_some() && check_programs.is_none() {
        top.invalid(
            "notify-program",
            "needs `check-programs`",
            "name the folder that contains the program",
        );
    }
    let notify_url = top.text("notify-url");
    let is_url = |url: &str| {
        let rest = url.strip_prefix("http://").or(url.strip_prefix("https://"));
        let host = rest.and_then(|rest| rest.split(['/', '?']).next());
        let port = host.and_then(|host| host.rsplit(']').next()?.split_once(':'));
        host.is_some_and(|host| !host.is_empty() && !host.contains('@'))
            && port.is_none_or(|(_, port)| port.parse::<std::num::NonZeroU16>().is_ok())
            && url.bytes().all(|b| b.is_ascii_graphic())
    };
    if notify_url.as_deref().is_some_and(|url| !is_url(url)) {
        let hint = "write it like \"https://hooks.example.com/path\", with a valid port and without a user name or spaces";
        top.invalid("notify-url", "is not an http or https URL", hint);
    }
    let guard_timeout_ms = top.millis("guard-timeout");
    let udp_ask_ms = top.millis("udp-ask");
    let extra_interfaces = top.interfaces("extra-interfaces").unwrap_or_default();
    let interfaces =
        Vec::from_iter(interface.iter().chain(&second_interface).chain(&extra_interfaces));
    check_extra_interfaces(top, &extra_interfaces, &interfaces, xdp_mode);
    let announce = top.table("announce").and_then(|table| announce(&table, &interfaces));
    Some(NodeSpec {
        id: id?,
        peer_address: peer_address?,
        failure_domain,
        data_dir: data_dir?,
        interface: interface?,
        second_interface,
        extra_interfaces,
        workers: workers.and_then(|n| u16::try_from(n).ok())?,
        xdp_mode: xdp_mode?,
        fast_lane: fast_lane?,
        admin_socket: admin_socket?,
        admin_address,
        metrics_address,
        backends_address,
        discovery_dir: discovery_dir?,
        max_sessions: max_sessions?,
        asks_per_second: asks_per_second?,
        asks_per_second_and_prefix: asks_per_second_and_prefix?,
        max_young_sessions: max_young_sessions.or(max_sessions.map(|max| max / 4))?,
        max_persistence_entries: max_persistence_entries?,
        check_programs,
        check_user: check_user?,
        check_passwords: check_passwords?,
        notify_program,
        notify_url,
        announce,
        guard_timeout_ms: guard_timeout_ms?,
        udp_ask_ms: udp_ask_ms?,
    })
}

fn check_extra_interfaces(
    top: &Table<'_, '_>,
    extra: &[String],
    all: &[&String],
    mode: Option<XdpMode>,
) {
    let (max, hint) = match mode {
        Some(XdpMode::Native) => (limits::NATIVE_INTERFACES, "remove some, or omit `xdp-mode`"),
        _ => (limits::INTERFACES, "remove some"),
    };
    if all.len() > max {
        let message =
            format!("brings the data interfaces to {}, but the maximum is {max}", all.len());
        top.invalid("extra-interfaces", &message, hint);
    } else if let Some(name) =
        extra.iter().find(|name| all.iter().filter(|other| *other == name).count() > 1)
    {
        top.invalid(
            "extra-interfaces",
            &format!("repeats the data interface {name}"),
            "name each interface once",
        );
    }
}

fn announce(table: &Table<'_, '_>, interfaces: &[&String]) -> Option<AnnounceSpec> {
    let mode = table.one_of("mode").map(|word| match word {
        "lan" => AnnounceMode::Lan,
        _ => AnnounceMode::Bgp,
    });
    let bird_socket = socket_path(table, "bird-socket");
    let device = table.interface("device");
    if device.as_ref().is_some_and(|device| interfaces.contains(&device)) {
        table.invalid(
            "device",
            "is an interface that carries the traffic",
            "choose an unused name",
        );
    }
    let routing_table = |key| {
        let number = table.integer(key)?;
        if (253..=255).contains(&number) {
            let message = format!("is {number}, one of the kernel's own tables");
            table.invalid(key, &message, "choose an unused table, such as 4242");
        }
        Some(number)
    };
    let (announced, blackhole) = (routing_table("table"), routing_table("blackhole-table"));
    if announced.is_some() && announced == blackhole {
        let hint = "BIRD would announce the blackholes; give them another table";
        table.invalid("blackhole-table", "is the same as `table`", hint);
    }
    let convergence_ms = table.millis("convergence-time");
    let (local_as, peers) = super::peer::read(table, mode == Some(AnnounceMode::Lan));
    let policies = super::policy::read(table, &peers);
    table.finish();
    Some(AnnounceSpec {
        mode: mode?,
        bird_socket: bird_socket?,
        device: device?,
        table: announced?,
        blackhole_table: blackhole?,
        convergence_ms: convergence_ms?,
        local_as,
        peers,
        policies,
    })
}

fn socket_path(table: &Table<'_, '_>, key: &str) -> Option<std::path::PathBuf> {
    let path = table.path(key)?;
    let (length, max) = (path.as_os_str().len(), limits::SOCKET_PATH_BYTES);
    if length > max {
        let message =
            format!("is {length} bytes long; the path of a unix socket has {max} at most");
        table.invalid(key, &message, "use a shorter path");
    }
    Some(path)
}

fn peer_reachable(top: &Table<'_, '_>, address: &SocketAddr) -> bool {
    let ip = address.ip();
    if ip.is_unspecified() || ip.is_multicast() {
        let message = format!("is {address}, which no other director can send to");
        top.invalid(
            "peer-address",
            &message,
            "use an address of this machine that the other directors can reach",
        );
        return false;
    }
    true
}
