//! Tests `holdfast certificate` against a fake director, which serves predefined responses.

use serde_json::json;

use crate::fake::{FakeDirector, ok};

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
        format!("replace site --ca {chain}"),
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
        json!({ "type": "ca", "certificates": "Y2hhaW4=" }),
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
