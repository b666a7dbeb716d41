//! Tests how a service's backends are updated when pods and nodes change.

use holdfast_schema::config::NoBackend;
use serde_json::{Value, json};

use super::world::{World, local, port, scope};
use crate::core::notice::Reason;
use crate::core::objects::{Kind, Node};

fn cordon() -> Value {
    json!({ "spec": { "unschedulable": true } })
}

fn exclusion() -> Value {
    json!({ "metadata": { "labels": { Node::EXCLUDED: "" } } })
}

#[test]
fn nodes_are_weighted_by_ready_pods() {
    let mut world = World::with(local());
    world.pods("n1 n1 n1:terminating n2 n2:unready n3:unready");
    world.slice("duplicate", port("http", "TCP", 8080), "n1 n1:unready");
    assert_eq!(world.backends(), "n1*2 n2");
}

#[test]
fn moving_replica_always_has_a_usable_node() {
    let mut world = World::with(local());
    for (pods, backends, accepts_503) in [
        ("n1", "n1", false),
        ("n1 n2:unready", "n1", false),
        ("n1:terminating n2", "n1:backup1 n2", true),
        ("n1:unready n2", "n2", false),
        ("n2", "n2", false),
    ] {
        world.pods(pods);
        assert_eq!(world.backends(), backends);
        let group = &world.spec().groups[0];
        let status = group.health_of(&group.backends[0]).check.status;
        assert_eq!(status.is_some_and(|status| status.contains(503)), accepts_503);
    }
    assert_eq!(world.warnings(), []);
}

#[test]
fn service_without_pods_rejects_clients() {
    for (spec, remaining) in [(local(), ""), (json!({}), "n1:drain n2:drain n3:drain")] {
        let mut world = World::with(spec);
        world.pods("n1:terminating");
        assert_eq!(world.spec().listeners[0].options.no_backend, NoBackend::Drop);
        assert!(!world.backends().contains("drain"));
        world.delete(Kind::EndpointSlice, "first");
        assert_eq!(world.spec().listeners[0].options.no_backend, NoBackend::Reject);
        assert_eq!((&*world.backends(), world.warnings()), (remaining, vec![]));
    }
}

#[test]
fn leaving_nodes_remain_the_last_resort() {
    let mut world = World::with(json!({}));
    world.pods("n2");
    world.patch(Kind::Node, "n1", cordon());
    assert!(!world.backends().contains("backup0"));
    world.configure("--drain-cordoned");
    world.patch(
        Kind::Node,
        "n2",
        json!({ "spec": { "taints": [{ "key": "ToBeDeletedByClusterAutoscaler" }] } }),
    );
    assert_eq!(world.backends(), "n1:backup0 n2:backup0 n3");
    world.delete(Kind::Node, "n3");
    assert_eq!(world.backends(), "n1:backup0 n2:backup0");
}

#[test]
fn node_without_network_is_the_last_resort() {
    let mut world = World::with(json!({}));
    world.pods("n2");
    for (status, backends) in [("True", "n1:backup0 n2 n3"), ("False", "n1 n2 n3")] {
        let conditions = json!([{ "type": "NetworkUnavailable", "status": status }]);
        world.patch(Kind::Node, "n1", json!({ "status": { "conditions": conditions } }));
        assert_eq!(world.backends(), backends);
    }
}

#[test]
fn cordoned_ready_pod_precedes_terminating_pod() {
    let mut world = World::with(local());
    world.pods("n1 n2:terminating");
    world.patch(Kind::Node, "n1", cordon());
    assert!(!world.backends().contains("backup0"));
    world.configure("--drain-cordoned");
    assert_eq!(world.backends(), "n1:backup0 n2:backup1");
}

#[test]
fn excluding_every_node_is_reported() {
    for spec in [json!({}), local()] {
        let mut world = World::with(spec);
        world.pods("n1 n2 n3");
        for node in ["n1", "n2", "n3"] {
            assert_eq!(world.warnings(), []);
            world.patch(Kind::Node, node, exclusion());
        }
        assert_eq!(world.backends(), "n1:drain n2:drain n3:drain");
        assert_eq!(world.warnings(), [Reason::NodesUnusable]);
    }
}

#[test]
fn replaced_node_yields_its_address() {
    let mut world = World::with(json!({}));
    world.pods("n2");
    world.patch(Kind::Node, "n1", cordon());
    assert!(!world.backends().contains("backup0"));
    world.configure("--drain-cordoned");
    world.node("n9", "10.0.0.1");
    assert_eq!(world.backends(), "n9 n2 n3");
}

#[test]
fn named_target_port_differs_between_pods() {
    let ports = [port("http", "TCP", 80), port("admin", "TCP", 81)];
    let mut world = World::with(json!({ "allocateLoadBalancerNodePorts": false, "ports": ports }));
    world.pods("n1:terminating");
    world.slice("new", port("http", "TCP", 9090), "n2");
    world.slice("admin", port("admin", "TCP", 9091), "n3");
    assert_eq!(world.backends(), "pod-10.1.1.1-8080:backup1 pod-10.1.2.1-9090 | pod-10.1.3.1-9091");
    world.edit(local());
    world.wait(2);
    assert_eq!(world.backends(), "n1:backup1 n2 | n3");
}

