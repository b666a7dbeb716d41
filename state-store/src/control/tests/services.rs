//! Tests the owners' services: addresses, drains, limits, and their independence of the configuration.

use std::collections::BTreeSet;

use holdfast_schema::cluster::{
    ClusterState, ServiceChange, ServiceCommand, ServiceName, ServiceSpec, lan_marker,
};
use holdfast_schema::config::{CheckType, ListenerProtocol, NoBackend, OwnerSpec, Value};
use holdfast_schema::format::Format;

use super::*;
use crate::codec::frames::history::SplitMix64;
use crate::control::services::checks::outside_grants;

const ANY: &str = "0.0.0.0";

fn owner(name: &str, pool: &str) -> OwnerSpec {
    let pool: Vec<Prefix> = pool.split(' ').map(|prefix| prefix.parse().unwrap()).collect();
    OwnerSpec { name: name.into(), vip_pool: pool.into(), ..Default::default() }
}

pub(super) fn granted() -> ClusterSpec {
    let owners = vec![owner("a", "192.0.2.0/30 2001:db8::/64"), owner("b", "192.0.2.8/31")];
    ClusterSpec { owners, ..spec() }
}

fn cluster() -> Cluster {
    let mut cluster = Cluster::new();
    cluster.configure(granted()).unwrap();
    cluster
}

pub(super) fn name(text: &str) -> ServiceName {
    let (owner, name) = text.split_once('/').unwrap();
    ServiceName { owner: owner.into(), name: name.into() }
}

/// Returns a service with the listener `l` and the group `g`. The group has a backend 10.9.1.N for each N in
/// `backends`.
pub(super) fn service(vip: &str, port: u16, backends: &[u8]) -> ServiceChange {
    let backend = |n: &u8| BackendSpec::new(format!("b{n}"), ([10, 9, 1, *n], 80).into());
    let spec = ServiceSpec {
        listeners: vec![ListenerSpec::new("l", vip.parse().unwrap(), port, Protocol::Tcp, "g")],
        groups: vec![GroupSpec {
            backends: backends.iter().map(backend).collect(),
            ..GroupSpec::new("g")
        }],
        ..Default::default()
    };
    ServiceChange { spec, expected_generation: None, preferred_vips: Vec::new() }
}

fn plain() -> ServiceChange {
    service(ANY, 80, &[1])
}

fn shared(port: u16) -> ServiceChange {
    let mut change = service(ANY, port, &[1]);
    change.spec.sharing_key = Some("key".into());
    change
}

impl Cluster {
    /// Returns the service's VIPs, or the refusal's message.
    fn put(&mut self, service: &str, change: ServiceChange) -> String {
        match self
            .propose(ControlCommand::Service(ServiceCommand::Put(name(service), change.into())))
        {
            Ok(_) => {
                format!("{:?}", self.record.cluster.services.get(&name(service)).unwrap().vips)
            }
            Err(refusal) => refusal.message,
        }
    }

    fn delete(&mut self, service: &str) {
        self.expect_done(ControlCommand::Service(ServiceCommand::Delete(name(service), None)));
    }
}

/// Returns a random command. If the configuration has no owners, the command usually restores the owners and their
/// pools.
pub(super) fn draw(rng: &mut SplitMix64, cluster: &ClusterState) -> ControlCommand {
    if cluster.spec.owners.is_empty() && !rng.once_in(4) {
        return ControlCommand::Configure {
            expected: cluster.revision,
            spec: granted().into(),
            force: None,
        };
    }
    let name = name(&format!("{}/s{}", rng.pick(&["a", "a", "b"]), rng.below(6)));
    let vip = rng.pick(&[ANY, ANY, "::", "192.0.2.1", "192.0.2.9"]);
    let mut change =
        service(vip, 80 + rng.below(3) as u16, rng.pick(&[&[][..], &[1], &[1, 2], &[3]]));
    change.spec.sharing_key = rng.once_in(2).then(|| "key".into());
    change.expected_generation = rng.once_in(8).then_some(0);
    ControlCommand::Service(match rng.below(8) {
        0 => ServiceCommand::Retire(cluster.departed_backends()),
        1 | 2 => ServiceCommand::Delete(name, None),
        _ => ServiceCommand::Put(name, change.into()),
    })
}

