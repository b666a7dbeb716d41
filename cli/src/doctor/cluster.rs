//! Turns the reports of a running daemon into findings. This module does no I/O.

use holdfast_admin::{AddressState, ClusterStatus, MachineList, Status};
use holdfast_schema::config::AnnounceMode;

use super::report::{Check, Report, Severity};
use crate::machine::list;
use crate::operations::problems;

/// The difference between two clocks, in milliseconds, above which a warning is reported.
const CLOCK_WARNING_MS: u64 = 1_000;
/// Certificates are backdated by a day, so a director with a slower clock rejects a new certificate.
const CLOCK_PROBLEM_MS: u64 = 86_400_000;

const CERTIFICATE_REMEDY: &str =
    "replace a certificate with `holdfast certificate replace`, or add one to the listener";

/// For each part of a daemon's message: the check to which the message belongs, and the remedy.
const MESSAGES: &[(&str, Check, &str)] = &[
    ("cannot be changed", Check::Cluster, PAIR_REMEDY),
    ("the tie-breaker ", Check::Cluster, "start it, and allow UDP between it and the directors"),
    (
        "the disk ",
        Check::Daemon,
        "free some space, or repair the file system; the director then recovers by itself",
    ),
    ("has no certificate for", Check::Services, CERTIFICATE_REMEDY),
    (
        "receive queues have no",
        Check::Queues,
        "upgrade holdfastd, or set `workers` to the number of queues",
    ),
    ("SKB mode", Check::Driver, "for high packet rates, use a card with native XDP"),
    ("rule that keeps the kernel", Check::Routes, "run `systemctl restart holdfast-rules`"),
    (
        "no blackhole",
        Check::Routes,
        "stop the program that removes the routes, such as systemd-networkd",
    ),
    (
        "leads through a gateway",
        Check::Routes,
        "with declared peers, see `birdc show protocols`; otherwise add a route to the router on the data interface",
    ),
    (
        "sends no default route",
        Check::Bgp,
        "repair the router's own uplinks; if it has no default route by design, use \
         `holdfast router-config --originate`",
    ),
    (
        "standby routes",
        Check::Bgp,
        "let the routers accept the whole LIP pool, also with a prepended AS path",
    ),
    (
        "its FRR may not",
        Check::Bgp,
        "let the outbound policy of that FRR permit the prefix lists `holdfast`",
    ),
    ("only default gateway", Check::Routes, "give the default route a next hop for each router"),
    (
        "cannot be followed",
        Check::Routes,
        "reach clients and backends by plain routes in the main table",
    ),
    (
        "ICMP redirects",
        Check::Routes,
        "apply `holdfast router-config linux`, or its equivalent, on the router",
    ),
    // Keep this entry after "ICMP redirects", because the warning about redirects also contains "the router (".
    ("the router (", Check::Routes, "check the gateway's address, the VLAN and the cabling"),
    ("is not verified", Check::Routes, "allow ICMP echo from the directors to the VIPs and LIPs"),
    (
        "control socket",
        Check::Bgp,
        "run `systemctl restart bird`, and check `bird-socket` in the node file",
    ),
    (
        "BIRD",
        Check::Bgp,
        "configure the router with `holdfast router-config`, and check `birdc show protocols`",
    ),
    ("interface ", Check::Interface, "bring the interface up, and check its cable"),
    (
        "session groups have no leader",
        Check::Cluster,
        "start the directors that are down, or remove all of them with `holdfast node remove --force`",
    ),
    (
        "session groups",
        Check::Cluster,
        "wait for the replicas to move, and start any director that is down",
    ),
    (" is down", Check::Cluster, "start that director, or remove it with `holdfast node remove`"),
    (
        "no leader",
        Check::Cluster,
        "start a majority of the directors; `holdfast cluster recover` shows which respond",
    ),
    (
        "no majority",
        Check::Cluster,
        "start a majority of the directors; `holdfast cluster recover` shows which respond",
    ),
];

/// The remedy for all other messages.
const GENERAL_REMEDY: &str = "if this persists, see `holdfast status`, `journalctl -u holdfastd` \
                              and docs/how-to/troubleshooting.md";

