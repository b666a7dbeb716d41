//! Tests the requests and the output of commands that change the cluster.

use holdfast_admin::{ErrorCode, NodeAdded};
use holdfast_config::reference::EXAMPLE_CLUSTER;
use serde_json::{Value, json};

use crate::fake;
use crate::fake::{FakeDirector, done, error, example, ok, run_with_input, with_config};

#[test]
fn cluster_init_sends_the_shard_count() {
    let fake = FakeDirector::always(|| done(1, "cluster 0123 begun with 8 shards"));
    let out = fake.run(&["cluster", "init", "--shards", "8"]).ok();
    assert!(out.starts_with("cluster 0123 begun with 8 shards\nnext: "), "{out}");
    assert_eq!(fake.requests()[0].line(), "POST /v1/cluster/init");
    assert_eq!(fake.requests()[0].body, json!({ "shards": 8 }));
    fake.run(&["cluster", "init"]).ok();
    assert_eq!(fake.requests()[1].body, json!({ "shards": 64 }));
}

#[test]
fn node_add_prints_token_and_join_command() {
    let fake = FakeDirector::always(|| {
        ok(&NodeAdded {
            name: "d2".into(),
            token: "hfj1-secret".into(),
            command: "HOLDFAST_JOIN_TOKEN=hfj1-secret holdfastd --config /etc/holdfast/node.toml"
                .into(),
            expires_in_s: 1_800,
        })
    });
    let out = fake.run(&["node", "add", "d2", "--expires", "30m"]).ok();
    assert!(
        out.contains(
            "\n  HOLDFAST_JOIN_TOKEN=hfj1-secret holdfastd --config /etc/holdfast/node.toml\n"
        ),
        "{out}"
    );
    assert!(out.contains("The token can be used once, within 30m."), "{out}");
    assert_eq!(fake.requests()[0].line(), "POST /v1/nodes");
    assert_eq!(fake.requests()[0].body, json!({ "name": "d2", "expires_in_s": 1_800 }));
    assert_eq!(fake.json(&["node", "add", "d2"]).value()["token"], "hfj1-secret");
    assert_eq!(fake.requests()[1].body["expires_in_s"], 3_600);
}

#[test]
fn nodes_are_undrained_and_removed() {
    let fake = FakeDirector::always(|| done(3, "d2 is undrained"));
    assert_eq!(fake.run(&["node", "undrain", "d2"]).ok(), "d2 is undrained\n");
    fake.run(&["node", "remove", "d2"]).ok();
    fake.run(&["node", "remove", "d2", "--force", "the machine burnt down"]).ok();
    assert_eq!(
        fake.request_lines(),
        ["POST /v1/nodes/d2/undrain", "DELETE /v1/nodes/d2", "DELETE /v1/nodes/d2"]
    );
    assert_eq!(fake.requests()[1].body, json!({}));
    assert_eq!(fake.requests()[2].body, json!({ "force": "the machine burnt down" }));
}

#[test]
fn listeners_are_added_changed_and_removed() {
    let fake = with_config(example(), 0);
    let out = fake
        .run(&[
            "listener",
            "add",
            "dns",
            "--vip",
            "203.0.113.53",
            "--port",
            "53",
            "--protocol",
            "udp",
            "--group",
            "web",
            "--replicate-after",
            "never",
            "--idle-timeout",
            "30s",
            "--new-udp",
            "ask",
            "--mode",
            "full-nat",
            "--scheduler",
            "maglev",
        ])
        .ok();
    assert_eq!(out, "listener dns added (revision 8)\n");
    let change = fake.last_change();
    assert_eq!(change["expected_version"], "");
    assert_eq!(change.get("force"), None);
    assert_eq!(
        change["spec"],
        json!({
            "name": "dns", "vip": "203.0.113.53", "port": 53, "protocol": "udp", "mode": "full-nat",
            "group": "web", "replicate_after": "never", "idle_timeout_ms": 30_000,
            "unknown_session": "drop", "new_udp": "ask", "fast_lane": true,
            "reset_dead_after_ms": null, "tunnel": "ipip", "client_address": "none", "mss": null,
        })
    );
    fake.run(&["listener", "set", "web", "--replicate-after", "0", "--unknown-session", "drop"])
        .ok();
    let web = fake.spec()["listeners"][0].clone();
    assert_eq!((&web["replicate_after"], &web["port"]), (&json!({ "millis": 0 }), &json!(443)));
    assert_eq!(web["unknown_session"], "drop");
    fake.run(&["listener", "set", "web", "--vip", "203.0.113.11", "--port", "444"]).ok();
    assert_eq!(fake.spec()["listeners"][0]["port"], 444);
    let same = fake.run(&["listener", "set", "web", "--port", "444"]).ok();
    assert_eq!(same, "nothing to change\n");
    let done = fake.json(&["listener", "remove", "dns", "--force", "no more"]).value();
    assert_eq!(done["revision"], 11);
    assert_eq!(fake.last_change()["force"], "no more");
    assert_eq!(fake.spec()["listeners"].as_array().unwrap().len(), 1);
}

