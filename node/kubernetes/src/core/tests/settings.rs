//! Tests the mapping of fields and annotations.

use holdfast_schema::config::keys::{HEALTH, LISTENER};
use holdfast_schema::config::{CheckType, ClientAddress, Scheduler};
use holdfast_schema::session::ForwardingMode::{DsrL2, FullNat};
use serde_json::{Value, json};

use super::world::{World, local, port, prefixes};
use crate::core::mapping::annotations::PERMITTED;
use crate::core::notice::Reason;
use crate::core::objects::Kind;

fn dns() -> Value {
    json!({ "ports": [port("tcp", "TCP", 53), port("udp", "UDP", 53)] })
}

fn dual_stack(policy: &str) -> Value {
    json!({ "ipFamilies": ["IPv6", "IPv4"], "ipFamilyPolicy": policy })
}

#[test]
fn default_service_uses_node_ports() {
    let mut world = World::with(dns());
    world.pods("n1");
    let spec = world.spec();
    let listeners: Vec<_> =
        spec.listeners.iter().map(|l| (&*l.name, l.mode, l.options.backend_port)).collect();
    assert_eq!(
        listeners,
        [("tcp-53-v4", FullNat, Some(30053)), ("udp-53-v4", FullNat, Some(30053))]
    );
    assert_eq!(spec.groups[0].health.check.port, Some(10256));
    assert_eq!(world.backends(), "n1 n2 n3 | n1 n2 n3");
    assert_eq!(world.status("web"), "198.18.0.1 Proxy");
}

#[test]
fn local_policy_keeps_the_clients_address() {
    let mut world = World::with(local());
    world.edit(json!({ "allocateLoadBalancerNodePorts": false }));
    let check = &world.spec().groups[0].health.check;
    assert_eq!(
        (world.spec().listeners[0].mode, check.port, check.skip_vip_check),
        (DsrL2, Some(32000), true)
    );
    assert_eq!(world.status("web"), "198.18.0.1 VIP");
}

#[test]
fn distant_nodes_get_full_nat_and_warnings() {
    let mut world = World::new();
    world.node("n4", "10.9.0.4");
    world.create("web", local());
    world.pods("n1 n4");
    world.edit(json!({ "sessionAffinity": "ClientIP" }));
    assert_eq!(world.status("web"), "198.18.0.1 Proxy");
    assert_eq!(world.backends(), "n1 n4");
    assert_eq!(world.warnings(), [Reason::ClientAddressHidden, Reason::AffinityLimited]);
}

#[test]
fn direct_return_lasts_while_a_pod_is_adjacent() {
    let mut world = World::with(local());
    world.node("n4", "10.9.0.4");
    world.pods("n1 n4");
    assert_eq!((world.spec().listeners[0].mode, &*world.backends()), (DsrL2, "n1"));
    assert_eq!(world.warnings(), [Reason::NodesUnusable]);
    world.pods("n4");
    assert_eq!((world.spec().listeners[0].mode, &*world.backends()), (FullNat, "n4"));
}

#[test]
fn proxy_header_selects_ip_mode_proxy() {
    let mut world = World::with(local());
    world.annotate("client-address", "proxy-v2");
    assert_eq!(world.status("web"), "198.18.0.1 Proxy");
    assert_eq!(world.warnings(), []);
}

#[test]
fn affinity_shows_clients_to_kube_proxy() {
    let mut world = World::with(dns());
    world.edit(json!({ "sessionAffinity": "ClientIP", "sessionAffinityConfig": { "clientIP": { "timeoutSeconds": 60 } } }));
    world.wait(2);
    for l in &world.spec().listeners {
        assert_eq!(
            (l.mode, l.options.persistence_ms, l.persistence_table()),
            (DsrL2, Some(60_000), Some("clients"))
        );
    }
    world.edit(json!({ "sessionAffinity": "None" }));
    assert_eq!(world.spec().listeners[0].persistence_table(), None);
}

#[test]
fn ranges_of_one_family_close_the_other() {
    let mut world = World::with(dual_stack("RequireDualStack"));
    assert_eq!(world.status("web"), "2001:db8:1::1 Proxy 198.18.0.1 Proxy");
    let allows = |world: &World, list| {
        world.spec().listeners.iter().all(|l| *l.options.allow == prefixes(list))
    };
    let legacy =
        json!({ "service.beta.kubernetes.io/load-balancer-source-ranges": "10.0.0.0/8, fd00::/8" });
    world.patch(Kind::Service, "web", json!({ "metadata": { "annotations": legacy } }));
    assert!(allows(&world, "10.0.0.0/8 fd00::/8"));
    world.edit(json!({ "loadBalancerSourceRanges": [" 192.0.2.7/24 "] }));
    assert!(allows(&world, "192.0.2.0/24"));
    world.edit(json!({ "loadBalancerSourceRanges": ["010.0.0.0/8"] }));
    assert!(allows(&world, "192.0.2.0/24"));
    assert_eq!(world.warnings(), [Reason::InvalidSettings]);
}

