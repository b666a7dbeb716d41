//! Tests the conditions and Events of Services that are not served, and the search for a working path.

use holdfast_admin::ServiceSpec;
use holdfast_schema::config::CheckType;
use holdfast_schema::session::ForwardingMode::DsrL2;
use serde_json::json;

use super::world::{World, local, scope};
use crate::core::notice::Reason::{self, AddressAssigned, PathChanged, Recovered};
use crate::core::objects::Kind;
use crate::core::reconcile::action::{Action, Change, Write};

#[test]
fn lasting_obstacles_and_their_end_are_reported() {
    let mut world = World::with(json!({}));
    world.patch(Kind::Service, "web", json!({ "status": { "conditions": [{ "type": "Other" }] } }));
    assert_eq!((&*world.condition(), world.warnings()), ("False NoEndpoints", vec![]));
    world.wait(10);
    world.works = |_| false;
    world.list_services();
    world.pods("n1");
    world.requests();
    world.wait(600);
    assert_eq!(world.condition(), "False BackendsUnhealthy");
    assert_eq!(world.requests(), ["try"; 18].join(" "));
    world.works = |_| true;
    world.list_services();
    assert_eq!(world.condition(), "True Served");
    assert_eq!(
        world.reasons(),
        [AddressAssigned, Reason::NoEndpoints, Reason::BackendsUnhealthy, Recovered]
    );
    assert_eq!(world.service("web")["status"]["conditions"][0]["type"], "Other");
}

#[test]
fn working_path_is_found_and_survives_a_restart() {
    let by_port: fn(&ServiceSpec) -> bool = |spec| spec.groups[0].health.check.port == Some(30080);
    let no_node_ports = json!({ "allocateLoadBalancerNodePorts": false, "ports": [{ "name": "http", "protocol": "TCP", "port": 80 }] });
    for (spec, works, returns) in [
        (json!({}), by_port, true),
        (local(), |spec| spec.listeners[0].mode == DsrL2, false),
        (no_node_ports, |spec| spec.groups[0].health.check.kind == CheckType::Icmp, true),
    ] {
        let mut world = World::new();
        world.node("n1", "172.16.0.1 10.0.0.1");
        world.works = works;
        world.pods("n1");
        world.create("web", spec);
        world.wait(5);
        world.restart(scope());
        world.wait(60);
        assert_eq!((&*world.condition(), works(world.spec())), ("True Served", true));
        assert!(world.reasons().contains(&PathChanged));
        world.works = |_| true;
        world.wait(300);
        assert_eq!(works(world.spec()), !returns);
    }
}

#[test]
fn failing_requests_are_explained() {
    let to_holdfast: fn(&str, &Action) -> bool = |_, action| matches!(action, Action::Holdfast(_));
    for (fails, reason) in [
        (to_holdfast, Reason::DirectorsUnavailable),
        (
            |_, action| matches!(action, Action::Kubernetes(_, Write::Finalizers(_))),
            Reason::WriteFailed,
        ),
        (
            |_, action| matches!(action, Action::Kubernetes(_, Write::Status(..))),
            Reason::WriteFailed,
        ),
    ] {
        let mut world = World::new();
        world.fails = fails;
        world.pods("n1");
        world.create("web", json!({}));
        world.wait(20);
        assert_eq!(world.warnings(), [reason]);
        world.fails = |_, _| false;
        world.wait(10);
        assert_eq!((&*world.condition(), world.reasons().pop()), ("True Served", Some(Recovered)));
    }
}

#[test]
fn leader_without_directors_explains_all_services() {
    let mut world = World::with(json!({}));
    world.stop();
    world.reconciler.set_outage(Some("no director responds".into()));
    world.list(Kind::Service);
    world.create("new", json!({}));
    assert_eq!((&*world.requests(), world.warnings()), ("", vec![Reason::DirectorsUnavailable; 2]));
    assert_eq!(world.condition(), "Unknown DirectorsUnavailable");
    world.pods("n1");
    world.restart(scope());
    world.list_services();
    assert!(world.reasons().contains(&Recovered));
}

#[test]
fn wrong_target_port_is_found_without_clients() {
    let mut world = World::with(json!({}));
    world.works = |spec| spec.groups[0].health.check.kind == CheckType::Http;
    world.slice("first", json!({ "name": "other" }), "n1");
    assert_eq!(world.condition(), "False NoEndpoints");
    world.pods("");
    world.wait(10);
    world.stop();
    world.pods("n1");
    world.restart(scope());
    world.wait(60);
    assert!(!world.reasons().contains(&Recovered));
    world.restart(scope());
    assert_eq!(
        (&*world.condition(), world.reasons().pop()),
        ("False PortUnreachable", Some(Reason::PortUnreachable))
    );
    world.works = |_| true;
    world.wait(20);
    assert_eq!(
        (&*world.condition(), world.spec().groups[0].health.check.kind),
        ("True Served", CheckType::Http)
    );
}

#[test]
fn nodes_that_recover_during_the_search_keep_their_path() {
    let mut world = World::with(local());
    world.works = |_| false;
    world.hangs = |_, action| match action {
        Action::Holdfast(Change::Try(change)) => change.spec.origin.contains("via="),
        _ => false,
    };
    world.pods("n1");
    world.list_services();
    assert_eq!(world.hanging.len(), 1, "the default path has failed its dry run");
    world.works = |_| true;
    world.resume();
    world.wait(60);
    assert_eq!((&*world.condition(), world.reasons()), ("True Served", vec![AddressAssigned]));
}

#[test]
fn misspelt_annotation_keeps_the_plain_check() {
    let mut world = World::new();
    world.works = |spec| spec.groups[0].health.check.kind == CheckType::Tcp;
    world.pods("n1");
    world.create("web", local());
    world.wait(5);
    let before = world.spec().clone();
    assert!((world.works)(&before));
    world.annotate("health.prot", "80");
    assert_eq!(world.spec(), &before);
}
