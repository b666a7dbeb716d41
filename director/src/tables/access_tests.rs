//! Tests access lists and the sources of `dnat` replies against a reference model that reads the configuration
//! directly. The tests of the XDP program use the same model.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;

use holdfast_schema::cluster::{
    Backend, BackendId, ClusterState, DirectorId, Group, GroupId, Listener, ListenerId,
};
use holdfast_schema::config::{BackendSpec, GroupSpec, ListenerSpec, NumberSet};
use holdfast_schema::flow::{FlowKey, Protocol};
use holdfast_schema::prefix::{Prefix, PrefixList};
use holdfast_schema::session::ForwardingMode;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use super::{ForwardingTables, fixture};

/// Ports at and around the edges of aligned blocks and of the port space.
const PORTS: [u16; 14] =
    [1, 2, 3, 79, 80, 81, 255, 256, 1_000, 1_001, 32_767, 32_768, 65_534, 65_535];
const PROTOCOLS: [Protocol; 2] = [Protocol::Tcp, Protocol::Udp];

fn host(number: u8, is_v6: bool) -> IpAddr {
    if is_v6 {
        [0x2001, 0xdb8, 0, 0, 0, 0, 0, number.into()].into()
    } else {
        [203, 0, 113, number].into()
    }
}

/// Returns one of few addresses, including the lowest and the highest, so that random prefixes nest and touch.
fn client(rng: &mut SmallRng, is_v6: bool) -> IpAddr {
    let variable = if is_v6 { 3 << 126 | 1 << 64 | 1 << 63 | 3 } else { 3 << 30 | 1 << 16 | 3 };
    let bits = rng.random::<u128>() & variable ^ if rng.random() { u128::MAX } else { 0 };
    if is_v6 { Ipv6Addr::from(bits).into() } else { Ipv4Addr::from(bits as u32).into() }
}

fn list(rng: &mut SmallRng) -> Vec<Prefix> {
    let length = *[0, 0, 2, 20].choose(rng).unwrap();
    let prefix = |_| {
        let is_v6 = rng.random();
        let lengths = [0, 1, 2, 15, 16, 30, 31, 32, 64, 65, 127, 128];
        Prefix::containing(client(rng, is_v6), *lengths.choose(rng).unwrap())
    };
    (0..length).map(prefix).collect()
}

/// A cluster with two VIPs, whose listeners have random ports, modes and lists. Its three groups share backends.
pub(crate) fn random_cluster(rng: &mut SmallRng) -> ClusterState {
    let mut cluster = fixture::cluster(&[]);
    cluster.listeners.clear();
    for id in 1..4 {
        let backend = |n: u32| {
            let address = (host(rng.random_range(10..13), n > 1), *[0, 0, 80].choose(rng).unwrap());
            let spec = BackendSpec::new(format!("b{n}"), SocketAddr::from(address));
            (spec.name.clone(), Backend { id: BackendId(id * 4 + n), spec: spec.into() })
        };
        let spec = GroupSpec::new(format!("g{id}"));
        let backends = (0..4).map(backend).collect();
        cluster.groups.insert(spec.name.clone(), Group { id: GroupId(id), spec, backends });
    }
    for (is_v6, protocol) in [false, true].into_iter().flat_map(|v6| PROTOCOLS.map(|p| (v6, p))) {
        let mut edges: Vec<u16> = PORTS.sample(rng, 6).copied().collect();
        edges.sort_unstable();
        let several = match rng.random_range(0..4) {
            0 => vec![vec![1..=65_535]],
            _ => vec![vec![edges[0]..=edges[1], edges[4]..=edges[5]], vec![edges[2]..=edges[3]]],
        };
        let several =
            several.into_iter().map(NumberSet::new).map(|set| (set.clone().unwrap().first(), set));
        let single: Vec<_> = PORTS.sample(rng, 3).map(|port| (*port, None)).collect();
        for (port, ports) in several.chain(single) {
            // A listener never changes its VIP, so each VIP has its own IDs.
            let id = ListenerId(cluster.listeners.len() as u32 + if is_v6 { 100 } else { 1 });
            let name = format!("l{}", id.0);
            let group = format!("g{}", rng.random_range(1..4));
            let mut spec = ListenerSpec::new(&name, host(1, is_v6), port, protocol, group);
            let allow = list(rng);
            let mut deny = list(rng);
            deny.retain(|prefix| !allow.contains(prefix));
            (spec.options.allow, spec.options.deny) = (allow.into(), deny.into());
            spec.options.ports = ports;
            spec.options.backend_port = PORTS.choose(rng).copied().filter(|_| rng.random_bool(0.3));
            if rng.random_bool(0.2) {
                spec.mode = ForwardingMode::Dnat;
            }
            cluster.listeners.insert(name, Listener { id, spec });
        }
    }
    cluster
}

