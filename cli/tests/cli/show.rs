//! Tests the complete output of read-only commands.

use std::sync::atomic::{AtomicUsize, Ordering};

use holdfast_admin::{
    FindingKind, LeadingDrop, ListenerStatus, Outage, RaftGroupStatus, Served, SessionCount,
    SessionList, Status, Verdict,
};
use holdfast_config::parse_cluster;
use holdfast_schema::cluster::MemberState;
use holdfast_schema::flow::Protocol;
use holdfast_schema::session::{ForwardingMode, SessionFlags};
use serde_json::json;

use crate::fake::{
    FakeDirector, Reply, example, healthy, ok, session, status, verdict, with_config,
};

fn with_status(status: Status) -> FakeDirector {
    FakeDirector::start(move |request| {
        assert_eq!(request.line(), "GET /v1/status");
        ok(&status)
    })
}

#[test]
fn status_shows_members_groups_backends_and_problems() {
    let expected = "\
listeners none yet: `holdfast site add` or `holdfast apply`

problem: shard-1 has no leader
 remedy: start d2
warning: huge pages are not available
 remedy: reserve some
   note: d2 is draining

NODE  ADDRESS         STATE     UP   READY  ANNOUNCED  SESSIONS  VOTES  VERSION  LIPS
d1*   192.0.2.1:7411  active    yes  yes    announced       100      2  0.7.0    198.51.100.1
d2    192.0.2.2:7411  draining  no   -      -                 -      0  -        198.51.100.2

BACKEND    ADDRESS        WEIGHT  HEALTH               WHY
web/web-1  10.0.0.11:443     100  healthy              -
web/web-2  10.0.0.11:443     100  UNHEALTHY, draining  connection refused
web/web-3  10.0.0.11:443     100  unknown              -

director  d1, holdfastd 0.7.0, ready
cluster   0123456789abcdef0123456789abcdef, revision 7, membership epoch 3, leader d1
certs     61 days left for d2, 7000 days left for the CA
state     not settled
planned   drain of d2
groups    3 (d1 leads 2), 42 replicated sessions; WITHOUT LEADER: shard-1; shard-0 is 2 entries behind here
";
    let fake = with_status(status());
    assert_eq!(fake.run(&["status"]).ok(), expected);
    let groups = fake.run(&["status", "--groups"]).ok();
    assert!(
        groups.contains("shard-0     d1         3        120      118        40  d1      d2"),
        "{groups}"
    );
    assert_eq!(fake.json(&["status"]).value(), serde_json::to_value(status()).unwrap());
}

#[test]
fn status_check_fails_unless_cluster_is_settled_and_director_is_ready() {
    let fake = with_status(status());
    let result = fake.run(&["status", "--check"]);
    assert_eq!(result.code, 5);
    assert_eq!(
        result.err,
        "error: d2 is draining; shard-1 has no leader\n hint: `holdfast status` shows details\n"
    );
    with_status(healthy()).run(&["status", "--check"]).ok();
    let mut no_cluster = healthy();
    no_cluster.cluster = None;
    no_cluster.phase = "waiting".into();
    let fake = with_status(no_cluster);
    assert!(fake.run(&["status"]).ok().contains("cluster   none yet"));
    assert_eq!(fake.run(&["status", "--check"]).code, 5);
    let mut unready = healthy();
    unready.not_ready = vec!["kernel rules are missing".into()];
    let result = with_status(unready).json(&["status", "--check"]);
    assert_eq!(result.code, 5);
    let error: serde_json::Value = serde_json::from_str(&result.err).unwrap();
    assert_eq!(error["code"], "unhealthy");
    assert_eq!(error["message"], "d1 is not ready: kernel rules are missing");
}

/// Returns the status of a healthy cluster with one listener. The listener reports `problem`, if one is given.
pub fn serving(problem: Option<&str>) -> Status {
    let mut status = healthy();
    let listener = ListenerStatus {
        proxied: None,
        name: "web".into(),
        front: "203.0.113.10:443".parse().unwrap(),
        protocol: Protocol::Tcp,
        group: "web".into(),
        ports: None,
        served_by_backups: false,
        syns: None,
        backends: u32::from(problem.is_none()),
        problem: problem.map(str::to_owned),
    };
    let cluster = status.cluster.as_mut().unwrap();
    cluster.listeners = Some(vec![listener]);
    cluster.verdicts = vec![verdict("web", Served::Served)];
    status
}