#[test]
fn random_commands_never_give_a_port_to_two_listeners() {
    let (mut cluster, mut rng) = (cluster(), SplitMix64(1));
    for _ in 0..2_000 {
        _ = cluster.propose(draw(&mut rng, &cluster.record.cluster));
        let state = &cluster.record.cluster;
        let fronts: BTreeSet<String> = state.listeners.values().map(|l| l.spec.front()).collect();
        assert_eq!(
            [fronts.len(), state.listeners.len(), state.groups.len()],
            [state.services.all.len() + 1; 3]
        );
    }
    assert!(cluster.record.cluster.services.version > 500);
    assert_eq!(cluster.record.cluster.revision, 2, "services create no revisions");
}

#[test]
fn pool_is_allocated_in_order_until_it_is_empty() {
    let mut cluster = cluster();
    let vips = ["a/1", "a/2", "a/1", "a/3", "a/4", "b/1"].map(|name| cluster.put(name, plain()));
    assert_eq!(vips, [1, 2, 1, 3, 0, 8].map(|n| format!("[192.0.2.{n}]")));
    assert_eq!(cluster.put("a/5", plain()), "the pool of owner a has no free IPv4 address");
    assert_eq!(
        cluster.put("b/2", service("::", 80, &[])),
        "the pool of owner b has no IPv6 address"
    );
    cluster.delete("a/2");
    assert_eq!(cluster.put("a/5", plain()), "[192.0.2.2]", "a draining service gives way");
}

#[test]
fn second_family_keeps_the_first_address_and_moves_with_it() {
    let (mut cluster, mut dual) = (cluster(), plain());
    cluster.put("a/s", service("192.0.2.3", 80, &[1]));
    dual.spec.listeners.push(ListenerSpec::new(
        "l6",
        "::".parse().unwrap(),
        80,
        Protocol::Tcp,
        "g6",
    ));
    dual.spec.groups.push(GroupSpec::new("g6"));
    assert_eq!(cluster.put("a/s", dual), "[192.0.2.3, 2001:db8::1]");
    let groups =
        holdfast_schema::config::AddressGroup::partition(cluster.record.cluster.all_listeners());
    assert_eq!(groups[0].vips.len(), 2);
}

#[test]
fn requested_address_must_be_free_but_preferred_one_need_not() {
    let mut cluster = cluster();
    let preferring = || ServiceChange { preferred_vips: vec![[192, 0, 2, 3].into()], ..plain() };
    assert_eq!(cluster.put("a/1", preferring()), "[192.0.2.3]");
    assert_eq!(cluster.put("a/2", preferring()), "[192.0.2.1]");
    assert_eq!(cluster.put("a/2", service("192.0.2.3", 81, &[])), "service a/1 uses 192.0.2.3");
    assert!(cluster.put("a/2", service("192.0.2.8", 80, &[])).contains("not a usable address"));
}

#[test]
fn sharing_needs_the_same_owner_and_key_and_other_ports() {
    let mut cluster = cluster();
    assert_eq!(
        [cluster.put("a/1", shared(80)), cluster.put("a/2", shared(81))],
        ["[192.0.2.1]"; 2]
    );
    assert_eq!(cluster.put("a/3", shared(80)), "service a/1 uses tcp port 80 of 192.0.2.1");
    assert_eq!(cluster.put("b/1", shared(82)), "[192.0.2.8]");
    assert_eq!(cluster.put("a/2", service(ANY, 81, &[1])), "[192.0.2.2]");
}

#[test]
fn lan_pool_omits_the_broadcast_address_and_the_directors() {
    let mut cluster = Cluster::new();
    let connected = &mut cluster.record.cluster.members.values_mut().next().unwrap().connected;
    connected.extend([lan_marker(), "10.0.1.1/32".parse().unwrap()]);
    let with_pool = |pool| ClusterSpec {
        lip_pool: vec!["10.0.1.16/28".parse().unwrap()],
        owners: vec![owner("a", pool)],
        ..Default::default()
    };
    for (pool, cause) in
        [("10.0.1.0/30", "an address of director"), ("10.0.2.0/30", "is not in a subnet")]
    {
        assert!(cluster.configure(with_pool(pool)).unwrap_err().message.contains(cause));
    }
    cluster.configure(with_pool("10.0.1.254/31")).unwrap();
    assert_eq!(cluster.put("a/1", plain()), "[10.0.1.254]");
    assert!(cluster.put("a/2", plain()).contains("no free"));
}

#[test]
fn former_lip_becomes_no_vip_during_its_quarantine() {
    let mut cluster = Cluster::new();
    for (lips, vips) in [("192.0.2.2/31", "192.0.2.8/31"), ("192.0.2.8/31", "192.0.2.2/31")] {
        let (lip_pool, owners) = (vec![lips.parse().unwrap()], vec![owner("a", vips)]);
        cluster.configure(ClusterSpec { lip_pool, owners, ..Default::default() }).unwrap();
    }
    assert!(cluster.put("a/1", plain()).contains("no free"));
}