#[test]
fn unusable_endpoints_are_skipped() {
    let mut world =
        World::with(json!({ "allocateLoadBalancerNodePorts": false, "ipFamilies": ["IPv6"] }));
    world.pods("");
    let endpoints = ["db.example", "::1", "10.1.0.1", "fd01::1"]
        .map(|address| json!({ "addresses": [address] }));
    world.patch(Kind::EndpointSlice, "first", json!({ "endpoints": endpoints }));
    assert_eq!(world.backends(), "pod-fd01..1-8080");
    world.patch(
        Kind::EndpointSlice,
        "first",
        json!({ "ports": [{ "name": "http", "protocol": "TCP", "port": -70000 }] }),
    );
    assert_eq!(world.backends(), "");
}

#[test]
fn relabelled_slice_leaves_its_service() {
    let mut world = World::with(local());
    world.pods("n1");
    world.patch(
        Kind::EndpointSlice,
        "first",
        json!({ "metadata": { "labels": { "kubernetes.io/service-name": "other" } } }),
    );
    assert_eq!(world.backends(), "");
}

#[test]
fn full_limits_leave_a_service_following_its_pods() {
    let mut world = World::with(local());
    world.pods("n1");
    (world.owner.max_listeners, world.owner.max_backends) = (1, Some(1));
    world.edit(json!({ "ports": [port("http", "TCP", 80), port("admin", "TCP", 81)], "loadBalancerSourceRanges": ["10.0.0.0/8"] }));
    world.pods("n1:terminating n2 n3");
    assert_eq!((&*world.backends(), world.spec().listeners[0].options.allow.len()), ("n2", 1));
    (world.owner.max_listeners, world.owner.max_backends) = (2, Some(100));
    world.slice("admin", port("admin", "TCP", 8081), "n3");
    world.list_services();
    assert_eq!(
        (&*world.backends(), &world.reasons()[1..]),
        ("n1:backup1 n2 n3 | n3", &[Reason::Refused, Reason::Recovered][..])
    );
}

#[test]
fn nodes_without_pods_are_spares_if_the_check_finds_pods() {
    let mut world = World::with(local());
    world.pods("n1");
    assert_eq!((&*world.backends(), world.spec().groups[0].backends.len()), ("n1", 3));
    world.annotate("health.type", "icmp");
    assert_eq!(world.spec().groups[0].backends.len(), 1);
}

#[test]
fn udp_flows_leave_an_unready_pod() {
    let mut world = World::with(
        json!({ "allocateLoadBalancerNodePorts": false, "ports": [port("dns", "UDP", 53)] }),
    );
    world.slice("first", port("dns", "UDP", 53), "n1 n2");
    assert_eq!(world.backends(), "n1 n2 n3");
    world.annotate("mode", "full-nat");
    world.slice("first", port("dns", "UDP", 53), "n1:unready n2");
    assert_eq!(world.backends(), "pod-10.1.2.2-53");
}

#[test]
fn options_select_the_nodes() {
    for (flags, backends) in [
        ("", "n2 n3"),
        ("--ignore-exclusion-label", "n1 n2 n3"),
        ("--node-selector edge", "n2"),
        ("--node-selector edge!=yes,!absent", "n3"),
        ("--node-address-type ExternalIP", ""),
    ] {
        let mut world = World::with(json!({}));
        world.patch(Kind::Node, "n1", exclusion());
        world.patch(
            Kind::Node,
            "n2",
            json!({ "metadata": { "labels": { "edge": "yes", Node::EXCLUDED: "False" } } }),
        );
        world.node("n4", "10.9.0.4");
        world.owner.backend_subnets = world.owner.subnets.clone();
        world.configure(flags);
        world.pods("n1");
        assert_eq!(world.backends(), backends, "{flags}");
    }
}

#[test]
fn subsets_of_many_nodes_are_stable_and_make_room() {
    let mut world = World::with(json!({}));
    (4..100).for_each(|n| world.node(&format!("n{n}"), &format!("10.0.0.{n}")));
    (world.owner.max_listeners, world.owner.max_backends) = (10, Some(200));
    world.list_services();
    world.pods("n77");
    let first = world.backends();
    assert!(first.contains("n77") && first.split(' ').count() == 18, "{first}");
    world.pods("n78");
    world.node("n100", "10.0.0.100");
    world.restart(scope());
    assert_eq!(world.backends(), first);
    first
        .split(' ')
        .for_each(|name| world.patch(Kind::Node, name, json!({ "status": { "conditions": [] } })));
    assert_eq!(world.spec().groups[0].backends.len(), 27);
    world.populate(1..10);
    world.owner.max_listeners = 40;
    world.list_services();
    world.populate(10..40);
    (0..2).for_each(|_| world.list_services());
    world.wait(2);
    assert_eq!(world.reconciler.counts().served, 40);
}
