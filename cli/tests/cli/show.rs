//! Tests the complete output of read-only commands.

use holdfast_admin::{
    LeadingDrop, ListenerStatus, Outage, RaftGroupStatus, SessionCount, SessionList, Status,
};
use holdfast_config::parse_cluster;
use holdfast_schema::cluster::MemberState;
use holdfast_schema::flow::Protocol;
use holdfast_schema::session::{ForwardingMode, SessionFlags};
use serde_json::json;

use crate::fake::{FakeDirector, example, healthy, ok, session, status, with_config};

fn with_status(status: Status) -> FakeDirector {
    FakeDirector::start(move |request| {
        assert_eq!(request.line(), "GET /v1/status");
        ok(&status)
    })
}

#[test]
fn status_shows_members_groups_backends_and_problems() {
    let expected = "\
director  d1, holdfastd 0.1.0, skb XDP, ready
cluster   0123456789abcdef0123456789abcdef, revision 7, membership epoch 3, leader d1
certs     61 days left for d2, 7000 days left for the CA
state     not settled
planned   drain of d2
groups    3 (d1 leads 2), 42 replicated sessions; WITHOUT LEADER: shard-1; shard-0 is 2 entries behind here

NODE  ADDRESS         STATE     UP   READY  ANNOUNCED  SESSIONS  VOTES  LIPS
d1*   192.0.2.1:7411  active    yes  yes    announced       100      2  198.51.100.1
d2    192.0.2.2:7411  draining  no   -      -                 -      0  198.51.100.2

BACKEND    ADDRESS        WEIGHT  HEALTH               WHY
web/web-1  10.0.0.11:443     100  healthy              -
web/web-2  10.0.0.11:443     100  UNHEALTHY, draining  connection refused
web/web-3  10.0.0.11:443     100  unknown              -

problem: d2 is draining
problem: shard-1 has no leader
warning: huge pages are not available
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
fn serving(problem: Option<&str>) -> Status {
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
    status.cluster.as_mut().unwrap().listeners = Some(vec![listener]);
    status
}

#[test]
fn status_shows_ports_backups_and_backends_without_port() {
    let mut status = serving(None);
    let cluster = status.cluster.as_mut().unwrap();
    let listener = &mut cluster.listeners.as_mut().unwrap()[0];
    listener.ports = holdfast_schema::config::NumberSet::new([443..=443, 8_000..=8_100]);
    listener.served_by_backups = true;
    cluster.backends[0].backup = true;
    cluster.backends[0].address.set_port(0);
    let fake = with_status(status);
    let warning = "warning: listener web (tcp 203.0.113.10:443,8000-8100) is served by the backup \
                   backends of group web";
    assert!(fake.run(&["status"]).ok().contains(warning));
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
    assert!(fake.run(&["status"]).ok().contains(&format!("warning: backend web/web-1: {reason}")));
}

#[test]
fn listener_without_backends_fails_service_check_but_not_cluster_check() {
    let fake = with_status(serving(Some("no backend of group web is healthy")));
    let problem = "listener web (tcp 203.0.113.10:443) takes no new connections: no backend of group web is healthy";
    assert!(fake.run(&["status"]).ok().contains(&format!("\nproblem: {problem}\n")));
    fake.run(&["status", "--check"]).ok();
    for args in [&["status", "--check-services"][..], &["status", "--check", "--check-services"]] {
        let result = fake.run(args);
        assert_eq!(result.code, 5);
        assert!(result.err.starts_with(&format!("error: {problem}\n")), "{}", result.err);
    }
    let fake = with_status(serving(None));
    fake.run(&["status", "--check", "--check-services"]).ok();
    // An unhealthy backend causes only a warning if other backends still serve the listener.
    let mut unhealthy = serving(None);
    let backends = &mut unhealthy.cluster.as_mut().unwrap().backends;
    backends[1].draining = false;
    backends[0].reason = Some("it does not answer for 203.0.113.11".into());
    let out = with_status(unhealthy).run(&["status"]).ok();
    assert!(out.contains("warning: backend web/web-2 is unhealthy: connection refused\n"), "{out}");
    let warning = "warning: backend web/web-1: it does not answer for 203.0.113.11\n";
    assert!(out.contains(warning), "{out}");
    // The check must not pass against a director that does not report listener health.
    let err = with_status(healthy()).run(&["status", "--check-services"]);
    assert_eq!(err.code, 1);
    assert!(err.err.contains("d1 runs holdfastd 0.1.0, which does not report"), "{}", err.err);
    let mut leaderless = serving(None);
    leaderless.cluster.as_mut().unwrap().leader = None;
    assert_eq!(with_status(leaderless).run(&["status", "--check-services"]).code, 5);
}

#[test]
fn outage_is_shown_once_and_fails_the_service_check() {
    let mut status = serving(None);
    let outage = Outage {
        kind: "bgp_down".into(),
        directors: vec!["d2".into()],
        message: "d2: BGP is down".into(),
        remedy: "repair it".into(),
    };
    status.warnings = vec![outage.to_string()];
    status.cluster.as_mut().unwrap().outages = Some(vec![outage]);
    status.leading_drop =
        Some(LeadingDrop { reason: "no_route".into(), packets: 3, of_packets: 9, seconds: 10 });
    let fake = with_status(status);
    let out = fake.run(&["status"]).ok();
    assert!(out.contains("drops     mostly no_route: 3 of 9 packets in the last 10 s\n"), "{out}");
    assert!(out.contains("state     OUTAGE\n"), "{out}");
    assert!(out.ends_with("\n\nproblem: d2: BGP is down\n remedy: repair it\n"), "{out}");
    let result = fake.run(&["status", "--check-services"]);
    assert_eq!(result.code, 5);
    assert!(
        result.err.starts_with("error: d2: BGP is down; remedy: repair it\n"),
        "{}",
        result.err
    );
}

#[test]
fn service_check_requires_announced_vips_but_not_leader() {
    let mut status = serving(None);
    let cluster = status.cluster.as_mut().unwrap();
    (cluster.leader, cluster.outages) = (None, Some(Vec::new()));
    let out = with_status(status.clone()).run(&["status", "--check-services"]).ok();
    assert!(out.contains("warning: each director follows its own health checks"), "{out}");
    status.cluster.as_mut().unwrap().nodes[0].announcement =
        Some(holdfast_admin::Announcement::Withdrawn);
    let result = with_status(status).run(&["status", "--check-services"]);
    assert_eq!(result.code, 5);
    assert!(result.err.contains("no reachable director announces the VIPs"), "{}", result.err);
}

#[test]
fn duplicate_problem_is_reported_once() {
    let mut removed = healthy();
    removed.not_ready = vec!["this director was removed from the cluster".into()];
    let cluster = removed.cluster.as_mut().unwrap();
    (cluster.settled, cluster.unsettled) = (false, removed.not_ready.clone());
    let out = with_status(removed.clone()).run(&["status"]).ok();
    assert_eq!(out.matches("problem:").count(), 1, "{out}");
    let cluster = removed.cluster.as_mut().unwrap();
    cluster.unsettled = vec!["d1 is not ready: no rule".into(), "d2 is down".into()];
    removed.not_ready = vec!["no rule".into()];
    let err = with_status(removed).run(&["status", "--check"]).err;
    assert!(err.starts_with("error: d1 is not ready: no rule; d2 is down\n"), "{err}");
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
CLIENT            VIP               PROTOCOL  LISTENER  BACKEND    STATE        DIRECTOR  REPLICATED    AGE   IDLE
192.0.2.77:40000  203.0.113.10:443  tcp       web       web/web-1  established  d1        yes         7m07s  250ms
192.0.2.77:41000  203.0.113.10:443  tcp       web       web/web-1  established  d1        yes         7m07s  250ms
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
