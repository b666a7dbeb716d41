//! Tests how a running proxy follows the directors.

use std::time::Instant;

use holdfast_schema::config::ListenerProtocol;
use holdfast_schema::proxy::{DrainOrder, ProxyState, SILENCE_LIMIT};
use nix::sys::signal::Signal;

use super::director::{Cluster, Director};
use super::eventually;
use super::machine::{Machine, Proxy, fails, wait_for_report};
use super::traffic::{BACKEND, Client, Serving, config};

const DIRECTORS: &str = "holdfast_proxy_feed_directors";

fn start(cluster: &Cluster) -> (Machine, Proxy) {
    cluster.configure(&config(1, None));
    let machine = Machine::enrolled(cluster);
    let proxy = machine.run(&[]);
    machine.wait_for_revision(1);
    let members = cluster.director(0).members.len() as f64;
    eventually("all directors respond", || machine.metric(DIRECTORS) == members);
    (machine, proxy)
}

/// The only director that is asked for the configuration, among those that work.
fn source(cluster: &Cluster) -> usize {
    let is_asked = |index: &usize| {
        let director = cluster.director(*index);
        !director.dead && !director.hangs && director.reports.values().any(|r| r.wants_config)
    };
    let mut asked = Vec::new();
    eventually("one director is the source", || {
        asked = (0..cluster.contacts.len()).filter(is_asked).collect();
        asked.len() == 1
    });
    asked[0]
}

#[test]
fn another_director_replaces_a_dead_or_hanging_source() {
    let cluster = Cluster::start(3).unwrap();
    let (machine, _proxy) = start(&cluster);
    let mut client = Client::connect(machine.address).unwrap();
    let faults: [fn(&mut Director); 2] = [|d| d.dead = true, |d| d.hangs = true];
    for (revision, fault) in (2..).zip(faults) {
        assert_eq!(client.get("/revision").unwrap().body, (revision - 1).to_string());
        let failing = source(&cluster);
        fault(&mut cluster.director(failing));
        let began = Instant::now();
        cluster.configure(&config(revision, None));
        machine.wait_for_revision(revision);
        println!("failover took {:?}", began.elapsed());
        assert!(began.elapsed() < SILENCE_LIMIT, "the proxy waited for the connection to end");
    }
    eventually("one director is left", || machine.metric(DIRECTORS) == 1.0);
    cluster.change(|director| (director.dead, director.hangs) = (false, false));
    eventually("all directors respond again", || machine.metric(DIRECTORS) == 3.0);
}

#[test]
fn lagging_director_causes_no_rollback_even_after_restart() {
    let cluster = Cluster::start(2).unwrap();
    let (machine, mut proxy) = start(&cluster);
    {
        let mut ahead = cluster.director(1);
        (ahead.changes, ahead.config) = (ahead.changes + 1, Some(config(2, None)));
    }
    machine.wait_for_revision(2);
    cluster.director(1).dead = true;
    proxy.signal(Signal::SIGTERM);
    assert_eq!(proxy.exit_code(), Some(0));

    cluster.director(0).reports.clear();
    let _proxy = machine.run(&[]);
    eventually("the lagging director responds", || machine.metric(DIRECTORS) == 1.0);
    cluster.director(0).reports.clear();
    wait_for_report(&cluster, ProxyState::Serving, |report| !report.wants_config);
    assert_eq!(machine.revision(), 2);
    cluster.configure(&config(3, None));
    machine.wait_for_revision(3);
}

#[test]
fn proxy_follows_the_replacement_of_all_directors() {
    let cluster = Cluster::start(2).unwrap();
    cluster.change(|director| director.members = cluster.contacts[..1].to_vec());
    let (machine, mut proxy) = start(&cluster);
    cluster.change(|director| director.members = cluster.contacts[1..].to_vec());
    eventually("the new director is contacted", || !cluster.director(1).reports.is_empty());
    cluster.director(0).dead = true;
    proxy.signal(Signal::SIGTERM);
    assert_eq!(proxy.exit_code(), Some(0));
    cluster.configure(&config(2, None));
    let _proxy = machine.run(&[]);
    machine.wait_for_revision(2);
}

#[test]
fn reports_contain_load_and_problems() {
    let serving = Serving::start(|_| {}, &[]);
    let request = serving.begin_request();
    wait_for_report(&serving.cluster, ProxyState::Serving, |report| {
        report.connections == 1 && report.requests == [(BACKEND, 1)].into()
    });
    request.completes();
    let mut broken = config(2, None);
    let mut listener = broken.listeners[0].clone();
    (listener.name, listener.port) = ("secure".to_owned(), 443);
    listener.protocol = ListenerProtocol::Https;
    listener.options.http.certificates = vec!["garbled".to_owned()];
    broken.listeners.push(listener);
    let garbled =
        holdfast_schema::proxy::ProxyCertificate { chain: "x".to_owned(), key: Default::default() };
    broken.certificates.insert("garbled".to_owned(), garbled);
    serving.cluster.configure(&broken);
    wait_for_report(&serving.cluster, ProxyState::Serving, |report| {
        report.revision == 2 && report.errors.iter().any(|error| error.contains("garbled"))
    });
}

#[test]
fn ordered_drain_waits_for_requests_and_can_be_undone() {
    let serving = Serving::start(|_| {}, &[]);
    let (cluster, machine) = (&serving.cluster, &serving.machine);
    let closes = || Client::connect(machine.address).unwrap().get("/revision").unwrap().closes;
    let request = serving.begin_request();
    cluster.change(|director| director.drain = Some(DrainOrder { timeout_ms: 600_000 }));
    wait_for_report(cluster, ProxyState::Draining, |report| report.connections == 1);
    eventually("responses ask clients to close", closes);
    assert_eq!(machine.status_of("/livez"), 200);
    request.completes();
    wait_for_report(cluster, ProxyState::Drained, |_| true);
    cluster.change(|director| director.drain = None);
    wait_for_report(cluster, ProxyState::Serving, |_| true);
    eventually("connections stay open again", || !closes());
}

#[test]
fn ordered_drain_closes_connections_at_its_deadline() {
    let serving = Serving::start(|_| {}, &[]);
    let mut request = serving.begin_request();
    serving.cluster.change(|director| director.drain = Some(DrainOrder { timeout_ms: 100 }));
    wait_for_report(&serving.cluster, ProxyState::Drained, |_| true);
    request.client.receive().unwrap_err();
}

#[test]
fn removed_proxy_stops_and_deletes_its_secrets() {
    let mut serving = Serving::start(|_| {}, &[]);
    // A director that has not applied the enrolment yet does not know the key either.
    let changes = {
        let mut director = serving.cluster.director(0);
        director.proxy_key = None;
        std::mem::take(&mut director.changes)
    };
    eventually("the director refuses twice", || serving.cluster.director(0).refusals >= 2);
    let request = serving.begin_request();

    serving.cluster.director(0).changes = changes + 1;
    eventually("the secrets are deleted", || serving.machine.state_files() == ["pid"]);
    assert!(Client::connect(serving.machine.address).is_err());
    request.completes();
    assert_eq!(serving.proxy.exit_code(), Some(3));
    fails(&mut serving.machine.run_command(&[]), 3, "has no enrolled proxy");
}