#[test]
fn groups_and_backends_are_added_changed_and_removed() {
    let fake = with_config(example(), 0);
    let result = fake.run(&[
        "group",
        "add",
        "api",
        "--health",
        "http",
        "--path",
        "/up",
        "--interval",
        "500ms",
        "--rise",
        "1",
    ]);
    assert_eq!(result.out, "group api added (revision 8)\n");
    let health = fake.spec()["groups"][1]["health"].clone();
    assert_eq!(
        health["check"],
        json!({ "type": "http", "port": null, "path": "/up", "host": null, "status": null })
    );
    assert_eq!((&health["interval_ms"], &health["timeout_ms"]), (&json!(500), &json!(500)));
    assert_eq!(
        fake.run(&["backend", "add", "api", "a1", "10.0.1.1:80", "--weight", "5"]).ok(),
        "backend api/a1 added (revision 9)\n"
    );
    let a1 = || fake.spec()["groups"][1]["backends"][0].clone();
    assert_eq!(
        a1(),
        json!({ "name": "a1", "address": "10.0.1.1:80", "weight": 5, "draining": false })
    );
    fake.run(&["backend", "set", "api", "a1", "--weight", "50"]).ok();
    assert_eq!(a1()["weight"], 50);
    fake.run(&["backend", "drain", "web", "web-2"]).ok();
    assert_eq!(fake.spec()["groups"][0]["backends"][1]["draining"], true);
    fake.run(&["backend", "undrain", "web", "web-2"]).ok();
    assert_eq!(fake.spec()["groups"][0]["backends"][1]["draining"], false);
    fake.run(&["backend", "remove", "web", "web-2", "--force", "gone"]).ok();
    assert_eq!(fake.last_change()["force"], "gone");
    fake.run(&["group", "set", "api", "--health", "tcp", "--health-port", "81", "--fall", "9"])
        .ok();
    let health = fake.spec()["groups"][1]["health"].clone();
    assert_eq!(
        (&health["check"], &health["fall"]),
        (
            &json!({ "type": "tcp", "port": 81, "path": "/", "host": null, "status": null }),
            &json!(9)
        )
    );
    fake.run(&["group", "set", "api", "--health", "none"]).ok();
    let check = fake.spec()["groups"][1]["health"]["check"].clone();
    assert_eq!((&check["type"], &check["port"]), (&json!("none"), &json!(null)));
    fake.run(&["group", "remove", "api"]).ok();
    assert_eq!(fake.spec()["groups"].as_array().unwrap().len(), 1);
}

#[test]
fn missing_and_duplicate_names_are_reported() {
    let fake = with_config(example(), 0);
    for (args, message) in [
        (
            &["listener", "set", "wbe", "--port", "1"][..],
            "there is no listener \"wbe\"\n hint: did you mean \"web\"?",
        ),
        (
            &["listener", "set", "x", "--port", "1"],
            "there is no listener \"x\"\n hint: there is only web",
        ),
        (&["group", "set", "api", "--health", "none"], "there is no group \"api\""),
        (&["backend", "drain", "web", "web-7"], "there is no backend \"web/web-7\""),
        (&["backend", "add", "api", "a", "10.0.0.1:80"], "there is no group \"api\""),
        (&["group", "add", "web"], "group \"web\" already exists"),
        (
            &["backend", "add", "web", "web-1", "10.0.0.1:80"],
            "backend \"web/web-1\" already exists",
        ),
        (
            &["listener", "add", "web", "--vip", "203.0.113.1", "--port", "1", "--group", "web"],
            "listener \"web\" already exists with other settings\n hint: change it with `holdfast listener set web`",
        ),
    ] {
        let err = fake.run(args).failed(1);
        assert!(err.contains(message), "{args:?}: {err}");
    }
    let err = fake.run(&["group", "remove", "web"]).failed(6);
    assert!(err.contains("group \"web\" is used by listener web"), "{err}");
    assert_eq!(fake.spec(), json!(example()), "nothing was changed");
}

