//! Builds the cluster's configuration from the commands that operators and directors would submit.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use holdfast_schema::bucket::BucketKey;
use holdfast_schema::cluster::{
    AccessCommand, ControlCommand, ControlOutcome, DirectorId, Grant, JoinSlot, PlacementCommand,
    RequestId, Role,
};
use holdfast_schema::config::{
    BackendSpec, CheckType, ClientAddress, ClusterSpec, GroupSpec, HealthCheck, HealthSpec,
    ListenerOptions, ListenerSpec, NewUdp, ReplicateAfter, SynCookies, UnknownSession,
};
use holdfast_schema::flow::Protocol;
use holdfast_schema::prefix::Prefix;
use holdfast_schema::session::ForwardingMode;
use holdfast_state_store::codec::disk::ControlRecord;
use holdfast_state_store::codec::wire::{ControlEntry, Proposal};
use holdfast_state_store::control::{self, InitParams};

use super::forwarding::{Family, canonical_ip};
use super::{Plan, Without};
use crate::rng::Rng;

/// Whether this is a client's address, as opposed to a spoofed one.
pub fn is_client(addr: Ipv4Addr) -> bool {
    addr.octets()[0] == 198
}

/// Whether this is a source address of a flood.
pub fn is_attacker(addr: Ipv4Addr) -> bool {
    addr.octets()[0] == 100
}

/// The index of the backend that has this address. Backends are numbered from 0.
pub fn backend_at(addr: Ipv4Addr) -> Option<u32> {
    match addr.octets() {
        [10, 1, 0, n] => u32::from(n).checked_sub(1),
        _ => None,
    }
}

/// Builds the configuration. The backends in `draining` get no new sessions.
pub fn spec(plan: &Plan, draining: &[u32]) -> ClusterSpec {
    let persistence = plan.scheduling.persistence;
    let prefix = |family, bits: u8| {
        persistence.filter(|_| plan.forwarding.clients == family).map(|p| bits - p.host_bits)
    };
    let listener = |name: &str, at: SocketAddr, protocol: Protocol, idle_timeout_ms| ListenerSpec {
        name: name.to_owned(),
        vip: at.ip(),
        port: at.port(),
        protocol: protocol.into(),
        mode: plan.forwarding.mode,
        group: "backends".to_owned(),
        replicate_after: ReplicateAfter::Millis(plan.replicate_after_ms),
        idle_timeout_ms,
        unknown_session: if plan.resets_unknown {
            UnknownSession::Reset
        } else {
            UnknownSession::Drop
        },
        new_udp: if plan.udp_queries { NewUdp::Ask } else { NewUdp::Schedule },
        options: ListenerOptions {
            client_address: match protocol {
                Protocol::Tcp => plan.client_address,
                Protocol::Udp => ClientAddress::None,
            },
            syn_cookies: match protocol {
                Protocol::Tcp => plan.syn_cookies,
                Protocol::Udp => SynCookies::default(),
            },
            retries: plan.retries.filter(|_| protocol == Protocol::Tcp),
            tunnel: plan.forwarding.tunnel,
            scheduler: plan.scheduling.scheduler(protocol),
            persistence_ms: persistence.map(|p| p.timeout_ms),
            persistence_prefix: prefix(Family::V4, 32),
            persistence_prefix6: prefix(Family::V6, 128),
            persistence_table: persistence.filter(|p| p.shared).map(|_| "both".to_owned()),
            ..Default::default()
        },
        ..Default::default()
    };
    let backends = (0..plan.backends).map(|n| BackendSpec {
        name: format!("b{n}"),
        address: plan.forwarding.backend(n),
        weight: plan.scheduling.weights.get(n as usize).copied().unwrap_or(1),
        draining: draining.contains(&n),
        ..Default::default()
    });
    ClusterSpec {
        sites: Default::default(),
        lip_pool: vec![subnet(plan.forwarding.backends, Ipv4Addr::new(10, 9, 0, 0), 26)],
        lips_per_director: plan.lips,
        owners: Vec::new(),
        session_copies: plan.placement.as_ref().map(|p| p.copies).unwrap_or_default(),
        listeners: vec![
            listener("tcp", plan.forwarding.tcp(), Protocol::Tcp, plan.idle_timeout_ms),
            listener("udp", plan.udp_listener(), Protocol::Udp, plan.udp_idle_timeout_ms),
        ]
        .into(),
        groups: vec![GroupSpec {
            name: "backends".to_owned(),
            health: HealthSpec {
                check: HealthCheck::new(CheckType::None),
                ..HealthSpec::default()
            },
            backends: backends.collect(),
            ..Default::default()
        }],
    }
}