#[test]
fn backups_pass_the_check_and_backends_may_lack_a_port() {
    let mut status = serving(None);
    let cluster = status.cluster.as_mut().unwrap();
    let listener = &mut cluster.listeners.as_mut().unwrap()[0];
    listener.served_by_backups = true;
    cluster.backends[0].backup = true;
    cluster.backends[0].address.set_port(0);
    let fake = with_status(status);
    fake.run(&["status", "--check-services"]).ok();
    let list = fake.run(&["backend", "list"]).ok();
    let row: Vec<&str> = list.lines().nth(1).unwrap().split_whitespace().take(5).collect();
    assert_eq!(row, ["web/web-1", "10.0.0.11", "100", "healthy,", "backup"]);
}

#[test]
fn unusable_backend_is_shown_with_its_cause() {
    let mut status = serving(None);
    let backend = &mut status.cluster.as_mut().unwrap().backends[0];
    let reason = "proxy p1 cannot use it: it refuses connections";
    (backend.unusable_by, backend.reason) = (vec!["p1".into()], Some(reason.into()));
    let fake = with_status(status);
    let list = fake.run(&["backend", "list"]).ok();
    assert!(list.contains("UNUSABLE") && list.contains(reason), "{list}");
}

#[test]
fn failing_verdict_comes_first_and_fails_only_the_service_check() {
    for (state, word) in [(Served::Down, "DOWN"), (Served::Degraded, "DEGRADED")] {
        let mut status = serving(None);
        let site = |name, state| Verdict { is_site: true, ..verdict(name, state) };
        let verdicts = &mut status.cluster.as_mut().unwrap().verdicts;
        verdicts.extend([site("www", Served::Served), site("wiki", state)]);
        let fake = with_status(status);
        let out = fake.run(&["status", "--check"]).ok();
        let head = format!("listeners served: web\nsites     {word}: wiki; served: www\n");
        assert!(out.starts_with(&head), "{out}");
        let result = fake.run(&["status", "--check-services"]);
        let error = format!("error: site wiki is {}: the cause\n", state.label());
        assert!(result.code == 5 && result.err.starts_with(&error), "{result:?}");
    }
    with_status(serving(None)).run(&["status", "--check", "--check-services"]).ok();
}

#[test]
fn group_without_backends_fails_the_service_check_before_clients_fail() {
    let result = with_status(serving(Some("no backend"))).run(&["status", "--check-services"]);
    assert!(result.code == 5 && result.err.contains("listener web: no backend"), "{result:?}");
}

#[test]
fn service_check_names_a_failing_listener_once() {
    let mut status = serving(None);
    let cluster = status.cluster.as_mut().unwrap();
    cluster.verdicts = vec![verdict("web", Served::Down)];
    let message = "listener web (tcp 203.0.113.10:443) is down: the cause".to_owned();
    cluster.outages = Some(vec![Outage { message, ..bgp_outage() }]);
    let result = with_status(status).run(&["status", "--check-services"]);
    assert!(result.code == 5 && result.err.matches("the cause").count() == 1, "{result:?}");
}

fn bgp_outage() -> Outage {
    Outage {
        kind: "bgp_down".into(),
        directors: vec!["d2".into()],
        message: "d2: BGP is down".into(),
        remedy: "repair it".into(),
    }
}

#[test]
fn lost_redundancy_leaves_listeners_served_but_fails_the_service_check() {
    let mut status = serving(None);
    status.warnings = vec![bgp_outage().to_string()];
    status.findings = vec![FindingKind::BgpDown.problem("d2", "d2: BGP is down", "repair it")];
    status.cluster.as_mut().unwrap().outages = Some(vec![bgp_outage()]);
    status.leading_drop =
        Some(LeadingDrop { reason: "no_route".into(), packets: 3, of_packets: 9, seconds: 10 });
    let fake = with_status(status);
    let out = fake.run(&["status"]).ok();
    assert!(out.contains("drops     mostly no_route: 3 of 9 packets in the last 10 s\n"), "{out}");
    let head = "listeners served: web\n\nproblem: d2: BGP is down\n remedy: repair it\n\n";
    assert!(out.starts_with(head) && !out.contains("OUTAGE"), "{out}");
    let result = fake.run(&["status", "--check-services"]);
    let error = "error: d2: BGP is down; remedy: repair it\n";
    assert!(result.code == 5 && result.err.starts_with(error), "{result:?}");
}

