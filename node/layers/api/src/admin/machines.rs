//! Handles the admin API request that describes the directors' machines and compares their clocks.

use std::net::IpAddr;
use std::time::Duration;

use axum::Json;
use axum::extract::State;
use futures_util::future::join_all;
use holdfast_admin::{DataInterface, Machine, MachineEntry, MachineList};
use holdfast_node_cluster::Node;
use holdfast_node_os::clock::{mono_ms, unix_ms};
use holdfast_schema::cluster::DirectorId;

use super::peers::{Request, Response};
use crate::features::Api;

/// The time limit for another director's response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// `GET /v1/machines`
pub async fn list(State(api): State<Api>) -> Json<MachineList> {
    let node = &*api.node;
    let own = MachineEntry {
        machine: describe(node),
        clock_offset_ms: 0,
        round_trip_ms: 0,
        link_round_trip_ms: 0,
    };
    let mut list = MachineList { machines: vec![own], missing: Vec::new() };
    let Some(cluster) = node.cluster() else { return Json(list) };
    let others = cluster.members.values().filter(|member| Some(member.id) != node.me());
    let queries: Vec<_> =
        others.map(|member| query(node, member.id, member.name.clone(), !member.down)).collect();
    for result in join_all(queries).await {
        match result {
            Ok(entry) => list.machines.push(entry),
            Err(name) => list.missing.push(name),
        }
    }
    Json(list)
}

/// Queries one director. The error is the director's name.
async fn query(
    node: &Node,
    director: DirectorId,
    name: String,
    can_respond: bool,
) -> Result<MachineEntry, String> {
    if !can_respond {
        return Err(name);
    }
    let (sent_unix_ms, sent_ms) = (unix_ms(), mono_ms());
    let response = node.request(director, &Request::Machine, RESPONSE_TIMEOUT).await;
    let Ok(Response::Machine(machine)) = response else { return Err(name) };
    let round_trip_ms = mono_ms() - sent_ms;
    let midpoint_ms = sent_unix_ms + round_trip_ms / 2;
    let clock_offset_ms = machine.unix_ms.wrapping_sub(midpoint_ms).cast_signed();
    let link_us =
        node.store.peers().iter().find(|peer| peer.id == director).and_then(|peer| peer.rtt_us);
    Ok(MachineEntry {
        machine,
        clock_offset_ms,
        round_trip_ms,
        link_round_trip_ms: link_us.unwrap_or(0) / 1_000,
    })
}

/// Describes this director's machine.
pub fn describe(node: &Node) -> Machine {
    let interface =
        |name: &str| DataInterface { name: name.to_owned(), addresses: addresses(name) };
    Machine {
        director: node.spec.id.clone(),
        interfaces: node.spec.interfaces().map(interface).collect(),
        workers: node.spec.workers,
        announce: node.spec.announce.as_ref().map(|announce| announce.mode),
        local_as: node.spec.announce.as_ref().and_then(|announce| announce.local_as),
        peers: node.spec.announce.iter().flat_map(|announce| announce.peers.clone()).collect(),
        loopbacks: addresses("lo").into_iter().filter(|ip| !ip.is_loopback()).collect(),
        unix_ms: unix_ms(),
        admin_address: node.spec.admin_address.map(|address| {
            if address.ip().is_unspecified() {
                (node.spec.peer_address.ip(), address.port()).into()
            } else {
                address
            }
        }),
    }
}

/// An interface's addresses, without IPv6 link-local ones.
pub fn addresses(interface: &str) -> Vec<IpAddr> {
    let all = nix::ifaddrs::getifaddrs().into_iter().flatten();
    all.filter(|entry| entry.interface_name == interface)
        .filter_map(|entry| {
            let address = entry.address?;
            let v4 = address.as_sockaddr_in().map(|a| IpAddr::V4(a.ip()));
            let v6 = address.as_sockaddr_in6().map(|a| a.ip());
            v4.or(v6.filter(|ip| !ip.is_unicast_link_local()).map(IpAddr::V6))
        })
        .collect()
}