/// The subnet in `family` that corresponds to an IPv4 address and prefix length.
fn subnet(family: Family, canonical_address: Ipv4Addr, length: u8) -> Prefix {
    let length = if family == Family::V6 { 96 + length } else { length };
    Prefix::new(family.address(canonical_address), length).expect("valid prefix")
}

/// The directors' directly connected subnets.
fn connected(plan: &Plan) -> Vec<Prefix> {
    match plan.forwarding.mode {
        ForwardingMode::DsrL2 => {
            vec![subnet(plan.forwarding.backends, Ipv4Addr::new(10, 1, 0, 0), 24)]
        }
        _ => Vec::new(),
    }
}

/// The peer address of the machine with this number.
pub fn address(n: u32) -> SocketAddr {
    (Ipv4Addr::new(10, 0, n as u8, 1), 7000).into()
}

/// The number of tokens in a cluster on a LAN.
pub const TOKENS: u32 = 8;

/// The name of the token with this number.
pub fn token_name(number: u32) -> String {
    format!("t{number}")
}

/// The names of the cluster's initial tokens.
pub fn tokens(plan: &Plan) -> impl Iterator<Item = String> + use<> {
    (0..if plan.lan.is_some() { TOKENS } else { 0 }).map(token_name)
}

/// Applies a command to an initial cluster state.
pub fn apply(record: &mut ControlRecord, command: ControlCommand) {
    let request = RequestId(record.cluster.requests.len() as u128 + 1);
    let proposal = Box::new(Proposal { request, command, incarnation: 0 });
    let applied = control::apply(record, &ControlEntry::Command(proposal));
    assert!(matches!(applied.outcome, ControlOutcome::Done { .. }), "{:?}", applied.outcome);
}

/// The commands with which the machine with this number joins.
pub fn join(n: u32, connected: Vec<Prefix>) -> [ControlCommand; 2] {
    let (name, secret_hash) = (format!("d{n}"), [n as u8; 32]);
    let slot = JoinSlot { secret_hash, expires_at_s: 1_000 };
    [
        ControlCommand::IssueToken { name: name.clone(), slot, now_s: 0 },
        ControlCommand::Join {
            name,
            secret_hash,
            address: address(n),
            key_fingerprint: [n as u8; 32],
            connected,
        },
    ]
}

/// The initial cluster state, with all members joined and the configuration applied.
pub fn record(plan: &Plan) -> ControlRecord {
    let mut rng = Rng::new(plan.seed, "cluster");
    let mut record = control::init_cluster(InitParams {
        cluster_id: "0123456789abcdef0123456789abcdef".to_owned(),
        bucket_key: BucketKey(
            (u128::from(rng.draw()) << 64 | u128::from(rng.draw())).to_be_bytes(),
        ),
        shards: plan.shards,
        ca_certificate: String::new(),
        ca_key: String::new(),
        name: "d1".to_owned(),
        address: address(1),
        key_fingerprint: [1; 32],
        connected: connected(plan),
    });
    record.cluster.format = plan.format;
    let mut apply_command = |command| apply(&mut record, command);
    (2..=plan.directors).flat_map(|n| join(n, connected(plan))).for_each(&mut apply_command);
    let known = plan.placement.iter().filter(|_| plan.without != Some(Without::FailureDomains));
    for (id, domain) in (1..).zip(known.flat_map(|placement| &placement.domains)) {
        let (director, domain) = (DirectorId(id), Some(format!("rack-{domain}")));
        apply_command(ControlCommand::Placement(PlacementCommand::SetDomain { director, domain }));
    }
    for name in tokens(plan) {
        let grant = Grant {
            role: Role::Viewer,
            secret_hash: [0; 32],
            groups: Default::default(),
            expires_at_s: None,
            owner: None,
        };
        apply_command(ControlCommand::Access(AccessCommand::Add { name, grant }));
    }
    let spec = Box::new(spec(plan, &[]));
    apply_command(ControlCommand::Configure { expected: 1, spec, force: None });
    record
}

/// Maps each LIP to its owner.
pub fn lip_owners(record: &ControlRecord) -> BTreeMap<Ipv4Addr, u32> {
    let lips = record.cluster.lips.iter();
    lips.filter_map(|(lip, assignment)| Some((canonical_ip(*lip), assignment.owner?.0))).collect()
}

/// Returns one LIP of each director. The router uses these LIPs as next hops for replies that are addressed to clients.
pub fn reply_next_hops(plan: &Plan, record: &ControlRecord) -> Vec<IpAddr> {
    let first: BTreeMap<u32, Ipv4Addr> =
        lip_owners(record).into_iter().rev().map(|(lip, owner)| (owner, lip)).collect();
    first.into_values().map(|lip| plan.forwarding.backends.address(lip)).collect()
}
