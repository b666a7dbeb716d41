//! Tests the path to the pods through their nodes, and what the condition says about other paths.

use serde_json::{Value, json};

use super::world::{World, local, port, prefixes, scope};
use crate::core::objects::Kind;

fn permit_next_hops(world: &mut World) {
    world.owner.via_subnets = prefixes("10.1.0.0/16");
    world.list_services();
}

/// A Service with pods on n1 and n2, whose directors support next hops.
fn direct(spec: Value) -> World {
    let mut world = World::with(spec);
    permit_next_hops(&mut world);
    world.pods("n1 n2");
    world.wait(2);
    world.list_services();
    world
}

const DIRECT: &str = "pod-10.1.1.1-8080 pod-10.1.2.2-8080";

/// What the condition adds to the usual text.
fn remark(world: &World) -> &str {
    assert_eq!(world.condition(), "True Served");
    let message = world.service("web")["status"]["conditions"][0]["message"].as_str().unwrap();
    message.trim_start_matches("every port has a healthy backend")
}

fn next_hops(world: &World) -> String {
    let hops = world.spec().groups[0].backends.iter().filter_map(|backend| backend.via);
    Vec::from_iter(hops.map(|ip| ip.to_string())).join(" ")
}

#[test]
fn default_policy_sends_to_pods_and_has_three_spares() {
    let mut world = World::with(json!({}));
    permit_next_hops(&mut world);
    for n in 4..20 {
        world.node(&format!("n{n}"), &format!("172.16.0.{n} 10.0.0.{n}"));
    }
    world.pods("n1 n4:terminating n2:unready");
    assert_eq!(world.backends(), "pod-10.1.1.1-8080 pod-10.1.4.2-8080:backup1");
    assert_eq!(next_hops(&world), "10.0.0.1 10.0.0.4");
    assert_eq!(world.spec().groups[0].backends.len(), 5);
    world.wait(2);
    assert_eq!(remark(&world), "");
}

#[test]
fn change_of_path_removes_no_backend() {
    let mut world = World::with(json!({}));
    for n in 4..9 {
        world.node(&format!("n{n}"), &format!("10.0.0.{n}"));
    }
    world.pods("n1 n2");
    permit_next_hops(&mut world);
    assert_eq!((&*world.backends(), world.spec().groups[0].backends.len()), (DIRECT, 10));
    world.edit(local());
    world.wait(2);
    assert_eq!(world.backends(), "n1 n2 pod-10.1.1.1-8080:drain pod-10.1.2.2-8080:drain");
    assert_eq!(next_hops(&world), "10.0.0.1 10.0.0.2");
    world.pods("n1");
    assert_eq!(world.backends(), "n1 pod-10.1.1.1-8080:drain");
}

#[test]
fn pod_in_another_subnet_moves_the_service_to_the_nodes() {
    let mut world = direct(json!({}));
    world.node("n4", "10.9.0.4");
    world.pods("n1 n2 n4:unready");
    assert_eq!((&*world.backends(), remark(&world)), (DIRECT, ""));
    world.pods("n1 n2 n4");
    assert_eq!(world.backends(), "n1 n2 n3 pod-10.1.1.1-8080:drain pod-10.1.2.2-8080:drain n4");
    assert!(remark(&world).contains("\"n4\""), "{}", remark(&world));
    assert_eq!(world.warnings(), []);
}

#[test]
fn deleted_node_leaves_the_other_pods_direct() {
    let mut world = direct(json!({}));
    world.delete(Kind::Node, "n2");
    assert_eq!(world.backends(), "pod-10.1.1.1-8080 pod-10.1.2.2-8080:drain");
}

#[test]
fn condition_names_every_reason_for_a_second_node() {
    let udp = json!({ "ports": [port("http", "TCP", 80), port("http2", "UDP", 80)] });
    let mut world = direct(udp);
    world.slice("second", port("http2", "UDP", 8080), "n1");
    assert!(remark(&world).contains("udp-80-v4"), "{}", remark(&world));
    assert!(remark(&direct(json!({ "sessionAffinity": "ClientIP" }))).contains("sessionAffinity"));
    assert_eq!(remark(&direct(local())), "");

    let mut world = direct(json!({}));
    world.annotate("health.fall", "1");
    assert_eq!(remark(&world), "");
    world.owner.services[0].fallback = Some("a policy blocks it".into());
    world.list_services();
    world.pods("n1");
    assert!(remark(&world).ends_with("a policy blocks it"));
    world.annotate("health.type", "tcp");
    assert!(remark(&world).contains("health.*"));
    world.annotate("health.type", Value::Null);
    world.owner.via_subnets = prefixes("10.0.0.0/24");
    world.list_services();
    assert!(remark(&world).contains("backend-subnets"));
    assert_eq!(next_hops(&world), "");
}

#[test]
fn too_many_pods_leave_the_service_on_the_nodes() {
    let mut world = direct(json!({}));
    world.owner.max_backends = Some(5);
    world.pods("n1 n2 n3");
    assert_eq!(world.backends(), "n1 n2 n3 pod-10.1.1.1-8080:drain pod-10.1.2.2-8080:drain");
}

#[test]
fn service_without_node_ports_gets_next_hops_for_udp_too() {
    let mut world = World::new();
    permit_next_hops(&mut world);
    let ports = [port("dns", "UDP", 53)];
    world.create("web", json!({ "allocateLoadBalancerNodePorts": false, "ports": ports }));
    world.slice("first", port("dns", "UDP", 53), "n2");
    assert_eq!((&*world.backends(), &*next_hops(&world)), ("pod-10.1.2.1-53", "10.0.0.2"));
}

#[test]
fn idle_connections_without_probes_last_a_day() {
    let mut world = direct(local());
    assert_eq!(world.spec().listeners[0].idle_timeout_ms, 86_400_000);
    world.annotate("idle-timeout", "8s");
    assert_eq!(world.spec().listeners[0].idle_timeout_ms, 8_000);
}

#[test]
fn directors_on_the_nodes_remove_the_finalizer_and_keep_serving() {
    let mut world = direct(json!({}));
    let mut on_nodes = scope();
    on_nodes.uses_finalizer = false;
    world.restart(on_nodes);
    world.edit(json!({ "loadBalancerClass": null }));
    assert!(world.service("web")["metadata"]["finalizers"][0].is_null());
    assert_eq!(world.backends(), DIRECT);
    world.delete(Kind::Service, "web");
    assert_eq!(world.owner.services, []);
}