/// Removes the fields that release 0.6.0 does not send.
fn of_previous_release(mut status: Status) -> FakeDirector {
    status.version = "0.6.0".into();
    status.findings.clear();
    status.cluster.as_mut().unwrap().verdicts.clear();
    with_status(status)
}

#[test]
fn faults_of_previous_release_become_findings() {
    let mut status = serving(Some("no backend is healthy"));
    status.not_ready = vec!["no rule".into()];
    status.warnings.push(bgp_outage().to_string());
    let cluster = status.cluster.as_mut().unwrap();
    cluster.outages = Some(vec![bgp_outage()]);
    cluster.unsettled = vec!["d1 is not ready: no rule".into(), "d2 is down".into()];
    cluster.backends[1].draining = false;
    let out = of_previous_release(status).run(&["status"]).ok();
    let lines =
        out.lines().filter(|line| line.starts_with("problem") || line.starts_with("warning"));
    assert!(out.starts_with("listeners DOWN: web\n"), "{out}");
    assert_eq!(
        Vec::from_iter(lines),
        [
            "problem: d2: BGP is down",
            "problem: d1 is not ready: no rule",
            "problem: d2 is down",
            "problem: listener web is down: no backend is healthy",
            "warning: huge pages are not available",
            "warning: backend web/web-2: connection refused",
        ]
    );
}

#[test]
fn service_check_of_previous_release_requires_announced_vips_but_no_leader() {
    let mut status = serving(None);
    status.cluster.as_mut().unwrap().leader = None;
    let out = of_previous_release(status.clone()).run(&["status", "--check-services"]).ok();
    assert!(out.starts_with("listeners without a verdict: web\n"), "{out}");
    status.cluster.as_mut().unwrap().nodes[0].announcement =
        Some(holdfast_admin::Announcement::Withdrawn);
    let result = of_previous_release(status).run(&["status", "--check-services"]);
    assert_eq!(result.code, 5);
    assert!(result.err.contains("no reachable director announces the VIPs"), "{}", result.err);
}

#[test]
fn wait_outlasts_a_starting_daemon_and_an_unsettled_cluster() {
    let requests = AtomicUsize::new(0);
    let fake = FakeDirector::start(move |_| match requests.fetch_add(1, Ordering::Relaxed) {
        0 => Reply::Disconnect,
        1 => ok(&status()),
        _ => ok(&healthy()),
    });
    let result = fake.run(&["status", "--check", "--wait"]);
    assert!(result.code == 0 && result.out.contains("state     settled"), "{result:?}");
    assert!(
        result.err.ends_with("\nwaiting: d2 is draining; shard-1 has no leader\n"),
        "{result:?}"
    );
    let missing = fake.socket().with_file_name("missing.sock");
    let err = crate::fake::run(&missing, &["status", "--check", "--wait", "--timeout", "100ms"]);
    assert!(err.failed(7).contains("the check still fails after 100ms"));
    fake.run(&["status", "--wait"]).failed(2);
}

#[test]
fn wait_accepts_a_drained_director_once_the_cluster_has_settled() {
    let drained = |mut status: Status| {
        status.not_ready = vec!["it is drained".into()];
        status.cluster.as_mut().unwrap().nodes[0].state = MemberState::Drained;
        with_status(status)
    };
    assert_eq!(drained(healthy()).run(&["status", "--check"]).code, 5);
    drained(healthy()).run(&["status", "--check", "--wait"]).ok();
    drained(status()).run(&["status", "--check", "--wait", "--timeout", "100ms"]).failed(7);
}

#[test]
fn many_leaderless_groups_are_summarised() {
    let groups = |without: usize| {
        let mut status = healthy();
        let cluster = status.cluster.as_mut().unwrap();
        let one = cluster.groups[0].clone();
        let leader = |nth| (nth >= without).then(|| "d1".to_owned());
        cluster.groups = (0..9)
            .map(|nth| RaftGroupStatus {
                name: format!("shard-{nth}"),
                leader: leader(nth),
                ..one.clone()
            })
            .collect();
        let out = with_status(status).run(&["status"]).ok();
        out.lines().find_map(|line| line.strip_prefix("groups    ")).unwrap().to_owned()
    };
    assert_eq!(groups(9), "9, 0 replicated sessions; WITHOUT LEADER: all");
    assert!(groups(5).ends_with("; WITHOUT LEADER: 5 from shard-0 to shard-4"));
    assert!(groups(2).ends_with("; WITHOUT LEADER: shard-0, shard-1"));
}

