//! Tests the command-line flags that are generated from the table of configuration keys. The fake director stores the
//! configuration that it receives.

use holdfast_config::parse_cluster;
use holdfast_schema::config::keys::KEY_LEVEL;
use serde_json::{Value, json};

use crate::fake::{FakeDirector, example, ok, status, with_config};

fn stored(fake: &FakeDirector, pointer: &str) -> Value {
    fake.spec().pointer(pointer).cloned().unwrap_or_default()
}

fn run(fake: &FakeDirector, line: &str) -> crate::fake::CommandOutput {
    fake.run(&line.split(' ').collect::<Vec<_>>())
}

#[test]
fn flags_set_keys_and_unset_resets_them() {
    let fake = with_config(example(), 0);
    run(&fake, "listener set web --scheduler least-connections --persistence 5m --retries 2").ok();
    assert_eq!(fake.requests().last().unwrap().body["key_level"], KEY_LEVEL);
    assert_eq!(stored(&fake, "/listeners/0/persistence_ms"), 300_000);
    run(&fake, "listener set web --unset persistence --unset retries").ok();
    assert_eq!(stored(&fake, "/listeners/0/scheduler"), "least-connections");
    assert_eq!(stored(&fake, "/listeners/0/persistence_ms"), Value::Null);
    assert_eq!(stored(&fake, "/listeners/0/retries"), Value::Null);

    run(&fake, "group set web --slow-start 30s --min-healthy 2").ok();
    assert_eq!(stored(&fake, "/groups/0/slow_start_ms"), 30_000);
    run(&fake, "backend add web sorry 10.0.0.99 --backup --max-connections 10").ok();
    assert_eq!(stored(&fake, "/groups/0/backends/2/backup"), true);
}

#[test]
fn http_listener_is_managed_by_flags() {
    let fake = with_config(example(), 0);
    run(&fake, "listener add plain --vip 203.0.113.11 --port 80 --protocol http --redirect https")
        .ok();
    assert_eq!(stored(&fake, "/listeners/1/group"), "");
    let add = "listener add site --vip 203.0.113.11 --port 443 --protocol https --certificates a,b --cookie insert \
               --rule path='/up',status=200 --rule {host='A.test',split=[{group='web'}]}";
    run(&fake, add).ok();
    assert_eq!(stored(&fake, "/listeners/2/certificates"), json!(["a", "b"]));
    let split = json!({ "hosts": ["a.test"], "split": [{ "group": "web", "weight": 100 }] });
    assert_eq!(
        stored(&fake, "/listeners/2/rules"),
        json!([{ "path": "/up", "status": 200 }, split])
    );
    let written = stored(&fake, "");
    let list = run(&fake, "listener list").ok();
    assert!(
        ["(redirect)", "2 rules", "cookie holdfast"].iter().all(|text| list.contains(text)),
        "{list}"
    );
    let shown = parse_cluster(&run(&fake, "config show").ok(), "shown").unwrap();
    assert_eq!(serde_json::to_value(shown).unwrap(), written);
    assert!(run(&fake, "group remove web").failed(6).contains("web, site"));

    run(&fake, "listener set site --gzip --group web").ok();
    assert_eq!(stored(&fake, "/listeners/2/rules/0/path"), "/up");
    let only_one = "listener set site --rule path='/up',status=204";
    assert!(run(&fake, only_one).failed(6).contains("listener site would lose rule 2"));
    run(&fake, &format!("{only_one} --rule host='a.test',status=403")).ok();
    assert_eq!(stored(&fake, "/listeners/2/rules/1/status"), 403);
    run(&fake, &format!("{only_one} --force retired")).ok();
    assert_eq!(stored(&fake, "/listeners/2/group"), "web");
    run(&fake, "listener set site --unset group").ok();
    assert_eq!(stored(&fake, "/listeners/2/group"), "");
    run(&fake, "listener set site --unset rule --group web").ok();
    assert_eq!(stored(&fake, "/listeners/2/rules"), Value::Null);
    run(&fake, "group set web --backend-tls --backend-ca inner --backend-protocol http2").ok();
    assert_eq!(stored(&fake, "/groups/0/backend_ca"), "inner");
}

#[test]
fn wrong_flags_are_explained_and_change_nothing() {
    let fake = with_config(example(), 0);
    for (line, cause) in [
        ("listener set web --scheduler roundrobin", "round-robin"),
        ("listener set web --persistence-prefix 24", "has no effect without `persistence`"),
        ("listener set web --unset schedular", "did you mean `scheduler`?"),
        ("listener set web --unset vip", "is not an optional setting"),
        ("listener set web --allow=", "use `--unset allow`"),
        ("listener set web --ports 90-80", "90-80"),
        ("listener set web --protocol http", "unexpected argument"),
        ("listener set web --rule status=200", "has no effect with protocol"),
        ("listener set web --rule path='a'", "does not begin with `/`"),
        ("listener set web --certificates=", "use `--unset certificates`"),
        ("group set web --backend-ca inner", "without `backend-tls`"),
    ] {
        let error = run(&fake, line).failed(2);
        assert!(error.contains(cause), "{line}: {error}");
    }
    assert_eq!(fake.spec(), json!(example()));
}

#[test]
fn prefix_list_is_read_from_a_file() {
    let fake = with_config(example(), 0);
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("list");
    let set = |text: &str| {
        std::fs::write(&file, text).unwrap();
        fake.run(&["listener", "set", "web", "--deny", &format!("@{}", file.display())])
    };
    set("\u{feff}# abusers\r\n192.0.2.0/24 ; a comment\r\n\r\n198.18.0.7\r\n").ok();
    assert_eq!(stored(&fake, "/listeners/0/deny"), json!(["192.0.2.0/24", "198.18.0.7/32"]));
    assert!(set("192.0.2.0/24\nnowhere\n").failed(2).contains("line 2"));
    assert!(set("# nothing\n").failed(2).contains("--unset deny"));
}

#[test]
fn key_that_the_director_lacks_is_refused() {
    let fake = FakeDirector::start(|request| match request.line().as_str() {
        "GET /v1/config" => ok(&json!({ "revision": 7, "spec": example(), "key_level": 3 })),
        "GET /v1/status" => ok(&status()),
        "GET /v1/listeners/web" => {
            let spec = &example().listeners[0];
            ok(&json!({ "revision": 7, "version": "v7", "spec": spec, "key_level": 3 }))
        }
        other => panic!("unexpected request {other}"),
    });
    let error = run(&fake, "listener set web --scheduler round-robin").failed(6);
    let expected = format!("director {} does not support `scheduler`", status().director);
    assert!(error.contains(&expected), "{error}");
}

#[test]
fn syn_cookies_flag_is_stored_and_validated() {
    let fake = with_config(example(), 0);
    run(&fake, "listener set web --syn-cookies always").ok();
    assert_eq!(stored(&fake, "/listeners/0/syn_cookies"), "always");
    run(&fake, "listener add www --vip 203.0.113.11 --port 80 --group web --syn-cookies never")
        .ok();
    assert_eq!(stored(&fake, "/listeners/1/syn_cookies"), "never");
    let refused = run(&fake, "listener set web --syn-cookies on");
    assert!(refused.code != 0 && refused.err.contains("always"), "{}", refused.err);
}
