//! Tests restarts, outages, lost services and outdated state.

use serde_json::json;

use super::world::{World, local, scope};
use crate::core::objects::Kind;
use crate::core::reconcile::action::{Action, Update};

fn crowded(count: usize) -> World {
    let mut world = World::with(local());
    world.pods("n1 n2");
    world.pods("n1 n2:unready n3:terminating");
    world.populate(1..count);
    world.requests();
    world.events.clear();
    world
}

#[test]
fn restart_with_500_services_sends_nothing() {
    let mut world = crowded(500);
    world.restart(scope());
    world.wait(60);
    assert_eq!(
        (&*world.requests(), world.events.len(), world.reconciler.counts().served),
        ("", 0, 500)
    );
    world.pods("n2");
    assert_eq!(world.requests(), "put");
}

#[test]
fn pod_change_overtakes_slow_bulk_changes() {
    let mut world = crowded(30);
    world.hangs = |name, _| name != "shop.web";
    world.node("n4", "10.0.0.4");
    world.pods("n4");
    assert_eq!((&*world.backends(), world.hanging.len()), ("n4", 6));
    world.resume();
    assert_eq!(world.requests().split(' ').count(), 30);
}

#[test]
fn deletion_waits_for_every_listing() {
    for late in Kind::ALL {
        let mut world = World::with(json!({}));
        world.reconciler.suspend();
        world.objects.remove(&(Kind::Service, "web".into()));
        world.list_services();
        Kind::ALL.into_iter().filter(|kind| *kind != late).for_each(|kind| world.list(kind));
        assert_eq!(world.requests(), "");
        world.list(late);
        assert_eq!(world.requests(), "delete");
    }
}

#[test]
fn interrupted_watch_prevents_deletion() {
    let mut world = World::new();
    world.reconciler.update(Update::Interrupted(Kind::Service));
    world.owner = World::with(json!({})).owner;
    world.list_services();
    world.wait(600);
    assert_eq!(world.requests(), "");
    world.list(Kind::Service);
    assert_eq!(world.requests(), "delete");
}

#[test]
fn lost_services_regain_addresses_before_new_ones() {
    let mut world = crowded(3);
    world.owner.services.clear();
    world.fails = |name, _| name == "shop.web";
    world.create("a", json!({}));
    assert_eq!(world.status("a"), "198.18.0.4 Proxy");
    world.fails = |_, _| false;
    world.wait(5);
    for (n, name) in (1..).zip(["web", "s1", "s2", "a"]) {
        assert!(world.status(name).starts_with(&format!("198.18.0.{n} ")), "{name}");
    }
    assert_eq!(world.owner.services.len(), 4);
}

#[test]
fn unrestorable_service_keeps_its_address() {
    let mut world = World::with(json!({}));
    world.annotate("mss", "big");
    world.owner.services.clear();
    world.list_services();
    assert_eq!(world.status("web"), "198.18.0.1 Proxy");
    world.create("a", json!({}));
    world.list_services();
    assert_eq!([world.status("web"), world.status("a")], ["198.18.0.1 Proxy", "198.18.0.2 Proxy"]);
}

#[test]
fn listing_older_than_a_change_is_ignored() {
    for change in [
        |world: &mut World| world.pods("n1"),
        |world: &mut World| world.delete(Kind::Service, "web"),
    ] {
        let mut world = World::with(local());
        let (old, requested_at) = (world.owner.clone(), world.now);
        change(&mut world);
        world.requests();
        world.reconciler.list_services(old, requested_at);
        world.settle();
        assert_eq!(world.requests(), "");
    }
}

#[test]
fn former_leaders_late_change_is_refused() {
    let mut world = World::with(local());
    world.hangs = |_, _| true;
    world.pods("n1");
    world.hangs = |_, _| false;
    let frozen = std::mem::replace(&mut world.reconciler, World::new().reconciler);
    world.restart(scope());
    world.pods("n2");
    world.reconciler = frozen;
    world.resume();
    assert_eq!(world.backends(), "n2");
}

#[test]
fn deletion_during_creation_leaves_nothing() {
    let mut world = World::new();
    world.hangs = |_, action| matches!(action, Action::Holdfast(_));
    world.create("web", json!({}));
    world.delete(Kind::Service, "web");
    world.resume();
    world.wait(2);
    assert_eq!(world.requests(), "finalizers put delete finalizers");
}

#[test]
fn hanging_status_does_not_delay_backends() {
    let mut world = World::with(local());
    world.hangs = |_, action| matches!(action, Action::Kubernetes(..));
    world.patch(Kind::Service, "web", json!({ "status": null }));
    world.pods("n2");
    assert_eq!((&*world.backends(), world.hanging.len()), ("n2", 1));
}

#[test]
fn failing_change_backs_off_and_is_reported() {
    let mut world = World::with(local());
    world.fails = |name, _| name == "shop.web";
    world.pods("n1");
    world.wait(60);
    assert!(world.requests().split(' ').count() < 30);
    assert_eq!(world.reconciler.failure(), Some("no leader"));
    world.create("other", json!({}));
    assert_eq!(world.status("other"), "198.18.0.2 Proxy");
    world.fails = |_, _| false;
    world.wait(4);
    assert_eq!((&*world.backends(), world.reconciler.failure()), ("n1", None));
}
