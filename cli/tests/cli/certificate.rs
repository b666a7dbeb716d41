//! Tests `holdfast certificate` against a fake director.

use holdfast_config::parse_cluster;
use holdfast_schema::config::keys::KEY_LEVEL;
use serde_json::json;

use crate::fake::{FakeDirector, done, ok, read_item};

fn accepting() -> FakeDirector {
    FakeDirector::always(|| ok(&json!({ "name": "site", "message": "done" })))
}

fn run(fake: &FakeDirector, line: &str) -> crate::fake::CommandOutput {
    fake.run(&line.split(' ').collect::<Vec<_>>())
}

#[test]
fn each_source_becomes_its_request() {
    let dir = tempfile::tempdir().unwrap();
    let [chain, key] = ["chain", "key"].map(|name| {
        std::fs::write(dir.path().join(name), name).unwrap();
        dir.path().join(name).display().to_string()
    });
    let fake = accepting();
    for arguments in [
        format!("add site --chain {chain} --key {key}"),
        format!("replace site --chain {chain}"),
        format!("replace site --ca {chain} --force rotation"),
        format!(
            "replace site --acme a.test,b.test --agree-terms --contact o@a.test --directory https://ca.test/dir \
             --directory-ca {key}"
        ),
        "remove site".to_owned(),
    ] {
        assert_eq!(run(&fake, &format!("certificate {arguments}")).ok(), "done\n");
    }
    let bodies: Vec<_> = fake.requests().into_iter().map(|request| request.body).collect();
    let acme = json!({
        "type": "acme", "hosts": ["a.test", "b.test"], "agree_terms": true, "contact": "o@a.test",
        "directory": "https://ca.test/dir", "directory_ca": "a2V5",
    });
    let expected = [
        json!({ "name": "site", "type": "uploaded", "chain": "Y2hhaW4=", "key": "a2V5" }),
        json!({ "type": "uploaded", "chain": "Y2hhaW4=", "key": null }),
        json!({ "type": "ca", "certificates": "Y2hhaW4=", "force": "rotation" }),
        acme,
    ];
    assert_eq!(bodies[..4], expected);
    let lines = fake.request_lines();
    assert_eq!(lines[..2], ["POST /v1/certificates", "PUT /v1/certificates/site"]);
    assert_eq!(lines[4], "DELETE /v1/certificates/site");
}

#[test]
fn bad_options_and_files_send_nothing() {
    let fake = accepting();
    for options in
        ["", " --key k", " --ca c --key k", " --chain c --ca c", " --chain c --agree-terms"]
    {
        run(&fake, &format!("certificate add site{options}")).failed(2);
    }
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("huge"), vec![b'x'; 300 << 10]).unwrap();
    for (name, expected) in
        [("huge", "larger than 256 KiB"), ("absent", "cannot read"), ("", "cannot read")]
    {
        let line = format!("certificate add site --chain {}", dir.path().join(name).display());
        let error = run(&fake, &line).failed(1);
        assert!(error.contains(expected), "{error}");
    }
    assert!(fake.requests().is_empty());
}

#[test]
fn dns_options_need_a_method() {
    let fake = FakeDirector::always(|| done(1, "done"));
    for options in [
        "--acme a --dns-key k",
        "--acme a --dns-server 192.0.2.1",
        "--acme a --dns-wait 1m",
        "--acme a --dns-server 192.0.2.1 --dns-key k --dns-program p",
        "--acme a --dns-program ../p",
        "--chain c --dns-program p",
        "--chain c --dns-wait 1m",
    ] {
        run(&fake, &format!("certificate add site {options}")).failed(2);
    }
    assert!(fake.requests().is_empty());
}

#[test]
fn list_shows_certificates_and_their_problems() {
    let site = json!({
        "name": "site", "type": "acme", "state": "failing", "names": ["a", "b", "c", "d", "e"],
        "key_type": "Ed25519", "expires": "2030-01-01T00:00:00Z", "used_by": ["listener web"],
        "problems": ["the CA refused"],
    });
    let fake = FakeDirector::always(move || ok(&json!({ "certificates": [site] })));
    let expected = "\
NAME  TYPE  STATE    EXPIRES               KEY      NAMES            USED BY
site  acme  failing  2030-01-01T00:00:00Z  Ed25519  a, b, c, 2 more  listener web

warning: the CA refused
";
    assert_eq!(run(&fake, "certificate list").ok(), expected);
}

#[test]
fn changes_note_names_without_a_certificate() {
    let file = |certificates: &str| {
        format!(
            "kind = 'cluster'\nlip-pool = ['198.51.100.0/28']\n[[listener]]\nname = 'web'\nvip = '203.0.113.1'\n\
             port = 443\nprotocol = 'https'\ncertificates = [{certificates}]\n\
             [[listener.rule]]\nhost = ['a.test', 'c.test']\nstatus = 204\n"
        )
    };
    let [old, new] = ["'a', 'b'", "'a'"].map(|list| parse_cluster(&file(list), "test").unwrap());
    let fake = FakeDirector::start(move |request| {
        let stored = |name: &str| {
            json!({
                "name": name, "type": "uploaded", "state": "valid", "names": [format!("{name}.test")],
                "used_by": [], "problems": [],
            })
        };
        match &*request.line() {
            "GET /v1/config" => ok(&json!({ "revision": 2, "spec": old, "key_level": KEY_LEVEL })),
            "GET /v1/config/history/1" => ok(&json!({ "revision": 1, "spec": new })),
            "GET /v1/certificates" => ok(&json!({ "certificates": [stored("a"), stored("b")] })),
            _ => read_item(&old, request).unwrap_or_else(|| done(3, "done")),
        }
    });
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("cluster.toml");
    std::fs::write(&path, file("'a'")).unwrap();
    let apply = format!("apply {}", path.display());
    for line in [&apply, "listener set web --certificates a", "config rollback 1"] {
        let result = run(&fake, line);
        let expected =
            "note: listener web has no certificate for these hosts of its rules: c.test\n";
        assert_eq!((result.code, &*result.err), (0, expected), "{line}");
    }
    assert_eq!(
        run(&fake, &format!("--output json {apply}")).value()["certificate_notes"][0],
        "listener web has no certificate for these hosts of its rules: c.test"
    );
}