#[test]
fn change_that_makes_configuration_invalid_is_explained() {
    let fake = with_config(example(), 0);
    let add = |vip: &str, port: &str, group: &str| {
        fake.run(&["listener", "add", "two", "--vip", vip, "--port", port, "--group", group])
            .failed(1)
    };
    assert!(add("198.51.100.3", "80", "web").contains("lies in the LIP pool (198.51.100.0/28)"));
    assert!(add("203.0.113.10", "443", "web").contains("are both tcp 203.0.113.10:443"));
    assert!(add("203.0.113.10", "80", "wev").contains("(did you mean \"web\"?)"));
    let direct = ["listener", "set", "web", "--port", "80", "--mode", "dsr-l2"];
    let err = fake.run(&direct).failed(1);
    assert!(err.contains("listener \"web\" does not change the port 80"), "{err}");
    let err = fake.json(&["backend", "add", "web", "b", "10.0.0.11:443"]).failed(1);
    let err: Value = serde_json::from_str(&err).unwrap();
    assert_eq!((&err["code"], err["errors"].as_array().unwrap().len()), (&json!("invalid"), 1));
    assert_eq!(fake.spec(), json!(example()), "nothing was changed");
}

#[test]
fn existing_configuration_errors_do_not_block_other_changes() {
    let mut spec = example();
    spec.lips_per_director = 0;
    let fake = with_config(spec, 0);
    fake.run(&["backend", "drain", "web", "web-1"]).ok();
}

#[test]
fn edit_is_retried_after_revision_conflict() {
    let set = ["listener", "set", "web", "--port", "444"];
    let attempt = ["GET /v1/listeners/web", "PUT /v1/listeners/web"];
    let fake = with_config(example(), 3);
    assert!(fake.run(&set).ok().ends_with("(revision 11)\n"));
    assert_eq!(fake.request_lines(), attempt.repeat(4));
    let fake = with_config(example(), 99);
    let err = fake.run(&set).failed(6);
    assert!(err.contains("the configuration is at revision"), "{err}");
    assert_eq!(fake.request_lines(), attempt.repeat(5), "the client gives up after five attempts");
}

const MODIFIED_CLUSTER_FILE: &str = r#"kind = "cluster"
lip-pool = ["198.51.100.0/28"]
[[listener]]
name = "web"
vip = "203.0.113.10"
port = 80
group = "web"
[[group]]
name = "web"
[[group.backend]]
name = "web-1"
address = "10.0.0.11:443"
"#;

const EXPECTED_DIFF: &str = "\
~ group web          health: http :8080 /healthz every 2s within 1s, rise 2 fall 3 -> tcp every 2s within 1s, rise 2 fall 3
- backend web/web-2  10.0.0.12:443 weight 50
~ listener web       port: 443 -> 80
0 to add, 2 to change, 1 to remove
";

fn apply(fake: &FakeDirector, text: &str, more: &[&str]) -> fake::CommandOutput {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("c.toml");
    std::fs::write(&file, text).unwrap();
    fake.run(&[&["apply", "-f", file.to_str().unwrap()], more].concat())
}

#[test]
fn apply_shows_and_applies_the_difference() {
    let fake = with_config(example(), 0);
    let out = apply(&fake, MODIFIED_CLUSTER_FILE, &["--force", "tested"]).ok();
    assert_eq!(out, format!("{EXPECTED_DIFF}applied (revision 8)\n"));
    assert_eq!(fake.last_change()["force"], "tested");
    assert_eq!(apply(&fake, MODIFIED_CLUSTER_FILE, &[]).ok(), "nothing to change (revision 8)\n");
    let out = apply(&fake, EXAMPLE_CLUSTER, &["--output", "json", "--yes"]).value();
    assert_eq!((&out["revision"], &out["done"]["revision"]), (&json!(9), &json!(9)));
    assert_eq!(
        out["changes"][1],
        json!({ "change": "added", "what": "backend", "name": "web/web-2", "details": ["10.0.0.12:443 weight 50"] })
    );
    let input = run_with_input(&fake.socket(), &["apply", "-f", "-"], MODIFIED_CLUSTER_FILE).ok();
    assert!(input.ends_with("applied (revision 10)\n"), "{input}");
}

