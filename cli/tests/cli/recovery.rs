//! Tests the requests, files and output of `cluster recover`, `backup` and `init --from`.

use std::os::unix::fs::PermissionsExt;

use holdfast_admin::{BackupResponse, Blob, ErrorCode, RecoveryPlan, RestoreResponse};
use serde_json::json;

use crate::fake::{FakeDirector, done, error, healthy, ok};

fn plan(lost: bool) -> RecoveryPlan {
    RecoveryPlan {
        answering: vec!["d1".into()],
        silent: vec!["d2".into(), "d3".into()],
        run_on: lost.then(|| "d1".into()),
        command: lost.then(|| "holdfast cluster recover --lost d2 --lost d3".into()),
        message: "the control group has lost its majority".into(),
    }
}

#[test]
fn recover_without_arguments_shows_the_plan() {
    let fake = FakeDirector::always(|| ok(&plan(true)));
    let out = fake.run(&["cluster", "recover"]).ok();
    assert_eq!(
        out,
        "the control group has lost its majority\nreachable:   d1\nunreachable: d2, d3\n\nStart the unreachable \
         directors if you can. If they are permanently lost, run on director d1:\n\n  holdfast cluster recover \
         --lost d2 --lost d3\n\nTheir machines must not start again with their old data directories.\n"
    );
    assert_eq!(fake.json(&["cluster", "recover"]).value()["run_on"], "d1");
    assert_eq!(fake.request_lines()[0], "GET /v1/cluster/recover");
    let works = FakeDirector::always(|| ok(&plan(false)));
    assert!(!works.run(&["cluster", "recover"]).ok().contains("--lost"));
}

#[test]
fn recover_sends_lost_directors_and_reason() {
    let fake = FakeDirector::always(|| done(7, "the control group works again"));
    let args = ["cluster", "recover", "--lost", "d2", "--lost", "d3", "--force", "burnt down"];
    let out = fake.run(&args).ok();
    assert!(out.starts_with("the control group works again\nnext: "), "{out}");
    assert_eq!(fake.requests()[0].body, json!({ "lost": ["d2", "d3"], "force": "burnt down" }));
    let err = fake.run(&["cluster", "recover", "--force", "why"]).failed(2);
    assert!(err.contains("--lost"), "{err}");
    let refusing =
        FakeDirector::always(|| error(ErrorCode::Precondition, "d2 is not lost", "look"));
    let err = refusing.run(&["cluster", "recover", "--lost", "d2"]).failed(6);
    assert_eq!(err, "error: d2 is not lost\n hint: look\n");
}

#[test]
fn backup_file_is_private_and_secrets_are_not_printed() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| dir.path().join(name).display().to_string();
    let (file, secret) = (path("backup"), path("secret"));
    std::fs::write(&secret, "correct horse\n").unwrap();
    let backup_response = || BackupResponse {
        cluster_id: "0123".into(),
        revision: 7,
        directors: vec!["d1".into(), "d2".into()],
        file: Blob(vec![1, 2, 3]),
    };
    let fake = FakeDirector::start(move |request| match request.line().as_str() {
        "GET /v1/status" => ok(&healthy()),
        _ => ok(&backup_response()),
    });
    let args = ["cluster", "backup", &file, "--passphrase-file", &secret];
    let out = fake.run(&args).ok();
    assert!(out.contains("cluster 0123, configuration revision 7, directors d1, d2"), "{out}");
    assert_eq!(fake.requests()[0].body, json!({ "passphrase": "correct horse" }));
    assert_eq!(std::fs::read(&file).unwrap(), [1, 2, 3]);
    assert_eq!(std::fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o600);
    let shown = fake.json(&args).value();
    assert_eq!((&shown["bytes"], &shown["revision"]), (&json!(3), &json!(7)));
    assert!(!shown.to_string().contains("AQID"), "the keys do not go to standard output");

    let err = fake.run(&["cluster", "backup", &file]).failed(2);
    assert!(err.contains("no terminal") && err.contains("--passphrase-file"), "{err}");
    std::fs::write(&secret, "\n").unwrap();
    assert!(fake.run(&args).failed(1).contains("it is empty"));
    std::fs::write(&secret, "correct horse").unwrap();
    let nowhere = path("missing/backup");
    let args = ["cluster", "backup", &nowhere, "--passphrase-file", &secret];
    assert!(fake.run(&args).failed(1).contains("nothing was written"));
}

#[test]
fn restore_explains_how_other_directors_rejoin() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| dir.path().join(name).display().to_string();
    let (file, secret) = (path("backup"), path("secret"));
    std::fs::write(&file, [1, 2, 3]).unwrap();
    std::fs::write(&secret, "correct horse").unwrap();
    let restored = || RestoreResponse {
        cluster_id: "0123".into(),
        revision: 7,
        director: "d1".into(),
        removed: vec!["d1".into(), "d2".into()],
    };
    let fake = FakeDirector::always(move || ok(&restored()));
    let args = ["cluster", "init", "--from", &file, "--passphrase-file", &secret];
    let out = fake.run(&args).ok();
    assert!(out.contains("no longer members: d2\n") && out.contains("\n  holdfast node add d2"));
    assert!(!out.contains("node add d1"), "{out}");
    assert_eq!(fake.request_lines(), ["POST /v1/cluster/restore"]);
    assert_eq!(fake.requests()[0].body, json!({ "file": "AQID", "passphrase": "correct horse" }));

    let wrong =
        FakeDirector::always(|| error(ErrorCode::NotAllowed, "the passphrase is wrong", ""));
    let err = wrong.run(&args).failed(4);
    assert_eq!(err, format!("error: {file}: the passphrase is wrong\n"));
    let err = fake.run(&["cluster", "init", "--from", &file, "--shards", "4"]).failed(2);
    assert!(err.contains("--shards"), "{err}");
}
