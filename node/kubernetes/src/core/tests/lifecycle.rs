//! Tests the creation, change and deletion of Services.

use serde_json::json;

use super::world::{World, local, prefixes, scope};
use crate::core::notice::Reason;
use crate::core::objects::Kind;
use crate::core::reconcile::Counts;
use crate::core::scope::{DEFAULT_CLASS, Scope};

#[test]
fn finalizer_spans_the_services_lifetime() {
    let mut world = World::new();
    world.create("web", json!({}));
    assert_eq!(world.requests(), "finalizers put status");
    world.delete(Kind::Service, "web");
    assert_eq!(world.requests(), "status delete finalizers");
    assert!(world.service("web").is_null() && world.owner.services.is_empty());
}

#[test]
fn status_waits_for_node_ports_only() {
    for (spec, at_first) in [(json!({}), ""), (local(), "198.18.0.1 VIP")] {
        let mut world = World::with(json!({ "type": "NodePort" }));
        world.edit(spec);
        world.edit(json!({ "type": "LoadBalancer" }));
        world.wait(1);
        assert_eq!((world.owner.services.len(), &*world.status("web")), (1, at_first));
        world.wait(1);
        assert_ne!(world.status("web"), "");
    }
}

#[test]
fn type_change_releases_only_our_parts() {
    let mut world = World::with(json!({}));
    world.patch(
        Kind::Service,
        "web",
        json!({ "metadata": { "finalizers": ["example.com/keep"] } }),
    );
    assert_eq!(world.requests(), "finalizers");
    world.edit(json!({ "type": "ClusterIP" }));
    assert_eq!(world.service("web")["metadata"]["finalizers"], json!(["example.com/keep"]));
    assert!(world.status("web").is_empty() && world.owner.services.is_empty());
    world.edit(json!({ "type": "LoadBalancer" }));
    world.wait(2);
    assert_eq!(world.status("web"), "198.18.0.1 Proxy");
}

#[test]
fn class_change_keeps_the_successors_status() {
    let mut world = World::with(json!({}));
    let status = json!({ "loadBalancer": { "ingress": [{ "ip": "192.0.2.1", "ipMode": "VIP" }] } });
    world.patch(
        Kind::Service,
        "web",
        json!({ "spec": { "loadBalancerClass": "other" }, "status": status }),
    );
    assert_eq!(world.requests(), "delete finalizers");
}

#[test]
fn classless_services_need_the_flag() {
    let mut world = World::new();
    world.create("web", json!({ "loadBalancerClass": null }));
    world.create("foreign", json!({ "loadBalancerClass": "other" }));
    assert_eq!(world.requests(), "");
    world.restart(Scope::new("one", DEFAULT_CLASS, true));
    world.wait(2);
    assert_eq!([world.status("web"), world.status("foreign")], ["198.18.0.1 Proxy", ""]);
}

#[test]
fn leader_without_the_flag_keeps_classless_services() {
    let mut world = World::with(json!({ "loadBalancerClass": null }));
    world.restart(Scope::new("one", DEFAULT_CLASS, true));
    world.restart(scope());
    world.pods("n1");
    world.delete(Kind::Node, "n3");
    assert_eq!(world.backends(), "n1 n2");
    world.patch(Kind::Service, "web", json!({ "metadata": { "finalizers": null } }));
    assert!(world.status("web").is_empty() && world.owner.services.is_empty());
}

#[test]
fn nodes_accept_the_vip_throughout_direct_return() {
    let mut world = World::with(json!({}));
    world.edit(local());
    assert_eq!([world.requests(), world.status("web")], ["status", "198.18.0.1 VIP"]);
    world.wait(2);
    assert_eq!(world.requests(), "put");
    world.edit(json!({ "externalTrafficPolicy": "Cluster" }));
    assert_eq!([world.requests(), world.status("web")], ["put status", "198.18.0.1 Proxy"]);
}

#[test]
fn policy_change_keeps_groups_and_backends() {
    let mut world = World::with(json!({}));
    world.pods("n1");
    let before = world.spec().groups[0].clone();
    world.edit(local());
    world.wait(2);
    let after = &world.spec().groups[0];
    assert_ne!(after.health, before.health);
    assert_eq!(
        (&after.name, after.backends[0].address),
        (&before.name, before.backends[0].address)
    );
}

#[test]
fn pending_service_gets_a_freed_address() {
    let mut world = World::new();
    world.owner.vip_pool = prefixes("198.18.0.7/32");
    world.list_services();
    for name in ["web", "a", "b"] {
        world.create(name, json!({}));
    }
    world.restart(scope());
    assert_eq!(world.status("web"), "198.18.0.7 Proxy");
    assert_eq!(world.reconciler.counts(), Counts { served: 1, warning: 0, pending: 2 });
    world.delete(Kind::Service, "a");
    assert!(world.service("a").is_null());
    world.delete(Kind::Service, "web");
    world.wait(2);
    assert_eq!(world.status("b"), "198.18.0.7 Proxy");
}

#[test]
fn long_names_stay_distinct() {
    let mut world = World::new();
    world.node(&"n".repeat(253), "10.0.0.9");
    for end in ["a", "b"] {
        world.create(&("x".repeat(62) + end), json!({}));
    }
    assert_eq!(world.reconciler.counts().served, 2);
}

#[test]
fn other_clusters_services_are_untouched() {
    let (mut first, mut second) = (World::with(json!({})), World::new());
    first.create("api", json!({}));
    second.owner = first.owner.clone();
    second.restart(Scope::new("two", DEFAULT_CLASS, false));
    second.create("web", local());
    assert_eq!(second.warnings(), [Reason::NameInUse]);
    second.delete(Kind::Service, "web");
    assert_eq!(second.requests(), "");
}

#[test]
fn other_classes_services_are_untouched() {
    let mut world = World::with(json!({}));
    world.restart(Scope::new("one", "example.com/inner", true));
    assert_eq!(world.requests(), "");
}

#[test]
fn lasting_refusal_causes_few_events() {
    let mut world = World::new();
    world.owner.max_listeners = 0;
    world.create("web", json!({}));
    world.requests();
    world.wait(3_500);
    assert_eq!(world.warnings(), [Reason::Refused; 2]);
    assert_eq!(world.requests().split(' ').count(), 3_500 / 30);
}

#[test]
fn changing_warning_is_rate_limited() {
    let mut world = World::with(json!({}));
    world.pods("n1");
    for n in 0..100 {
        world.annotate("vips", format!("wrong{n}"));
    }
    assert_eq!(world.events.len(), 20);
    world.wait(600);
    assert!(matches!(&world.events[20..], [last] if last.note.contains("wrong99")));
}

#[test]
fn contested_status_is_rate_limited() {
    let mut world = World::with(json!({}));
    for _ in 0..100 {
        world.patch(Kind::Service, "web", json!({ "status": null }));
    }
    assert!(world.requests().split(' ').count() <= 20);
    world.wait(3);
    assert_eq!(world.status("web"), "198.18.0.1 Proxy");
}