#[test]
fn apply_shows_at_most_ten_warnings() {
    let groups: String = (0..25).map(|n| format!("\n[[group]]\nname = \"g{n}\"\n")).collect();
    let fake = with_config(example(), 0);
    let result = apply(&fake, &format!("{EXAMPLE_CLUSTER}{groups}"), &["--dry-run"]);
    // Each group causes two notes: one because it has no backends, and one because no listener uses it.
    assert_eq!(result.err.matches("  hint: ").count(), 10, "{}", result.err);
    assert!(
        result.err.contains("note: 40 more notes: `holdfast config check` shows"),
        "{}",
        result.err
    );
}

#[test]
fn dry_run_is_validated_by_the_cluster() {
    let validating_director = |refuses: bool| {
        FakeDirector::start(move |request| match request.line().as_str() {
            "GET /v1/config" => ok(&json!({ "revision": 7, "spec": example() })),
            "POST /v1/config/check" if refuses => {
                error(ErrorCode::Precondition, "12 live sessions", "drain the backend first")
            }
            "POST /v1/config/check" => done(8, "the cluster would take this change"),
            other => panic!("a dry run must not send {other}"),
        })
    };
    let fake = validating_director(false);
    let dry = apply(&fake, MODIFIED_CLUSTER_FILE, &["--dry-run", "--force", "tested"]).ok();
    assert_eq!(
        dry,
        format!("{EXPECTED_DIFF}the cluster would accept this; nothing was changed (revision 7)\n")
    );
    let request = fake.requests().pop().unwrap().body;
    assert_eq!((&request["expected_revision"], &request["force"]), (&json!(7), &json!("tested")));
    assert_eq!(request["spec"]["listeners"][0]["port"], 80);
    assert_eq!(
        apply(&fake, MODIFIED_CLUSTER_FILE, &["--dry-run", "-o", "json"]).value()["judged"],
        true
    );
    let result = apply(&validating_director(true), MODIFIED_CLUSTER_FILE, &["--dry-run"]);
    assert_eq!((result.code, result.out.as_str()), (6, EXPECTED_DIFF));
    assert_eq!(result.err, "error: 12 live sessions\n hint: drain the backend first\n");
}

/// If an API request omits a listener option, the option keeps its current value. If a file omits the same option, the
/// option gets its default value. `apply` must therefore send the defaults explicitly.
#[test]
fn apply_sends_defaults_for_omitted_keys() {
    let mut customised = example();
    customised.listeners[0].options.mss = Some(1_400);
    customised.listeners[0].options.fast_lane = false;
    let fake = with_config(customised, 0);
    let every_key = serde_json::to_value(&example().listeners[0]).unwrap();
    assert_eq!(apply(&fake, EXAMPLE_CLUSTER, &["--dry-run"]).code, 0);
    let request = fake.requests().pop().unwrap();
    assert_eq!(request.line(), "POST /v1/config/check");
    assert_eq!(request.body["spec"]["listeners"][0], every_key);
    apply(&fake, EXAMPLE_CLUSTER, &[]).ok();
    let written = fake.spec()["listeners"][0].clone();
    assert_eq!(written, every_key);
    for key in ["fast_lane", "reset_dead_after_ms", "tunnel", "client_address", "mss"] {
        assert!(written.get(key).is_some(), "{key} must be sent");
    }
}

