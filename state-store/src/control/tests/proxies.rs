//! Tests the enrolment, drain and removal of proxies, and the lowering of their listeners.

use holdfast_schema::cluster::{ExtensionCommand, PROXY_GROUP, Proxy, ProxyCommand, ProxyDrain};
use holdfast_schema::config::{ClientAddress, ListenerProtocol, Scheduler};
use holdfast_schema::format::Format;

use super::*;

pub(super) fn proxy(n: u8) -> Proxy {
    let address = SocketAddr::from(([10, 8, 0, n], 7_080));
    Proxy { address, status_port: 7_081, key_fingerprint: [n; 32], drain: None }
}

fn issue(name: &str) -> ControlCommand {
    let slot = JoinSlot { secret_hash: [1; 32], expires_at_s: 100 };
    ControlCommand::Proxy(ProxyCommand::IssueToken { name: name.into(), slot, now_s: 0 })
}

fn enrol(name: &str, proxy: Proxy) -> ControlCommand {
    ControlCommand::Proxy(ProxyCommand::Enrol { name: name.into(), secret_hash: [1; 32], proxy })
}

fn drain(name: &str, force: Option<&str>) -> ControlCommand {
    let drain = Some(ProxyDrain { timeout_ms: 1_000, with_director: false });
    let force = force.map(str::to_owned);
    ControlCommand::Proxy(ProxyCommand::SetDrain { name: name.into(), drain, force })
}

fn remove(name: &str) -> ControlCommand {
    ControlCommand::Proxy(ProxyCommand::Remove { name: name.into(), force: None })
}

fn http_spec() -> ClusterSpec {
    let mut spec = spec();
    spec.listeners[0].protocol = ListenerProtocol::Http;
    spec
}

/// A cluster with an HTTP listener and the proxies `p1` and `p2`.
fn cluster() -> Cluster {
    let mut cluster = Cluster::new();
    cluster.configure(http_spec()).unwrap();
    for (n, name) in [(1, "p1"), (2, "p2")] {
        cluster.expect_done(issue(name));
        cluster.expect_done(enrol(name, proxy(n)));
    }
    cluster
}

#[test]
fn http_listener_is_lowered_to_the_proxies() {
    let mut cluster = cluster();
    let before = cluster.record.cluster.groups[PROXY_GROUP].clone();
    let mut spec = http_spec();
    let options = &mut spec.listeners[0].options;
    (options.scheduler, options.mss, options.http.gzip) =
        (Scheduler::RoundRobin, Some(1_300), true);
    cluster.configure(spec.clone()).unwrap();

    let state = &cluster.record.cluster;
    let lowered = &state.listeners["web"].spec;
    assert_eq!((lowered.protocol, lowered.group.as_str()), (ListenerProtocol::Tcp, PROXY_GROUP));
    let options = &lowered.options;
    assert_eq!(options.client_address, ClientAddress::ProxyV2);
    assert_eq!((options.scheduler, options.mss), (Scheduler::Maglev, Some(1_300)));
    assert_eq!(options.reset_dead_after_ms, Some(5_000));
    let mut patient = spec.listeners[0].clone();
    patient.options.reset_dead_after_ms = Some(60_000);
    assert_eq!(patient.lowered().options.reset_dead_after_ms, Some(60_000));
    assert!(lowered.idle_timeout_ms > spec.listeners[0].idle_timeout_ms);
    assert_eq!(state.as_written(&state.listeners["web"]), &spec.listeners[0]);
    assert_eq!(state.groups[PROXY_GROUP], before, "a new configuration keeps the proxies' IDs");
    assert_eq!(before.spec.health_of(&before.backends["p2"].spec).check.port, Some(7_081));
}

#[test]
fn group_of_proxies_exists_only_while_needed() {
    let mut cluster = cluster();
    cluster.configure(spec()).unwrap();
    cluster.expect_done(remove("p1"));
    assert!(cluster.record.cluster.groups.contains_key(PROXY_GROUP));
    cluster.expect_done(remove("p2"));
    assert!(!cluster.record.cluster.groups.contains_key(PROXY_GROUP));
    cluster.expect_refused(RefusalCode::NotFound, remove("p2"));
}

