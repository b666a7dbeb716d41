//! Builds the smallest cluster state with which a director can forward packets: one member, one backend group, a TCP
//! listener and a UDP listener.
//!
//! A local IP (LIP) is a source address that directors use towards backends.
#![allow(dead_code)] // each test or benchmark uses only part of this module

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use holdfast_director::tables::{ForwardingTables, NextHop, NextHops};
use holdfast_schema::bucket::BucketKey;
use holdfast_schema::cluster::{
    Backend, BackendId, ClusterState, DirectorId, Group, GroupId, LipAssignment, Listener,
    ListenerId, NextIds,
};
use holdfast_schema::config::{BackendSpec, GroupSpec, HealthSpec, ListenerSpec, UnknownSession};
use holdfast_schema::flow::Protocol;

/// The only member.
pub const ME: DirectorId = DirectorId(1);

/// A cluster with TCP and UDP listeners on `vip` for these backends. The only member owns all LIPs.
pub fn cluster(vip: SocketAddr, lips: &[IpAddr], backends: &[SocketAddr]) -> ClusterState {
    let backends: BTreeMap<String, Backend> = (0..)
        .zip(backends)
        .map(|(n, address)| {
            let name = format!("backend-{n}");
            let spec = BackendSpec {
                name: name.clone(),
                address: *address,
                weight: 1,
                draining: false,
                ..Default::default()
            };
            (name, Backend { id: BackendId(n), spec: spec.into() })
        })
        .collect();
    let next_backend = backends.len() as u32;
    let group = Group {
        id: GroupId(1),
        spec: GroupSpec {
            name: "group".into(),
            health: HealthSpec::default(),
            backends: backends.values().map(|b| (*b.spec).clone()).collect(),
            ..Default::default()
        },
        backends: backends.into(),
    };
    let listener = |id: u32, protocol: Protocol| {
        let name = format!("listener-{protocol}");
        let spec = ListenerSpec {
            idle_timeout_ms: 900_000,
            unknown_session: UnknownSession::Reset,
            ..ListenerSpec::new(name.clone(), vip.ip(), vip.port(), protocol, "group")
        };
        (name, Listener { id: ListenerId(id), spec })
    };
    let lip = LipAssignment { owner: Some(ME), quarantined: false };
    ClusterState {
        lips: lips.iter().map(|ip| (*ip, lip.clone())).collect(),
        listeners: [listener(1, Protocol::Tcp), listener(2, Protocol::Udp)].into(),
        groups: [("group".to_owned(), group)].into(),
        next: NextIds { listener: 3, group: 2, backend: next_backend, ..NextIds::default() },
        ..ClusterState::empty("0".repeat(32), BucketKey([7; 16]), 16)
    }
}

/// Builds the cluster's tables, with a single next hop for all packets.
pub fn tables(cluster: &ClusterState, dst_mac: [u8; 6]) -> Arc<ForwardingTables> {
    let hop = NextHop { src_mac: holdfast_director::port::alias(0), dst_mac, mtu: 1500 };
    let everywhere = "0.0.0.0/0".parse().expect("the prefix is valid");
    let next_hops = Arc::new(NextHops::new(vec![(everywhere, Some(hop))]));
    Arc::new(ForwardingTables::build(cluster, ME, &|_| true, next_hops, None))
}