#[test]
fn status_shows_whether_drained_director_may_be_switched_off() {
    let drained = |voters: &[&str], other_is_ready: bool| {
        let mut status = healthy();
        let cluster = status.cluster.as_mut().unwrap();
        cluster.nodes[1].state = MemberState::Drained;
        cluster.nodes[1].up = true;
        cluster.nodes[0].ready = Some(other_is_ready);
        let mut third = cluster.nodes[0].clone();
        third.name = "d3".into();
        cluster.nodes.push(third);
        cluster.groups[1].voters = voters.iter().map(|name| (*name).to_owned()).collect();
        let out = with_status(status).run(&["status"]).ok();
        let line = out.lines().find_map(|line| line.strip_prefix("drained   "));
        line.unwrap_or_else(|| panic!("{out}")).to_owned()
    };
    assert_eq!(drained(&["d1"], true), "d2 may be switched off");
    assert!(
        drained(&["d1", "d2", "d3"], true).starts_with("d2 may be switched off; until it is back")
    );
    assert!(drained(&["d2"], true).ends_with("without its vote there is no majority"));
    assert!(drained(&["d1"], false).ends_with("no other director is serving"));
}

#[test]
fn nodes_and_backends_are_listed() {
    let fake = with_status(status());
    let nodes = fake.run(&["node", "list"]).ok();
    assert!(nodes.starts_with("NODE  ADDRESS"), "{nodes}");
    assert!(nodes.contains(" VERSION ") && nodes.contains(" 0.7.0 "), "{nodes}");
    assert_eq!(nodes.lines().count(), 3);
    assert_eq!(fake.json(&["node", "list"]).value()["nodes"][1]["name"], "d2");
    let backends = fake.run(&["backend", "list"]).ok();
    assert_eq!(backends.lines().count(), 4);
    assert_eq!(fake.run(&["backend", "list", "api"]).ok().lines().count(), 1);
    let shown = fake.json(&["backend", "list", "web"]).value();
    assert_eq!(shown["backends"].as_array().unwrap().len(), 3);
    assert_eq!(shown["backends"][1]["reason"], "connection refused");
    let mut no_cluster = status();
    no_cluster.cluster = None;
    let fake = with_status(no_cluster);
    for command in [["node", "list"], ["backend", "list"]] {
        let err = fake.run(&command).failed(5);
        assert!(err.contains("director d1 belongs to no cluster yet"), "{err}");
    }
}

#[test]
fn configuration_is_shown_as_tables_and_toml() {
    let fake = with_config(example(), 0);
    assert_eq!(
        fake.run(&["listener", "list"]).ok(),
        "\
LISTENER  PROTOCOL  VIP               GROUP  MODE      REPLICATE AFTER  IDLE TIMEOUT  UNKNOWN  SCHEDULER  PERSISTENCE
web       tcp       203.0.113.10:443  web    full-nat  3s               15m           reset    maglev     -
"
    );
    assert_eq!(
        fake.run(&["group", "list"]).ok(),
        "\
GROUP  BACKENDS  HEALTH CHECK                                           LISTENERS
web           2  http :8080 /healthz every 2s within 1s, rise 2 fall 3  web
"
    );
    let listeners = fake.json(&["listener", "list"]).value();
    assert_eq!(
        (listeners["revision"].as_u64(), &listeners["listeners"][0]["name"]),
        (Some(7), &json!("web"))
    );
    assert_eq!(fake.json(&["group", "list"]).value()["groups"][0]["backends"][1]["weight"], 50);
    let file = fake.run(&["config", "show"]).ok();
    assert!(file.starts_with("kind = \"cluster\"\nrevision = 7\n"), "{file}");
    assert_eq!(parse_cluster(&file, "shown"), Ok(example()));
    assert_eq!(fake.json(&["config", "show"]).value()["revision"], 7);
}