/// The key of a packet from a client to a VIP.
pub(crate) fn random_request(rng: &mut SmallRng) -> FlowKey {
    let is_v6 = rng.random();
    let protocol = *PROTOCOLS.choose(rng).unwrap();
    let vip = (host(1, is_v6), *PORTS.choose(rng).unwrap());
    FlowKey::new(protocol, (client(rng, is_v6), 40_000).into(), vip.into())
}

/// The key of a packet from a possible backend to a client.
pub(crate) fn random_reply(rng: &mut SmallRng) -> FlowKey {
    let is_v6 = rng.random();
    let protocol = *PROTOCOLS.choose(rng).unwrap();
    let backend = (host(rng.random_range(10..14), is_v6), *PORTS.choose(rng).unwrap());
    FlowKey::new(protocol, backend.into(), (host(99, is_v6), 40_000).into())
}

/// The listener that denies a packet, according to the model.
pub(crate) fn denied_by(cluster: &ClusterState, key: &FlowKey) -> Option<ListenerId> {
    let receives = |Listener { spec, .. }: &&Listener| {
        (spec.vip, spec.transport()) == (key.dst.to_ip(), key.protocol)
            && spec.ports().contains(key.dst_port)
    };
    let listener = cluster
        .listeners
        .values()
        .filter(receives)
        .min_by_key(|l| l.spec.options.ports.is_some())?;
    let longest = |list: &PrefixList| {
        list.iter().filter(|prefix| prefix.contains(key.src.to_ip())).map(Prefix::length).max()
    };
    let options = &listener.spec.options;
    let denied = match (longest(&options.allow), longest(&options.deny)) {
        (None, None) => !options.allow.is_empty(),
        (allow, deny) => deny > allow,
    };
    denied.then_some(listener.id)
}

/// Whether a packet comes from a backend of a `dnat` listener, according to the model.
pub(crate) fn is_dnat_reply(cluster: &ClusterState, key: &FlowKey) -> bool {
    let listeners = cluster.listeners.values().map(|listener| &listener.spec);
    let mut listeners =
        listeners.filter(|l| (l.mode, l.transport()) == (ForwardingMode::Dnat, key.protocol));
    listeners.any(|listener| {
        let mut backends =
            cluster.groups[&listener.group].backends.values().map(|b| b.spec.address);
        backends.any(|to| {
            to.ip() == key.src.to_ip() && listener.backend_ports(to).contains(key.src_port)
        })
    })
}

pub(crate) fn build(
    cluster: &ClusterState,
    previous: Option<&ForwardingTables>,
) -> ForwardingTables {
    ForwardingTables::build(cluster, DirectorId(1), &|_| false, Arc::default(), previous)
}

#[test]
fn random_lists_and_sources_match_the_model() {
    let rng = &mut SmallRng::seed_from_u64(1);
    let mut previous = None;
    let mut denied = 0;
    let mut replies = 0;
    for _ in 0..200 {
        let cluster = random_cluster(rng);
        let tables = build(&cluster, previous.as_ref());
        for _ in 0..200 {
            let key = random_request(rng);
            let found = tables.access().denying(&key).map(|list| list.listener);
            assert_eq!(found, denied_by(&cluster, &key), "{key:?}");
            denied += u32::from(found.is_some());
            let key = random_reply(rng);
            let found = tables.is_dnat_source(&key.src, key.src_port, key.protocol);
            assert_eq!(found, is_dnat_reply(&cluster, &key), "{key:?}");
            replies += u32::from(found);
        }
        previous = Some(tables);
    }
    assert!([denied, replies].iter().all(|n| (2_000..38_000).contains(n)), "{denied}, {replies}");
}

#[test]
fn rebuild_compiles_only_changed_lists() {
    let with_list = |prefix: &str| {
        let mut cluster = fixture::cluster(&[1]);
        let deny = vec![prefix.parse().unwrap()].into();
        cluster.listeners.get_mut("http").unwrap().spec.options.deny = deny;
        cluster
    };
    let ids = |tables: &ForwardingTables| {
        let (_, filter) = tables.access().filters().next().unwrap();
        [filter.id, filter.ranges[0].list.id]
    };
    let first = build(&with_list("10.0.0.0/8"), None);
    let same = build(&with_list("10.0.0.0/8"), Some(&first));
    assert_eq!((ids(&same), same.entry_version), (ids(&first), first.entry_version));
    let changed = build(&with_list("10.0.0.0/9"), Some(&same));
    assert!(ids(&changed).iter().zip(ids(&same)).all(|(new, old)| *new != old));
}
