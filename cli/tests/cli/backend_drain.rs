//! Tests `holdfast backend drain --wait` against a fake director.

use std::sync::Mutex;

use holdfast_admin::{ClusterStatus, ProxyCondition, ProxyStatus, SessionCount};
use serde_json::json;

use crate::fake::{FakeDirector, command_output, done, example, healthy, ok, read_item};
use crate::terminal::run_in_terminal;

const DRAIN: [&str; 5] = ["backend", "drain", "web", "web-1", "--wait"];
const COUNT: &str = "GET /v1/sessions/count?backend=web%2Fweb-1";

/// The revision that the drain creates.
const REVISION: u64 = 8;

/// Changes the responses to one poll. By default, both directors have applied the drain and report no sessions.
type Poll = fn(&mut ClusterStatus, &mut SessionCount);

const DRAINED: Poll = |_, _| {};
const BUSY: Poll = |_, count| count.by_state = states(&[("established", 3)]);

fn states(counts: &[(&str, u64)]) -> Vec<(String, u64)> {
    counts.iter().map(|(state, count)| ((*state).to_owned(), *count)).collect()
}

/// Starts a fake director that answers polls with `polls` in order, and then repeats the last answer.
fn director(polls: &'static [Poll]) -> FakeDirector {
    let started = Mutex::new(0);
    FakeDirector::start(move |request| {
        let line = request.line();
        let mut started = started.lock().unwrap();
        *started += usize::from(line == "GET /v1/status");
        let mut status = healthy();
        let cluster = status.cluster.as_mut().unwrap();
        (cluster.revision, cluster.backends[0].draining) = (REVISION, true);
        cluster.nodes.iter_mut().for_each(|node| (node.up, node.revision) = (true, Some(REVISION)));
        let mut count =
            SessionCount { total: 0, by_director: vec![], by_state: vec![], missing: vec![] };
        polls[(*started).clamp(1, polls.len()) - 1](cluster, &mut count);
        count.total = count.by_state.iter().map(|(_, sessions)| sessions).sum();
        match line.as_str() {
            "GET /v1/groups/web/backends/web-1" => read_item(&example(), request).unwrap(),
            "PATCH /v1/groups/web/backends" => done(REVISION, "revision 8"),
            "GET /v1/status" => ok(&status),
            COUNT => ok(&count),
            other => panic!("unexpected request {other}"),
        }
    })
}

#[test]
fn wait_ends_when_no_director_has_open_sessions() {
    let fake = director(&[
        // The responding director has not applied the change yet, so the backend does not appear as draining.
        |cluster, _| {
            (cluster.revision, cluster.backends[0].draining) = (REVISION - 1, false);
            cluster.nodes.iter_mut().for_each(|node| node.revision = Some(REVISION - 1));
        },
        |cluster, _| cluster.nodes[1].revision = None,
        BUSY,
        |_, count| count.by_state = states(&[("closed", 2), ("half-closed", 1)]),
        |_, count| count.missing = vec!["d2".into()],
        |cluster, _| cluster.leader = None,
        |_, count| count.by_state = states(&[("closed", 2), ("reset", 1)]),
    ]);
    let result = fake.run(&DRAIN);
    assert_eq!(result.code, 0, "{result:?}");
    assert!(result.out.starts_with("backend web/web-1 is drained ("), "{}", result.out);
    assert_eq!(
        result.err,
        "\
web/web-1: waiting for d1, d2 to apply the drain
web/web-1: waiting for d2 to apply the drain
web/web-1: waiting for sessions to end (3 open)
web/web-1: waiting for sessions to end (0 open); d2 did not answer and may have more
web/web-1: waiting for the cluster to have a leader
"
    );
    assert_eq!(fake.requests()[1].body["backends"]["web-1"]["draining"], true);
    assert_eq!(fake.request_lines().iter().filter(|line| *line == COUNT).count(), 4);
}