/// The remedy for a missing director or majority in a cluster of two.
const PAIR_REMEDY: &str =
    "start the other director; if changes are refused until then, run `holdfast cluster take-over`";

fn add_message(report: &mut Report, is_pair: bool, severity: Severity, message: &str) {
    let known = MESSAGES.iter().find(|(part, ..)| message.contains(part));
    let (check, remedy) = known.map_or((Check::Cluster, GENERAL_REMEDY), |(_, c, r)| (*c, *r));
    let remedy = if is_pair && check == Check::Cluster && remedy != GENERAL_REMEDY {
        PAIR_REMEDY
    } else {
        remedy
    };
    report.add(check, severity, message, remedy);
}

/// Adds the findings of the daemon's status.
pub fn check(status: &Status, mode: Option<AnnounceMode>, report: &mut Report) {
    let Status { director, version, .. } = status;
    report.ok(Check::Daemon, format!("director {director} runs holdfastd {version}"));
    let Some(cluster) = &status.cluster else {
        let remedy = "run `holdfast setup`, with `--join -` if the cluster exists";
        return report.problem(
            Check::Cluster,
            format!("{director} belongs to no cluster yet"),
            remedy,
        );
    };
    let names = list(cluster.nodes.iter().map(|node| &node.name));
    report.ok(Check::Cluster, format!("settled, with {names}"));
    let outages = cluster.outages.as_deref().unwrap_or_default();
    for outage in outages {
        let check = match outage.kind.as_str() {
            "bgp_down" | "bfd_down" => Check::Bgp,
            "vip_undelivered" | "lip_undelivered" => Check::Routes,
            "interface" => Check::Interface,
            "mtu" => Check::Mtu,
            "source_filter" => Check::ReversePath,
            "peer_address" | "storage" => Check::Cluster,
            "lan" | "address_conflict" => Check::Lan,
            _ if outage.message.contains("transport_checksum") => Check::Offloads,
            _ => Check::Services,
        };
        report.problem(check, &outage.message, &outage.remedy);
    }
    for problem in problems::director_problems(status) {
        if let Some(remedy) = problems::protection_remedy(cluster, &problem) {
            report.problem(Check::Cluster, problem, remedy);
            continue;
        }
        match problem.starts_with("a planned change") {
            true => report.warning(
                Check::Cluster,
                problem,
                "wait; it ends 10 s after the announcements last change",
            ),
            false => add_message(report, cluster.is_bare_pair(), Severity::Problem, &problem),
        }
    }
    for problem in problems::domain_problems(cluster) {
        report.warning(Check::Cluster, problem, problems::DOMAIN_REMEDY);
    }
    for warning in &status.warnings {
        if outages.iter().all(|outage| outage.to_string() != *warning) {
            add_message(report, cluster.is_bare_pair(), Severity::Warning, warning);
        }
    }
    if let Some(reason) = status.fast_lane.as_ref().and_then(|lane| lane.closed.as_ref()) {
        let remedy =
            "remove that cause and restart holdfastd; until then, workers forward every packet";
        report.warning(Check::Driver, format!("the fast lane is closed: {reason}"), remedy);
    }
    announcements(status, mode, report);
    services(cluster, status.lan.is_some(), report);
}

fn announcements(status: &Status, mode: Option<AnnounceMode>, report: &mut Report) {
    if let Some(lan) = &status.lan {
        let in_state = |state| lan.addresses.iter().filter(move |address| address.state == state);
        let (held, all) = (in_state(AddressState::Held).count(), lan.addresses.len());
        report.ok(Check::Lan, format!("directors answer for {held} of {all} VIPs and LIPs"));
        if let Some(first) = in_state(AddressState::Unheld).next() {
            let count = in_state(AddressState::Unheld).count();
            let message = format!(
                "no director answers for {count} of {all} addresses, such as {}",
                first.address
            );
            report.warning(
                Check::Lan,
                message,
                "a VIP needs a ready director and a healthy backend",
            );
        }
    } else if mode == Some(AnnounceMode::Bgp) {
        report.ok(Check::Bgp, "no director reports a fault of BGP or BFD");
    }
}

