//! Tests `holdfast proxy`, and the proxies in `holdfast status`, against a fake director.

use std::sync::Mutex;

use holdfast_admin::{ProxyCondition, ProxyList, ProxyStatus};
use holdfast_schema::cluster::MemberState;
use serde_json::json;

use crate::fake::{FakeDirector, healthy, ok};

fn proxy(state: ProxyCondition, connections: u64) -> ProxyStatus {
    ProxyStatus {
        name: "p1".into(),
        address: "192.0.2.11:7080".parse().ok(),
        director: Some("d1".into()),
        state,
        connections: Some(connections),
        ..Default::default()
    }
}

/// Starts a fake director that answers with these states in order, and then repeats the last.
fn draining(states: &'static [(ProxyCondition, u64)]) -> FakeDirector {
    let polls = Mutex::new(0);
    FakeDirector::always(move || {
        let mut polls = polls.lock().unwrap();
        let (state, connections) = states[(*polls).min(states.len() - 1)];
        *polls += 1;
        ok(&proxy(state, connections))
    })
}

#[test]
fn drain_waits_until_the_proxy_is_drained() {
    use ProxyCondition::{Drained, Draining, Serving};
    let fake = draining(&[(Draining, 3), (Draining, 1), (Drained, 0)]);
    let result = fake.run(&["proxy", "drain", "p1", "--deadline", "5m"]);
    assert!(result.out.starts_with("proxy p1 is drained ("), "{result:?}");
    assert_eq!(
        result.err,
        "proxy p1 has 3 connections: waiting for 0 transfers, closing 0 streams, 0 closed\n"
    );
    assert_eq!(fake.requests()[0].body, json!({ "deadline_ms": 300_000 }));
    assert_eq!(fake.request_lines()[..2], ["POST /v1/proxies/p1/drain", "GET /v1/proxies/p1"]);

    assert_eq!(draining(&[(Draining, 3), (Serving, 3)]).run(&["proxy", "drain", "p1"]).code, 6);
    let stuck = draining(&[(Draining, 3)]);
    assert_eq!(stuck.run(&["proxy", "drain", "p1", "--timeout", "300ms"]).code, 7);
    assert!(stuck.run(&["proxy", "drain", "p1", "--no-wait"]).ok().contains("is draining"));
}

#[test]
fn list_shows_states_and_problems() {
    let failed =
        ProxyStatus { problems: vec!["cause".into()], ..proxy(ProxyCondition::Unhealthy, 4) };
    let fake = FakeDirector::always(move || ok(&ProxyList { proxies: vec![failed.clone()] }));
    let text = fake.run(&["proxy", "list"]).ok();
    let row: Vec<&str> = text.lines().nth(1).unwrap().split_whitespace().take(4).collect();
    assert_eq!(row, ["p1", "192.0.2.11:7080", "unhealthy", "4"]);
    assert!(text.ends_with("warning: proxy p1: cause\n"), "{text}");
}

#[test]
fn machine_with_a_draining_proxy_must_stay_on() {
    let advice = |state| {
        let mut status = healthy();
        let cluster = status.cluster.as_mut().unwrap();
        for node in &mut cluster.nodes {
            (node.up, node.ready, node.state) = (true, Some(true), MemberState::Active);
        }
        cluster.nodes[0].state = MemberState::Drained;
        cluster.groups.iter_mut().for_each(|group| group.voters = vec!["d2".into()]);
        cluster.proxies = vec![proxy(state, 0)];
        FakeDirector::always(move || ok(&status)).run(&["status"]).ok()
    };
    let waiting = advice(ProxyCondition::Draining);
    assert!(waiting.contains("d1 must not be switched off: proxy p1 on its machine is draining"));
    assert!(advice(ProxyCondition::Drained).contains("d1 may be switched off"));
}