#[test]
fn preferred_dual_stack_follows_the_pool() {
    let mut world = World::new();
    let ipv6 = world.owner.vip_pool.pop();
    world.list_services();
    world.create("web", dual_stack("PreferDualStack"));
    world.create("strict", dual_stack("RequireDualStack"));
    assert_eq!([world.status("web"), world.status("strict")], ["198.18.0.1 Proxy", ""]);
    world.owner.vip_pool.extend(ipv6);
    world.list_services();
    world.wait(2);
    assert!(world.status("web").contains("2001:") && world.status("strict").contains("2001:"));
}

#[test]
fn ipv6_vip_uses_ipv4_without_ipv6_lips() {
    let mut world = World::new();
    world.owner.lip_pool.pop();
    world.list_services();
    world.pods("n1");
    world.create("web", dual_stack("RequireDualStack"));
    assert_eq!(
        world
            .spec()
            .groups
            .iter()
            .map(|group| group.backends[0].address.is_ipv4())
            .collect::<Vec<_>>(),
        [true; 2]
    );
}

#[test]
fn sctp_ports_are_reported_and_omitted() {
    let mut world = World::with(json!({ "ports": [port("a", "SCTP", 9), port("b", "TCP", 9)] }));
    world.create("only", json!({ "ports": [port("a", "SCTP", 9)] }));
    assert_eq!((world.spec().listeners.len(), world.owner.services.len()), (1, 1));
    assert_eq!(world.warnings(), [Reason::UnsupportedProtocol, Reason::InvalidSettings]);
}

#[test]
fn annotations_apply_to_the_suitable_ports() {
    let mut world = World::with(dns());
    world.annotate("client-address", "proxy-v2");
    world.annotate("scheduler", "round-robin\n");
    world.annotate("health.interval", "500ms");
    world.annotate("sharing-key", "edge");
    world.annotate("vips", "198.18.0.9");
    let spec = world.spec();
    let options: Vec<_> =
        spec.listeners.iter().map(|l| (l.options.client_address, l.options.scheduler)).collect();
    assert_eq!(
        options,
        [ClientAddress::ProxyV2, ClientAddress::None].map(|method| (method, Scheduler::RoundRobin))
    );
    assert_eq!(
        (spec.groups[0].health.interval_ms, spec.sharing_key.as_deref()),
        (500, Some("edge"))
    );
    assert_eq!(world.status("web"), "198.18.0.9 Proxy");
}

#[test]
fn check_type_replaces_kube_proxys_check() {
    let mut world = World::with(dns());
    let checks = |world: &World| {
        world
            .spec()
            .groups
            .iter()
            .map(|g| (g.health.check.kind, g.health.check.port))
            .collect::<Vec<_>>()
    };
    world.annotate("health.type", "tcp");
    assert_eq!(checks(&world), [(CheckType::Tcp, None), (CheckType::Http, Some(10256))]);
    world.edit(local());
    world.wait(2);
    assert_eq!(checks(&world), [(CheckType::Tcp, Some(30053)), (CheckType::Http, Some(32000))]);
    world.edit(
        json!({ "externalTrafficPolicy": "Cluster", "allocateLoadBalancerNodePorts": false }),
    );
    assert_eq!(checks(&world), [(CheckType::Tcp, None), (CheckType::None, None)]);
}

#[test]
fn wrong_annotation_names_its_remedy() {
    for (key, value, remedy) in [
        ("schedular", "maglev", "did you mean holdfast.internal/scheduler?"),
        ("scheduler", "round-robbin", "round-robin"),
        ("allow", "10.0.0.0/8", "loadBalancerSourceRanges"),
        ("health.address", "10.0.0.9", "not a permitted key"),
        ("new-udp", "ask", "has no effect"),
        ("syn-cookies", "on", "always"),
        ("mode", "dnat", "use full-nat"),
        ("vips", "0.0.0.0", "vip-pool"),
        ("vips", "2001:db8:1::1", "ipFamilies"),
        ("vips", "198.18.0.1, 198.18.0.2", "one address of each family"),
        ("sharing-key", "a b", "letters"),
        ("idle-timeout", &"é\n\u{1b}".repeat(900), ""),
    ] {
        let mut world = World::with(json!({}));
        world.annotate(key, value);
        let note = &world.events[1].note;
        assert!(
            note.contains(&format!("holdfast.internal/{key}:")) && note.contains(remedy),
            "{note}"
        );
        assert!(note.len() <= 1_024 && !note.contains(char::is_control));
        assert_eq!(world.requests(), "");
    }
}

