//! Tests the schedulers, splits and the limits of backends.

use std::net::IpAddr;

use holdfast_schema::config::{Scheduler, SplitSpec};
use holdfast_schema::proxy::ProxyBackend;

use crate::support::*;

async fn weighted(name: &'static str, weight: u32) -> ProxyBackend {
    ProxyBackend { weight, ..Echo::start(name).await.spec() }
}

/// The names of the backends that answer `count` requests on one connection.
async fn sequence(proxy: &Proxy, count: usize) -> String {
    let mut client = proxy.connect().await;
    let mut names = String::new();
    for _ in 0..count {
        names += &client.get("/", &[]).await.backend();
    }
    names
}

/// The names of the backends that answer 200 clients with different addresses.
async fn by_address(proxy: &Proxy, port: u16) -> String {
    let mut names = String::new();
    for host in 0..200 {
        let stream =
            proxy.dial((IpAddr::from([192, 0, 2, host]), port).into(), (VIP, 80).into()).await;
        names += &Wire::new(stream).get("/", &[]).await.backend();
    }
    names
}

#[tokio::test]
async fn round_robin_interleaves_by_weight_across_changes() {
    let mut config =
        config([weighted("a", 200).await, weighted("b", 100).await, weighted("c", 0).await]);
    config.web().options.scheduler = Scheduler::RoundRobin;
    let mut proxy = Proxy::start(config);
    let mut names = String::new();
    for _ in 0..6 {
        names += &sequence(&proxy, 1).await;
        proxy.change(|_| {});
    }
    assert_eq!(names, "abaaba");
}

#[tokio::test]
async fn round_robin_follows_reduced_weights_at_once() {
    let mut config = config([weighted("a", 1000).await, weighted("b", 1000).await]);
    config.web().options.scheduler = Scheduler::RoundRobin;
    let mut proxy = Proxy::start(config);
    assert_eq!(sequence(&proxy, 1).await, "b");
    proxy.change(|config| config.app().backends.iter_mut().for_each(|backend| backend.weight = 1));
    assert_eq!(sequence(&proxy, 4).await, "abab");
}

#[tokio::test]
async fn source_hash_is_weighted_and_consistent_on_all_proxies() {
    let mut config =
        config([weighted("a", 600).await, weighted("b", 100).await, weighted("c", 100).await]);
    config.web().options.scheduler = Scheduler::SourceHash;
    let (first, mut second) = (Proxy::start(config.clone()), Proxy::start(config));
    let before = by_address(&first, 1).await;
    assert!((115..185).contains(&before.matches('a').count()), "{before}");
    assert_eq!(by_address(&second, 2).await, before);
    second.change(|config| drop(config.app().backends.remove(1)));
    let after = by_address(&second, 3).await;
    assert!(before.chars().zip(after.chars()).all(|(old, new)| (old == new) == (old != 'b')));
}

#[tokio::test]
async fn maglev_keeps_a_connection_and_spreads_ports() {
    let proxy = Proxy::start(config([weighted("a", 100).await, weighted("b", 100).await]));
    let mut seen = std::collections::BTreeSet::new();
    for _ in 0..40 {
        seen.insert(sequence(&proxy, 3).await);
    }
    assert_eq!(Vec::from_iter(seen), ["aaa", "bbb"]);
}

#[tokio::test]
async fn least_connections_avoids_the_busy_backend() {
    let slow = Scripted::start().await;
    let mut config = config([slow.spec()]);
    config.web().options.scheduler = Scheduler::LeastConnections;
    let mut proxy = Proxy::start(config);
    let mut waiting = proxy.connect().await;
    waiting.send_get("/", &[]).await;
    let _server = slow.accept().await;
    let idle = [weighted("a", 100).await, weighted("b", 100).await];
    proxy.change(|config| config.app().backends.extend(idle));
    assert_eq!(sequence(&proxy, 6).await, "bababa");
}

#[tokio::test]
async fn full_backend_is_skipped_until_a_request_ends() {
    let slow = Scripted::start().await;
    let mut proxy = Proxy::start(config([ProxyBackend { max_requests: Some(1), ..slow.spec() }]));
    let mut waiting = proxy.connect().await;
    waiting.send_get("/", &[]).await;
    let mut server = slow.accept().await;
    assert_eq!(proxy.get("/", &[]).await.status(), 503);
    assert_eq!(proxy.refusals("backends_busy"), 1);
    let spare = weighted("a", 1).await;
    proxy.change(|config| config.app().backends.push(spare));
    assert_eq!(proxy.get("/", &[]).await.backend(), "a");

    proxy.change(|config| config.app().backends.clear());
    eventually(|| proxy.server.load().backends == [(slow.spec().id, 1)].into()).await;
    server.head().await;
    server.respond(&[], "done").await;
    assert_eq!(waiting.message().await.text(), "done");
    eventually(|| proxy.server.load().backends.is_empty()).await;
}

#[tokio::test]
async fn split_follows_weights_and_skips_dead_groups() {
    let mut config = config([weighted("a", 100).await]);
    config.groups.insert("new".into(), group([weighted("b", 100).await]));
    config.groups.insert("off".into(), group([weighted("c", 100).await]));
    let share = |(group, weight): (&str, u16)| SplitSpec {
        group: group.into(),
        weight,
        ..SplitSpec::default()
    };
    config.rule(|rule| rule.split = [("off", 0), ("app", 90), ("new", 10)].map(share).into());
    let mut proxy = Proxy::start(config);
    let names = sequence(&proxy, 200).await;
    assert!((16..=24).contains(&names.matches('b').count()) && !names.contains('c'), "{names}");
    proxy.change(|config| config.app().backends[0].weight = 0);
    assert_eq!(sequence(&proxy, 5).await, "bbbbb");
}

#[tokio::test]
async fn first_fills_backends_in_order() {
    let slow = Scripted::start().await;
    let limited = ProxyBackend { max_requests: Some(1), ..slow.spec() };
    let proxy = Proxy::start(site(
        [limited, weighted("a", 1).await, weighted("b", 100).await],
        "scheduler = 'first'",
    ));
    let mut client = proxy.connect().await;
    client.send_get("/", &[]).await;
    let _server = slow.accept().await;
    assert_eq!(sequence(&proxy, 6).await, "aaaaaa");
}