#[test]
fn sessions_are_listed_and_filtered() {
    let fake = FakeDirector::start(|_| {
        ok(&SessionList {
            sessions: vec![session(40_000), session(41_000)],
            truncated: true,
            missing: vec!["d3".into()],
        })
    });
    let result = fake.run(&[
        "session",
        "list",
        "--client",
        "192.0.2.77:40000",
        "--vip",
        "203.0.113.10",
        "--backend",
        "web/web-1",
        "--state",
        "established",
        "--limit",
        "2",
    ]);
    assert_eq!(result.code, 0);
    assert_eq!(
        result.out,
        "\
CLIENT            VIP               PROTOCOL  LISTENER  BACKEND    STATE        DIRECTOR  REPLICATED    AGE   IDLE  LIP
192.0.2.77:40000  203.0.113.10:443  tcp       web       web/web-1  established  d1        yes         7m07s  250ms  198.51.100.1:2048
192.0.2.77:41000  203.0.113.10:443  tcp       web       web/web-1  established  d1        yes         7m07s  250ms  198.51.100.1:2048
"
    );
    assert_eq!(
        result.err,
        "note: showing only 2 sessions; filter with --client, --vip, --backend, --state, or raise --limit\n\
         note: d3 did not answer; their sessions may be missing\n"
    );
    assert_eq!(
        fake.request_lines(),
        [
            "GET /v1/sessions?client=192.0.2.77%3A40000&vip=203.0.113.10&backend=web%2Fweb-1&state=established&limit=2"
        ]
    );
    let shown = fake.json(&["session", "list", "--client", "192.0.2.77:40000"]).value();
    assert_eq!(shown["sessions"][0]["director"], "d1");
    assert_eq!(shown["missing"][0], "d3");
}

#[test]
fn session_show_prints_all_details() {
    let fake = FakeDirector::start(|_| {
        ok(&SessionList { sessions: vec![session(40_000)], truncated: false, missing: vec![] })
    });
    let expected = "\
tcp 192.0.2.77:40000 > 203.0.113.10:443
  state        established
  listener     web
  backend      web/web-1, 10.0.0.11:443
  LIP          198.51.100.1:2048
  director     d1
  replicated   yes
  held by      d1, d2
  age          7m07s
  client       last packet 1s ago
  backend      last packet 250ms ago
  idle timeout 15m
  incarnation  4294967301 by director 1
";
    assert_eq!(fake.run(&["session", "show", "192.0.2.77:40000"]).ok(), expected);
    // In `dnat` mode, replies may bypass the directors by mistake. The output reveals this mistake by showing that no
    // packet has arrived from the backend.
    let unanswered = FakeDirector::start(|_| {
        let mut session = session(40_000);
        session.record.mode = ForwardingMode::Dnat;
        session.record.flags = SessionFlags::CLIENT_OPENED;
        ok(&SessionList { sessions: vec![session], truncated: false, missing: vec![] })
    });
    let shown = unanswered.run(&["session", "show", "192.0.2.77:40000"]).ok();
    assert!(shown.contains("mode         dnat\n") && !shown.contains("LIP"), "{shown}");
    assert!(shown.contains("backend      no packet yet\n"), "{shown}");
    assert_eq!(fake.request_lines(), ["GET /v1/sessions?client=192.0.2.77%3A40000"]);
    let no_sessions = FakeDirector::start(|_| {
        ok(&SessionList { sessions: vec![], truncated: false, missing: vec![] })
    });
    let err = no_sessions.run(&["session", "show", "192.0.2.9"]).failed(1);
    assert!(err.starts_with("error: no director has a session of 192.0.2.9\n"), "{err}");
    let list = no_sessions.run(&["session", "list"]).ok();
    assert_eq!(list.lines().count(), 1);
}

#[test]
fn sessions_are_counted() {
    let fake = FakeDirector::start(|_| {
        ok(&SessionCount {
            total: 1_234,
            by_director: vec![("d1".into(), 1_200), ("d2".into(), 34)],
            by_state: vec![("established".into(), 1_234)],
            missing: vec![],
        })
    });
    let expected = "\
1234 sessions

DIRECTOR  SESSIONS
d1            1200
d2              34

STATE        SESSIONS
established      1234
";
    assert_eq!(fake.run(&["session", "count"]).ok(), expected);
    assert_eq!(fake.run(&["session", "count", "--backend", "web/b"]).ok(), expected);
    assert_eq!(
        fake.request_lines(),
        ["GET /v1/sessions/count", "GET /v1/sessions/count?backend=web%2Fb"]
    );
    assert_eq!(fake.json(&["session", "count"]).value()["total"], 1_234);
}

#[test]
fn json_output_keeps_unknown_fields() {
    let fake = FakeDirector::start(|_| {
        let mut json = serde_json::to_value(healthy()).unwrap();
        json["moon"] = json!("full");
        ok(&json)
    });
    assert_eq!(fake.json(&["status"]).value()["moon"], "full");
    fake.run(&["status"]).ok();
}