#[test]
fn permitted_annotations_exist_and_are_documented() {
    for name in PERMITTED {
        let key = name.strip_prefix("health.").map_or(LISTENER.key(name), |name| HEALTH.key(name));
        assert!(key.is_some() || ["vips", "pool", "sharing-key"].contains(name), "{name}");
        assert!(
            include_str!("../../../../../docs/reference/kubernetes-reference.md")
                .contains(&format!("`{name}`")),
            "{name}"
        );
    }
}

#[test]
fn annotations_of_release_0_6_0_are_permitted() {
    let names = include_str!("../../../../../node/admin/tests/promised/cab29992.txt");
    let annotations =
        names.lines().filter_map(|line| line.strip_prefix("Kubernetes Annotations: "));
    let own: Vec<&str> = annotations.filter(|name| !name.contains('/')).collect();
    assert_eq!(own.len(), 41);
    for name in own {
        assert!(PERMITTED.contains(&name), "{name}");
    }
}

#[test]
fn defaults_apply_where_they_suit_unless_overridden() {
    let mut world = World::with(json!({}));
    world.configure("--default-annotation scheduler=round-robin --default-annotation new-udp=ask");
    assert_eq!(world.spec().listeners[0].options.scheduler, Scheduler::RoundRobin);
    world.annotate("scheduler", "maglev");
    assert_eq!(
        (world.spec().listeners[0].options.scheduler, world.warnings()),
        (Scheduler::Maglev, vec![])
    );
}

#[test]
fn fields_apply_despite_a_wrong_annotation() {
    for (key, value, reason) in [
        ("schedular", "maglev", Reason::InvalidSettings),
        ("scheduler", "fastest", Reason::InvalidSettings),
        ("health.port", "http", Reason::InvalidSettings),
        ("health.timeout", "30s", Reason::Refused),
        ("vips", "192.0.2.1", Reason::Refused),
    ] {
        let mut world = World::with(local());
        world.pods("n1");
        world.annotate("scheduler", "round-robin");
        world.annotate(key, value);
        world.restart(super::world::scope());
        world.edit(json!({ "externalTrafficPolicy": "Cluster", "loadBalancerSourceRanges": ["10.0.0.0/8"], "ports": [port("http", "TCP", 81)] }));
        let (listener, check) = (&world.spec().listeners[0], &world.spec().groups[0].health.check);
        assert_eq!(
            (listener.port, listener.options.allow.len(), check.port),
            (81, 1, Some(10256)),
            "{key}"
        );
        assert_eq!(
            (listener.options.scheduler, &*world.status("web")),
            (Scheduler::RoundRobin, "198.18.0.1 Proxy"),
            "{key}"
        );
        assert_eq!(world.warnings()[0], reason, "{key}");
    }
}

#[test]
fn misnamed_deny_list_stays_in_force() {
    let mut world = World::with(json!({}));
    world.annotate("deny", "192.0.2.0/24");
    world.annotate("blocklist", "192.0.2.0/24");
    world.annotate("deny", Value::Null);
    assert_eq!(world.spec().listeners[0].options.deny.len(), 1);
}

#[test]
fn misspelling_any_key_changes_nothing() {
    for (key, spec) in PERMITTED.iter().flat_map(|key| [(key, json!({})), (key, local())]) {
        let mut world = World::with(spec);
        world.edit(dns());
        world.pods("n1");
        let before = world.spec().clone();
        world.annotate(&format!("{key}x"), "1");
        assert_eq!(*world.spec(), before, "{key}");
    }
}

#[test]
fn refused_default_does_not_block_a_new_service() {
    let mut world = World::new();
    world.configure("--default-annotation health.timeout=60s --default-annotation deny=10.0.0.0/8");
    world.create("web", json!({}));
    assert_eq!(
        (world.spec().listeners[0].options.deny.len(), world.warnings()[0]),
        (1, Reason::Refused)
    );
}