#[test]
fn omitted_backend_drains_and_keeps_its_id_when_it_returns() {
    let mut cluster = cluster();
    let backends = |cluster: &Cluster| cluster.record.cluster.groups["a:s:g"].backends.clone();
    cluster.put("a/s", service(ANY, 80, &[1, 2]));
    let before = backends(&cluster);
    cluster.put("a/s", service(ANY, 80, &[]));
    let departed = backends(&cluster)["departed@10.9.1.1:80"].clone();
    assert_eq!((departed.id, departed.spec.draining), (before["b1"].id, true));
    assert_eq!(departed.spec.drain_deadline_ms, Some(30_000));
    assert_eq!(GroupSpec::default().health_of(&departed.spec).fall, 1);
    let idle = cluster.record.cluster.departed_backends();
    cluster.put("a/s", plain());
    cluster.expect_done(ControlCommand::Service(ServiceCommand::Retire(idle)));
    assert_eq!(Vec::from_iter(backends(&cluster).values()), [&before["b1"]]);

    let mut udp = service(ANY, 80, &[2]);
    udp.spec.listeners = vec![ListenerSpec::new("l", ANY.parse().unwrap(), 53, Protocol::Udp, "g")];
    cluster.put("a/s", udp);
    assert_eq!(backends(&cluster)["departed@10.9.1.1:80"].spec.drain_deadline_ms, Some(0));
}

#[test]
fn deleted_service_rejects_clients_until_it_has_drained() {
    let mut cluster = cluster();
    let before = cluster.record.cluster.clone();
    cluster.put("a/s", plain());
    let id = cluster.record.cluster.listeners["a:s:l"].id;
    cluster.delete("a/s");
    let draining = &cluster.record.cluster.listeners["a:s:l"];
    assert_eq!((draining.id, draining.spec.options.no_backend), (id, NoBackend::Reject));
    let idle = cluster.record.cluster.departed_backends();
    cluster.expect_done(ControlCommand::Service(ServiceCommand::Retire(idle)));
    let after = cluster.record.cluster;
    assert_eq!((after.listeners, after.groups), (before.listeners, before.groups));
}

#[test]
fn outdated_generation_is_refused_also_after_deletion() {
    let mut cluster = cluster();
    let based = |generation| ServiceChange { expected_generation: Some(generation), ..plain() };
    cluster.put("a/s", based(0));
    assert_eq!(cluster.put("a/s", based(0)), "service a/s has generation 1, not 0");
    cluster.delete("a/s");
    cluster.put("a/s", based(0));
    assert_eq!(cluster.put("a/s", based(1)), "service a/s has generation 3, not 1");
    let delete = ControlCommand::Service(ServiceCommand::Delete(name("a/s"), Some(1)));
    cluster.expect_refused(RefusalCode::RevisionConflict, delete);
}

#[test]
fn configuration_neither_removes_nor_breaks_services() {
    let mut cluster = cluster();
    cluster.put("a/s", plain());
    let before = cluster.record.cluster.clone();
    cluster.configure(spec()).unwrap();
    let after = &cluster.record.cluster;
    assert_eq!((&after.listeners, &after.groups), (&before.listeners, &before.groups));
    assert_eq!(outside_grants(after, &after.spec).count(), 1);
    assert_eq!(cluster.put("a/s", plain()), "the configuration has no owner \"a\"");
    let changes: [fn(&mut ClusterSpec); 4] = [
        |spec| *spec = ClusterSpec::default(),
        |spec| spec.listeners[0].vip = [192, 0, 2, 1].into(),
        |spec| spec.listeners[0].vip = [10, 9, 1, 1].into(),
        |spec| spec.owners = vec![owner("c", "192.0.2.0/30")],
    ];
    for change in changes {
        let mut spec = spec();
        change(&mut spec);
        assert!(
            cluster.configure(spec).unwrap_err().message.contains("conflicts with service a/s")
        );
    }
}

