//! Builds a small cluster state and its forwarding tables for tests.

use std::collections::BTreeMap;
use std::sync::Arc;

use holdfast_schema::bucket::BucketKey;
use holdfast_schema::cluster::{
    Backend, BackendId, ClusterState, DirectorId, Group, GroupId, LipAssignment, Listener,
    ListenerId, Member, MemberState, NextIds, ReplicaId,
};
use holdfast_schema::config::{BackendSpec, GroupSpec, HealthSpec, ListenerSpec};
use holdfast_schema::flow::Protocol;

use super::{ForwardingTables, NextHops};

pub(crate) const VIP: &str = "203.0.113.10";

pub(crate) fn member(id: u32) -> Member {
    Member {
        id: DirectorId(id),
        name: format!("d{id}"),
        address: format!("10.0.0.{id}:7000").parse().unwrap(),
        replica: ReplicaId(u64::from(id)),
        incarnation: 1,
        state: MemberState::Active,
        down: false,
        unclean: false,
        key_fingerprint: [0; 32],
        connected: Vec::new(),
    }
}

/// A cluster of two directors with two local IPs (LIPs) each, and one listener (ID 1, TCP port 80) whose backends have
/// the given weights. Backend IDs start at 1.
pub(crate) fn cluster(weights: &[u16]) -> ClusterState {
    let backends: BTreeMap<String, Backend> = weights
        .iter()
        .zip(1u32..)
        .map(|(weight, id)| {
            let name = format!("b{id}");
            let [_, _, high, low] = id.to_be_bytes();
            let address = format!("198.51.{high}.{low}:8080").parse().unwrap();
            let spec = BackendSpec {
                name: name.clone(),
                address,
                weight: *weight,
                draining: false,
                ..Default::default()
            };
            (name, Backend { id: BackendId(id), spec: spec.into() })
        })
        .collect();
    let group = GroupSpec {
        name: "web".into(),
        health: HealthSpec::default(),
        backends: backends.values().map(|b| (*b.spec).clone()).collect(),
        ..Default::default()
    };
    let listener = ListenerSpec::new("http", VIP.parse().unwrap(), 80, Protocol::Tcp, "web");
    let lips = (1..=4).map(|n: u32| {
        let lip = LipAssignment { owner: Some(DirectorId(n.div_ceil(2))), quarantined: false };
        (format!("192.0.2.{n}").parse().unwrap(), lip)
    });
    ClusterState {
        members: [1, 2].into_iter().map(|id| (DirectorId(id), member(id))).collect(),
        lips: lips.collect(),
        listeners: [("http".into(), Listener { id: ListenerId(1), spec: listener })].into(),
        groups: [("web".into(), Group { id: GroupId(1), spec: group, backends: backends.into() })]
            .into(),
        next: NextIds {
            listener: 2,
            group: 2,
            backend: 1 + weights.len() as u32,
            ..NextIds::default()
        },
        ..ClusterState::empty("0".repeat(32), BucketKey([9; 16]), 16)
    }
}

pub(crate) fn tables(cluster: &ClusterState, own_id: u32) -> ForwardingTables {
    ForwardingTables::build(
        cluster,
        DirectorId(own_id),
        &|_| true,
        Arc::new(NextHops::default()),
        None,
    )
}