#[test]
fn stale_file_does_not_undo_later_changes() {
    let fake = with_config(example(), 0);
    // Two operators begin with the same file, and each changes something.
    let shown = fake.run(&["config", "show"]).ok();
    let (first, second) =
        (shown.replace("weight = 50", "weight = 40"), shown.replace("port = 443", "port = 444"));
    let result = apply(&fake, &first, &[]);
    assert_eq!(result.code, 0);
    assert!(result.err.contains("still has `revision = 7`; change it to 8"), "{}", result.err);
    for more in [&[][..], &["--yes"], &["--dry-run"]] {
        let result = apply(&fake, &second, more);
        assert_eq!(result.code, 6, "{result:?}");
        assert!(result.out.contains("~ backend web/web-2  weight: 40 -> 50\n"), "{}", result.out);
        assert!(
            result.err.contains("was made from revision 7, and the configuration is at revision 8")
        );
        assert!(result.err.contains("--overwrite"), "{}", result.err);
    }
    let result = apply(&fake, &second, &["--output", "json"]);
    let error: Value = serde_json::from_str(&result.err).unwrap();
    assert_eq!((result.code, &error["code"]), (6, &json!("revision-conflict")));
    assert_eq!(error["changes"][0]["name"], "web/web-2");
    assert_eq!(apply(&fake, &first, &[]).ok(), "nothing to change (revision 8)\n");
    let ahead = apply(&fake, &second.replace("revision = 7", "revision = 70"), &[]);
    assert!(ahead.code == 6 && ahead.err.contains("another cluster"), "{ahead:?}");
    assert!(fake.request_lines().iter().filter(|line| line.starts_with("PUT")).count() == 1);
    // Overwriting later changes must be requested explicitly, either with `--overwrite` or with a file that has no
    // `revision` key.
    assert_eq!(apply(&fake, &second, &["--overwrite"]).code, 0);
    apply(&fake, &first.replace("revision = 7\n", ""), &[]).ok();
    assert_eq!(fake.last_change()["expected_revision"], 9);
}

#[test]
fn apply_and_diff_accept_a_positional_file() {
    let fake = with_config(example(), 0);
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("c.toml");
    std::fs::write(&file, MODIFIED_CLUSTER_FILE).unwrap();
    let file = file.to_str().unwrap();
    for args in [&["config", "diff", file][..], &["config", "diff", "-f", file]] {
        assert_eq!(fake.run(args).ok(), EXPECTED_DIFF);
    }
    assert!(fake.request_lines().iter().all(|line| line == "GET /v1/config"));
    assert_eq!(fake.run(&["apply", file]).ok(), format!("{EXPECTED_DIFF}applied (revision 8)\n"));
    assert_eq!(fake.run(&["config", "diff", file]).ok(), "no difference (revision 8)\n");
    assert_eq!(fake.run(&["apply", file, "-f", file]).code, 2);
}

#[test]
fn apply_reports_invalid_files_and_director_refusals() {
    let fake = with_config(example(), 0);
    let err = apply(&fake, &MODIFIED_CLUSTER_FILE.replace("port = 80", "prot = 80"), &[]).failed(1);
    assert!(err.contains("c.toml:6:1: unknown key `prot`"), "{err}");
    assert!(err.contains("hint: did you mean `port`?"), "{err}");
    assert!(fake.request_lines().is_empty(), "no request is sent for an invalid file");
    let err = fake.run(&["apply", "-f", "/nonexistent/c.toml"]).failed(1);
    assert!(err.contains("cannot read /nonexistent/c.toml"), "{err}");
    let conflict = with_config(example(), 99);
    let result = apply(&conflict, MODIFIED_CLUSTER_FILE, &[]);
    assert_eq!(result.code, 6);
    assert!(result.err.contains("apply the file again"), "{}", result.err);
    assert_eq!(
        conflict.request_lines().len(),
        2,
        "a retry would apply changes that were not shown"
    );
    let live = FakeDirector::start(|request| match request.method.as_str() {
        "GET" => ok(&json!({ "revision": 7, "spec": example() })),
        _ => error(
            ErrorCode::Precondition,
            "backend web/web-2 has 12 sessions",
            "drain it, or --force REASON",
        ),
    });
    let result = apply(&live, MODIFIED_CLUSTER_FILE, &[]);
    assert_eq!((result.code, result.out.as_str()), (6, EXPECTED_DIFF));
    assert_eq!(
        result.err,
        "error: backend web/web-2 has 12 sessions\n hint: drain it, or --force REASON\n"
    );
}

#[test]
fn backend_with_a_host_name_becomes_a_dns_source() {
    let fake = with_config(example(), 0);
    fake.run(&["backend", "add", "web", "app", "app.example.org:8080"]).ok();
    let source = fake.spec()["groups"][0].to_string();
    assert!(source.contains("app.example.org") && source.contains("8080"), "{source}");
    assert!(
        fake.run(&["backend", "add", "web", "app", "other.example.org"])
            .failed(1)
            .contains("exists")
    );
}