#[test]
fn token_enrols_one_proxy_and_replaces_its_key() {
    let mut cluster = cluster();
    cluster.expect_refused(RefusalCode::NotAllowed, enrol("p1", proxy(3)));
    cluster.expect_refused(RefusalCode::Invalid, issue(PROXY_GROUP));
    let id = |cluster: &Cluster| cluster.record.cluster.groups[PROXY_GROUP].backends["p1"].id;
    let (before, position) = (id(&cluster), cluster.record.cluster.position());
    cluster.expect_done(issue("p1"));
    cluster.expect_refused(RefusalCode::Exists, enrol("p1", proxy(2)));
    cluster.expect_done(enrol("p1", Proxy { key_fingerprint: [9; 32], ..proxy(1) }));
    assert_eq!(id(&cluster), before, "the sessions of the proxy continue");
    assert_eq!(cluster.record.cluster.proxies.with_key(&[1; 32]), None);
    assert!(cluster.record.cluster.position() > position);
}

#[test]
fn unreachable_address_is_refused_with_its_cause() {
    let mut cluster = cluster();
    cluster.expect_done(issue("p3"));
    for (address, cause) in [
        ("127.0.0.1:7080", "routers cannot forward"),
        ("10.8.0.3:7081", "different status port"),
        ("203.0.113.10:7080", "VIP"),
        ("10.99.0.3:7080", "LIP pool"),
        ("[2001:db8::3]:7080", "address family"),
    ] {
        let proxy = Proxy { address: address.parse().unwrap(), ..proxy(3) };
        let message = cluster.expect_refused(RefusalCode::Invalid, enrol("p3", proxy));
        assert!(message.contains(cause), "{message}");
    }
    let mut spec = http_spec();
    spec.listeners[0].vip = proxy(1).address.ip();
    assert!(cluster.configure(spec).unwrap_err().message.contains("proxy p1"));
}

#[test]
fn last_serving_proxy_is_drained_only_by_force() {
    let mut cluster = cluster();
    cluster.expect_done(drain("p1", None));
    assert!(cluster.record.cluster.groups[PROXY_GROUP].backends["p1"].spec.draining);
    cluster.expect_refused(RefusalCode::Precondition, drain("p2", None));
    cluster.expect_refused(RefusalCode::Precondition, remove("p2"));
    cluster.expect_done(drain("p2", Some("maintenance")));
    assert_eq!(cluster.record.forced.last().unwrap().operation, "drain proxy p2");
}

#[test]
fn proxies_and_their_listeners_need_format_5() {
    let mut cluster = Cluster::new();
    cluster.record.cluster.format = Format::FOURTH;
    cluster.expect_refused(RefusalCode::Precondition, issue("p1"));
    assert!(cluster.configure(http_spec()).unwrap_err().message.contains("format 5"));
}

#[test]
fn upgraded_cluster_requires_header_mac_only_on_command() {
    let mut cluster = cluster();
    let key = cluster.record.cluster.required_header_key();
    assert!(key.is_some(), "a new cluster requires the MAC from the start");
    cluster.record.cluster.format = Format::TENTH;

    let (version, next_director) =
        (cluster.record.cluster.discovery.version, cluster.record.cluster.next.director);
    let raise = ControlCommand::RaiseFormat { to: Format::ELEVENTH, next_director };
    cluster.expect_done(raise.clone());
    assert_eq!(cluster.record.cluster.required_header_key(), None);
    assert_eq!(cluster.record.cluster.extensions.header_mac_pending, Some(version + 1));

    let position = cluster.record.cluster.position();
    cluster.expect_done(ControlCommand::Extension(ExtensionCommand::RequireHeaderMac));
    assert!(cluster.record.cluster.position() > position);
    cluster.expect_done(raise);
    assert_eq!(cluster.record.cluster.required_header_key(), key);
}