#[test]
fn wait_includes_the_requests_at_proxies() {
    fn proxy(state: ProxyCondition, revision: Option<u64>) -> Vec<ProxyStatus> {
        vec![ProxyStatus { name: "p1".into(), state, revision, ..Default::default() }]
    }
    let fake = director(&[
        |cluster, _| cluster.proxies = proxy(ProxyCondition::Disconnected, None),
        |cluster, count| {
            cluster.proxies = proxy(ProxyCondition::Serving, Some(REVISION));
            count.by_state = states(&[("proxied", 2)]);
        },
        |cluster, _| cluster.proxies = proxy(ProxyCondition::Serving, Some(REVISION - 1)),
        |cluster, _| cluster.proxies = proxy(ProxyCondition::Unhealthy, None),
    ]);
    let result = fake.run(&DRAIN);
    assert_eq!(result.code, 0, "{result:?}");
    assert_eq!(
        result.err,
        "\
web/web-1: waiting for proxy p1 to apply the drain
web/web-1: waiting for sessions to end (2 open)
web/web-1: waiting for proxy p1 to apply the drain
"
    );
}

#[test]
fn result_names_directors_that_are_down() {
    const DOWN: Poll =
        |cluster, _| (cluster.nodes[1].up, cluster.nodes[1].revision) = (false, None);
    let expected = json!({ "revision": 8, "message": "backend web/web-1 is drained", "down": ["d2"], "changed": true });
    assert_eq!(director(&[BUSY, DOWN]).json(&DRAIN).value(), expected);
    assert!(director(&[DOWN]).run(&DRAIN).ok().ends_with("sessions were counted: d2\n"));
}

#[test]
fn terminal_shows_each_count_in_one_line() {
    if !holdfast_test_support::installed(&["script"]) {
        return;
    }
    let fake =
        director(&[BUSY, |_, count| count.by_state = states(&[("established", 1)]), DRAINED]);
    let (code, screen) = run_in_terminal(&fake, &DRAIN.join(" "), "no prompt", "");
    let line = |open| format!("\r\x1b[Kweb/web-1: waiting for sessions to end ({open} open)");
    let expected = format!("{}{}\r\x1b[Kbackend web/web-1 is drained", line(3), line(1));
    assert!(code == 0 && screen.starts_with(&expected), "{screen:?}");
}

#[test]
fn timeout_exits_with_7_and_gives_the_reason() {
    let fake = director(&[BUSY]);
    let result = fake.run(&[&DRAIN[..], &["--timeout", "2s"]].concat());
    let expected =
        "is not drained after 2s; the drain continues, waiting for sessions to end (3 open)";
    assert!(result.code == 7 && result.err.contains(expected), "{result:?}");
    let without_wait = fake.run(&["backend", "drain", "web", "web-1", "--timeout", "2s"]);
    assert!(without_wait.failed(2).contains("--wait"));
}

#[test]
fn interruption_leaves_the_backend_draining() {
    if !holdfast_test_support::installed(&["kill"]) {
        return;
    }
    for signal in ["-INT", "-TERM"] {
        let fake = director(&[BUSY]);
        let child = fake.command(&[&["--output", "json"], &DRAIN[..]].concat()).spawn().unwrap();
        fake.wait_for(COUNT);
        let kill =
            std::process::Command::new("kill").args([signal, &child.id().to_string()]).status();
        assert!(kill.unwrap().success());
        let err = command_output(child.wait_with_output().unwrap()).failed(130);
        assert!(err.contains("the drain of backend web/web-1 continues"), "{err}");
        assert_eq!(fake.requests().iter().filter(|request| request.method == "PATCH").count(), 1);
    }
}

#[test]
fn concurrent_undrain_or_removal_ends_the_wait() {
    let result = director(&[BUSY, |cluster, _| cluster.backends[0].draining = false]).run(&DRAIN);
    assert!(result.code == 6 && result.err.contains("another request undrained it"), "{result:?}");
    let result = director(&[BUSY, |cluster, _| cluster.backends.clear()]).run(&DRAIN);
    assert!(result.code == 1 && result.err.contains("was removed"), "{result:?}");
}

#[test]
fn backend_name_with_a_slash_gets_a_hint() {
    let fake = director(&[DRAINED]);
    let error = fake.run(&["backend", "drain", "shop/s1"]).failed(2);
    assert!(error.contains("two arguments: `shop s1`") && fake.requests().is_empty(), "{error}");
}