#[test]
fn services_together_have_a_size_limit() {
    let mut cluster = cluster();
    let large = |port| {
        let mut change = shared(port);
        change.spec.groups[0].health.check = holdfast_schema::config::HealthCheck {
            path: "/".repeat(1_000_000),
            ..holdfast_schema::config::HealthCheck::new(holdfast_schema::config::CheckType::Http)
        };
        change
    };
    let results = Vec::from_iter((1..=9).map(|n| cluster.put(&format!("a/s{n}"), large(n))));
    assert!(results[..8].iter().all(|vips| vips.starts_with('[')), "{results:?}");
    assert_eq!(results[8], "the owners' services would exceed 8 MiB");
}

#[test]
fn service_beyond_its_grant_is_refused() {
    let (mut cluster, mut spec) = (Cluster::new(), granted());
    spec.owners[0].max_listeners = 1;
    spec.owners[0].backend_subnets = vec!["10.9.1.0/24".parse().unwrap()].into();
    cluster.configure(spec).unwrap();
    let mut refuses = |cause: &str, edit: fn(&mut ServiceSpec)| {
        let mut change = plain();
        edit(&mut change.spec);
        let message = cluster.put("a/s", change);
        assert!(message.contains(cause), "{message}");
    };
    refuses("may have 1", |s| s.listeners.push(s.listeners[0].clone()));
    refuses("`backend-subnets`", |s| s.groups[0].backends[0].address = address(5));
    refuses("is a VIP", |s| s.groups[0].backends[0].address.set_ip([192, 0, 2, 9].into()));
    refuses("does not exist", |s| s.listeners[0].group = "web".into());
    refuses("a name has", |s| s.listeners[0].name = "x:y".into());
    refuses("one line", |s| s.origin = "a\nb".into());
    refuses("not in a subnet", |s| s.listeners[0].mode = ForwardingMode::DsrL2);
    refuses("`https`", |s| s.listeners[0].protocol = ListenerProtocol::Https);
    refuses("`program`", |s| s.groups[0].health.check.kind = CheckType::Program);
    refuses("`password-file`", |s| {
        let keys = [("type", "redis"), ("password-file", "db")];
        s.groups[0].backends[0].health =
            keys.map(|(key, v)| (key.to_owned(), Value::text(v))).into();
    });
}

#[test]
fn departed_backends_have_their_own_limit() {
    let mut cluster = cluster();
    let large = |port| {
        let backend = |n: u16| {
            BackendSpec::new(n.to_string(), ([10, 8, (n >> 8) as u8, n as u8], port).into())
        };
        let mut change = plain();
        change.spec.groups[0].backends = (0..5_000).map(backend).collect();
        change
    };
    assert_eq!([cluster.put("a/s", large(80)), cluster.put("a/s", large(81))], ["[192.0.2.1]"; 2]);
    assert!(cluster.put("a/t", large(81)).contains("10002 backends"));
    assert_eq!(cluster.put("a/s", large(82)), "[192.0.2.1]");
    assert!(cluster.put("a/s", large(83)).contains("10000 departed"));
}

#[test]
fn grant_needs_format_8() {
    let mut cluster = Cluster::new();
    cluster.record.cluster.format = Format::SEVENTH;
    assert!(cluster.configure(granted()).unwrap_err().message.contains("needs format 8"));
}

#[test]
fn next_hop_cannot_divert_another_owners_backend() {
    let (mut cluster, mut spec) = (cluster(), granted());
    let through = |via: [u8; 4], backend| {
        let mut change = service(ANY, 80, &[backend]);
        change.spec.groups[0].backends[0].via = Some(via.into());
        change
    };
    let subnets = |text: &str| Vec::from_iter(text.split(' ').map(|p| p.parse().unwrap())).into();
    spec.owners[0].backend_subnets = subnets("10.9.0.0/24 10.9.1.0/24");
    for (others, via, is_accepted) in [
        ("10.9.0.0/16", [10, 9, 0, 1], false),
        ("10.9.0.0/24", [10, 9, 2, 1], false),
        ("10.9.0.0/24", [10, 9, 0, 1], true),
    ] {
        spec.owners[1].backend_subnets = subnets(others);
        cluster.configure(spec.clone()).unwrap();
        assert_eq!(!cluster.put("a/s", through(via, 1)).contains("`via`"), is_accepted);
    }
    // The departed backend keeps its next hop, until another backend takes its address.
    let hop = |cluster: &Cluster| cluster.record.cluster.next_hops()[&[10, 9, 1, 1].into()];
    cluster.put("a/s", through([10, 9, 0, 2], 2));
    assert_eq!(hop(&cluster).to_string(), "10.9.0.1");
    cluster.put("a/r", through([10, 9, 0, 3], 1));
    assert_eq!(hop(&cluster).to_string(), "10.9.0.3");
}
