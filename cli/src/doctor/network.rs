//! Checks the paths from this machine to its gateway and to the other directors.

use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use holdfast_schema::config::AnnounceMode;
use tokio::net::UdpSocket;

use super::Subject;
use super::report::{Check, Report, Severity};
use crate::machine::probe::{self, Reach};
use crate::machine::{Facts, Link, list};

/// Runs all checks of this module.
pub async fn check(facts: &Facts, subject: &Subject, report: &mut Report) {
    let link = subject.interfaces.first().and_then(|name| facts.link(name));
    let link = link.filter(|link| link.has_carrier);
    // A daemon that forwards resolves its gateways itself, and reports the result.
    if let Some(link) = link.filter(|_| subject.xdp_mode.is_none()) {
        gateway(facts, link, subject, report).await;
    }
    let own_socket = match subject.peer_address.filter(|_| !subject.daemon_runs) {
        Some(address) => bind_peer_address(address, report).await,
        None => None,
    };
    let Some((_, first)) = subject.peers.first() else {
        return match subject.xdp_mode {
            Some(_) => report.skipped(Check::Ports, "the cluster has no other director"),
            None => report.skipped(
                Check::Ports,
                "pass `--join -` and a join token to test the path to the directors",
            ),
        };
    };
    // Probes from the director's own port also test the firewall's rules for that port.
    let socket = match own_socket {
        Some(socket) => Ok(socket),
        None => {
            let any = if first.is_ipv4() {
                Ipv4Addr::UNSPECIFIED.into()
            } else {
                Ipv6Addr::UNSPECIFIED.into()
            };
            let own =
                subject.peer_address.map(|a| a.ip()).filter(|ip| facts.owner_of(*ip).is_some());
            UdpSocket::bind(SocketAddr::new(own.unwrap_or(any), 0)).await
        }
    };
    match socket {
        Ok(socket) => directors(&socket, link, subject, report).await,
        Err(error) => report.skipped(Check::Ports, format!("cannot open a UDP socket: {error}")),
    }
}

async fn gateway(facts: &Facts, link: &Link, subject: &Subject, report: &mut Report) {
    let mut gateways = facts.gateways(&link.name);
    if gateways.iter().any(IpAddr::is_ipv4) {
        gateways.retain(IpAddr::is_ipv4);
    }
    if gateways.is_empty() || probe::any_gateway_answers(link, &gateways).await {
        return;
    }
    let is_needed = subject.mode == Some(AnnounceMode::Bgp);
    let severity = if is_needed { Severity::Problem } else { Severity::Warning };
    let message = format!("gateway {} does not answer on {}", list(&gateways), link.name);
    report.add(
        Check::Routes,
        severity,
        &message,
        "check the gateway's address, the VLAN and the cabling",
    );
}

async fn bind_peer_address(address: SocketAddr, report: &mut Report) -> Option<UdpSocket> {
    let error = match UdpSocket::bind(address).await {
        Ok(socket) => {
            report.ok(Check::Ports, format!("UDP {address} is free"));
            return Some(socket);
        }
        Err(error) => error,
    };
    let remedy = match error.kind() {
        ErrorKind::AddrInUse => {
            "stop the program that `ss -ulpn` shows, or use another port (`holdfast setup --port`)"
        }
        _ => "use an address of this machine as `peer-address` (`holdfast setup --address`)",
    };
    report.problem(
        Check::Ports,
        format!("holdfastd cannot listen on UDP {address}: {error}"),
        remedy,
    );
    None
}

async fn directors(
    socket: &UdpSocket,
    link: Option<&Link>,
    subject: &Subject,
    report: &mut Report,
) {
    let targets: Vec<SocketAddr> = subject.peers.iter().map(|(_, address)| *address).collect();
    let results = probe::directors(socket, &targets, probe::SMALL_PAYLOAD).await;
    // A machine can join through any one director.
    let is_fatal = subject.xdp_mode.is_some() || !results.contains(&Reach::Answered);
    let severity = if is_fatal { Severity::Problem } else { Severity::Warning };
    let mut reached = Vec::new();
    for ((name, address), result) in subject.peers.iter().zip(results) {
        let message = match result {
            Reach::Answered => {
                reached.push((name, *address));
                continue;
            }
            Reach::Silent => format!("{name} does not answer on UDP {address}"),
            Reach::Failed(cause) => format!("cannot send to {name} on UDP {address}: {cause}"),
        };
        let port = address.port();
        let remedy = format!(
            "check that holdfastd runs there, and allow UDP port {port} between all directors"
        );
        report.add(Check::Ports, severity, &message, &remedy);
    }
    if !reached.is_empty() {
        report.ok(
            Check::Ports,
            format!("directors answer on UDP {}", list(reached.iter().map(|(_, at)| at))),
        );
    }
    // Beyond a router, a smaller MTU is legitimate.
    let Some(link) = link else { return };
    reached.retain(|(_, address)| link.address_towards(address.ip()).is_some());
    let targets: Vec<SocketAddr> = reached.iter().map(|(_, address)| *address).collect();
    let headers = if targets.iter().any(SocketAddr::is_ipv6) { 48 } else { 28 };
    let payload = (link.mtu as usize).saturating_sub(headers).max(probe::SMALL_PAYLOAD);
    for ((name, address), result) in
        reached.iter().zip(probe::directors(socket, &targets, payload).await)
    {
        if result == Reach::Silent {
            report.problem(
                Check::Mtu,
                format!(
                    "small packets reach {name} at {}, but packets of {} bytes do not",
                    address.ip(),
                    link.mtu
                ),
                "give all directors and the switch ports between them the same MTU",
            );
        }
    }
}