const PROXY_REMEDY: &str = "`holdfast proxy list` shows the proxies, whose ports 7080 and 7081 must be open; `holdfast setup --proxy` adds one";

fn services(cluster: &ClusterStatus, is_lan: bool, report: &mut Report) {
    let remedy = "`holdfast backend list` shows why each backend fails its check or is unusable";
    match cluster.listeners.as_deref().map(<[_]>::len) {
        None => {
            report.skipped(Check::Services, "this holdfastd does not report the state of listeners")
        }
        Some(0) => report.skipped(Check::Services, "no listener is configured yet"),
        Some(_) => report.ok(Check::Services, "every listener has a healthy backend"),
    }
    for problem in problems::service_problems(cluster).unwrap_or_default() {
        match problem.starts_with("listener") {
            true if problem.contains("`holdfast certificate list`") => {
                report.problem(Check::Services, problem, CERTIFICATE_REMEDY)
            }
            true if problem.contains("no proxy") => {
                report.problem(Check::Services, problem, PROXY_REMEDY)
            }
            true => report.problem(Check::Services, problem, remedy),
            false => report.problem(
                Check::Services,
                problem,
                "correct the other problems of this report",
            ),
        }
    }
    for warning in problems::backup_warnings(cluster).chain(problems::backend_warnings(cluster)) {
        match warning == problems::STALE_HEALTH_MESSAGE {
            // In LAN mode, a director without a leader follows its own health checks.
            true if is_lan => {}
            true => add_message(report, cluster.is_bare_pair(), Severity::Warning, &warning),
            false => report.warning(Check::Services, warning, remedy),
        }
    }
    for warning in problems::proxy_warnings(&cluster.proxies) {
        report.warning(Check::Services, warning, "see `holdfast proxy list` and the proxy's log");
    }
}

/// Warns about each director whose round-trip time is so long that connections can be lost when they move between
/// directors.
pub fn distances(machines: Option<&MachineList>, report: &mut Report) {
    const MAX_ROUND_TRIP_MS: u64 = 100;
    let entries = machines.iter().flat_map(|list| &list.machines);
    for entry in entries.filter(|entry| entry.link_round_trip_ms > MAX_ROUND_TRIP_MS) {
        let (name, ms) = (&entry.machine.director, entry.link_round_trip_ms);
        report.warning(
            Check::Cluster,
            format!("the round trip to {name} is {ms} ms; above {MAX_ROUND_TRIP_MS} ms, connections can be lost when they move"),
            "check the link for congestion, or run a separate cluster at each site",
        );
    }
}

/// Compares the other directors' clocks with this director's clock.
pub fn clocks(machines: Option<&MachineList>, report: &mut Report) {
    let Some(MachineList { machines, missing }) = machines else {
        return report
            .skipped(Check::Clocks, "this holdfastd does not report the directors' clocks");
    };
    if !missing.is_empty() {
        let reason = "the director is down, or the cluster's format is older than 6";
        report.skipped(Check::Clocks, format!("no time from {}: {reason}", list(missing)));
    }
    let others = machines.get(1..).unwrap_or_default();
    if let Some(largest) = others.iter().map(|entry| entry.clock_offset_ms.unsigned_abs()).max() {
        report.ok(
            Check::Clocks,
            format!("the other directors' clocks are within {largest} ms of this clock"),
        );
    } else if missing.is_empty() {
        report.skipped(Check::Clocks, "the cluster has no other director");
    }
    for entry in others {
        let offset_ms = entry.clock_offset_ms.unsigned_abs();
        let severity = match offset_ms.saturating_sub(entry.round_trip_ms / 2) {
            CLOCK_PROBLEM_MS.. => Severity::Problem,
            CLOCK_WARNING_MS.. => Severity::Warning,
            _ => continue,
        };
        let direction = if entry.clock_offset_ms > 0 { "ahead of" } else { "behind" };
        let (name, seconds) = (&entry.machine.director, offset_ms.saturating_add(500) / 1_000);
        report.add(
            Check::Clocks,
            severity,
            &format!("the clock of {name} is {seconds} s {direction} this director's clock"),
            "run chrony or systemd-timesyncd on all directors; tokens and certificates expire by their clocks",
        );
    }
}
