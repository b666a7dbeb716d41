//! Tests how the `holdfast` command handles failures, such as an unreachable director, an error response or invalid
//! usage, and checks the exit codes.

use std::io::Read;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixListener;
use std::os::unix::process::CommandExt;
use std::path::Path;

use holdfast_admin::{ErrorCode, SessionList};
use serde_json::Value;

use crate::fake::{FakeDirector, Reply, command, command_output, error, ok, run, session};

#[test]
fn unreachable_socket_error_includes_cause() {
    let dir = tempfile::tempdir().unwrap();
    let missing = dir.path().join("none.sock");
    let err = run(&missing, &["status"]).failed(3);
    assert!(
        err.starts_with(&format!("error: there is no socket {}\n hint: ", missing.display())),
        "{err}"
    );
    assert!(err.contains("is holdfastd running here?") && err.contains("--socket"), "{err}");

    let stale = dir.path().join("stale.sock");
    drop(UnixListener::bind(&stale).unwrap());
    let err = run(&stale, &["status"]).failed(3);
    assert!(err.contains("exists, but no process is listening on it"), "{err}");

    let file = dir.path().join("file");
    std::fs::write(&file, "").unwrap();
    let err = run(&file, &["status"]).failed(3);
    assert!(err.contains("exists, but it is not a socket"), "{err}");

    let long = Path::new("/tmp").join("x".repeat(200));
    let err = run(&long, &["status"]).failed(3);
    assert!(err.contains("cannot open /tmp/xxx"), "{err}");

    let err = run(&missing, &["--output", "json", "status"]).failed(3);
    let err: Value = serde_json::from_str(&err).unwrap();
    assert_eq!(err["code"], "unreachable");
}

#[test]
fn socket_permission_error_exits_with_4() {
    let dir = tempfile::tempdir().unwrap();
    let socket = dir.path().join("admin.sock");
    let _listener = UnixListener::bind(&socket).unwrap();
    let mode = |path: &Path, mode| {
        std::fs::set_permissions(path, std::fs::Permissions::from_mode(mode)).unwrap();
    };
    mode(dir.path(), 0o755);
    mode(&socket, 0o000);
    // Root may open any file, so the test runs a copy of the binary as user `nobody`. A separate process makes the
    // copy. If the test process wrote the copy itself, a child started by another test could inherit the file while it
    // is open for writing. Executing the copy would then fail.
    let program = dir.path().join("holdfast");
    let mut copy = std::process::Command::new("install");
    copy.args(["-m", "755", env!("CARGO_BIN_EXE_holdfast")]).arg(&program);
    assert!(copy.status().unwrap().success());
    let mut command = std::process::Command::new(&program);
    command.arg("--socket").arg(&socket).arg("status");
    let root = std::process::Command::new("id").arg("-u").output().unwrap().stdout == b"0\n";
    if root {
        command.uid(65_534).gid(65_534);
    }
    let err = command_output(command.output().unwrap()).failed(4);
    assert!(err.contains(&format!("no permission to open {} (owner ", socket.display())), "{err}");
    assert!(err.contains("mode 0000)\n hint: run it as root"), "{err}");
}

#[test]
fn socket_path_is_read_from_environment_variable() {
    let fake = FakeDirector::always(|| error(ErrorCode::Internal, "test error", ""));
    let mut command = std::process::Command::new(env!("CARGO_BIN_EXE_holdfast"));
    command.env("HOLDFAST_SOCKET", fake.socket()).arg("status");
    assert_eq!(command_output(command.output().unwrap()).failed(1), "error: test error\n");
}

#[test]
fn api_errors_map_to_exit_codes() {
    for (code, exit) in [
        (ErrorCode::BadRequest, 2),
        (ErrorCode::NotAllowed, 4),
        (ErrorCode::NotFound, 1),
        (ErrorCode::RevisionConflict, 6),
        (ErrorCode::Precondition, 6),
        (ErrorCode::Invalid, 1),
        (ErrorCode::Unsupported, 1),
        (ErrorCode::Unavailable, 5),
        (ErrorCode::Internal, 1),
    ] {
        let fake = FakeDirector::always(move || error(code, "no", "otherwise"));
        assert_eq!(
            fake.run(&["node", "undrain", "d1"]).failed(exit),
            "error: no\n hint: otherwise\n"
        );
        let err: Value =
            serde_json::from_str(&fake.json(&["node", "undrain", "d1"]).failed(exit)).unwrap();
        assert_eq!(err["code"], serde_json::to_value(code).unwrap());
        assert_eq!((&err["message"], &err["hint"]), (&"no".into(), &"otherwise".into()));
    }
}

#[test]
fn malformed_responses_are_errors_not_panics() {
    let old = FakeDirector::always(|| Reply::Text(404, "not found"));
    let err = old.run(&["status"]).failed(1);
    assert!(err.contains("the director does not support GET /v1/status"), "{err}");
    let broken = FakeDirector::always(|| Reply::Text(500, "<html>\u{1b}[31m"));
    let err = broken.run(&["status"]).failed(1);
    assert!(err.contains("500") && !err.contains('\u{1b}'), "{err}");
    let nonsense = FakeDirector::always(|| Reply::Text(200, "{\"director\": 5}"));
    let err = nonsense.run(&["status"]).failed(1);
    assert!(err.contains("is malformed"), "{err}");
    let no_json = FakeDirector::always(|| Reply::Text(200, "hello"));
    assert!(no_json.run(&["status"]).failed(1).contains("is malformed"));
    let silent = FakeDirector::always(|| Reply::Disconnect);
    let err = silent.run(&["status"]).failed(3);
    assert!(err.contains("lost the connection"), "{err}");
}

#[test]
fn wrong_usage_exits_with_2() {
    let missing_socket = Path::new("/nonexistent/admin.sock");
    for args in [
        &[][..],
        &["frobnicate"],
        &["status", "--chekc"],
        &["node", "add"],
        &["node", "add", "../etc"],
        &["node", "add", "d1", "--expires", "5"],
        &["node", "add", "d1", "--expires", "1500ms"],
        &["node", "drain", "d1", "--timeout", "0"],
        &["node", "remove", "d1", "--force", " "],
        &["cluster", "init", "--shards", "65"],
        &["cluster", "init", "--shards", "0"],
        &["listener", "add", "x", "--port", "80", "--group", "g"],
        &["listener", "add", "x", "--vip", "1.2.3", "--port", "80", "--group", "g"],
        &["listener", "add", "x", "--vip", "1.2.3.4", "--port", "0", "--group", "g"],
        &[
            "listener",
            "add",
            "x",
            "--vip",
            "1.2.3.4",
            "--port",
            "1",
            "--group",
            "g",
            "--new-udp",
            "ask",
        ],
        &["group", "add", "g", "--path", "/up"],
        &["group", "add", "g", "--health", "none", "--health-port", "5"],
        &["backend", "add", "g", "b", "10.0.0.1:0"],
        &["backend", "set", "g", "b", "--weight", "1001"],
        &["session", "list", "--client", "nobody"],
        &["session", "list", "--backend", "web"],
        &["session", "list", "--state", "happy"],
        &["apply"],
        &["config", "check"],
        &["--output", "yaml", "status"],
    ] {
        let result = run(missing_socket, args);
        assert_eq!((result.code, result.out.as_str()), (2, ""), "{args:?}: {}", result.err);
        assert!(!result.err.is_empty());
    }
    for json in [&["--output", "json"][..], &["-o", "json"], &["-ojson"], &["-o=json"]] {
        let err = run(missing_socket, &[json, &["status", "--chekc"]].concat()).failed(2);
        let err: Value = serde_json::from_str(&err).unwrap();
        assert_eq!(err["code"], "usage");
        assert!(err["message"].as_str().unwrap().contains("--chekc"), "{err}");
    }
    let add = ["listener", "add", "x", "--port", "80", "--group", "g", "--vip"];
    for (args, remedy) in [
        (
            &["backend", "add", "g", "b", "web1:80", "--weight", "5"][..],
            "holdfast discovery add g b --type dns",
        ),
        (&["backend", "add", "g", "b", "10.0.0.5:0"], "use 1 to 65535"),
        (&[&add[..], &["1.2.3.4/32"]].concat(), "without a prefix length: \"1.2.3.4\""),
        (&["node", "add", "d4", "--expires", "400d"], "from 1s to 31d"),
        (&["node", "add", "d4", "--expires", "32d"], "from 1s to 31d"),
        (&["listener", "set", "x", "--idle-timeout", "400d"], "from 100ms to 7d"),
    ] {
        let err = run(missing_socket, args).failed(2);
        assert!(err.contains(remedy), "{args:?}: {err}");
    }
}

#[test]
fn invalid_listener_values_are_rejected_with_a_reason() {
    let missing_socket = Path::new("/nonexistent/admin.sock");
    let add = ["listener", "add", "x", "--vip", "203.0.113.1", "--port", "80", "--group", "g"];
    for (flag, value, reason) in [
        ("--mode", "dsr-l3", "cannot be \"dsr-l3\""),
        ("--scheduler", "least-connection", "did you mean \"least-connections\"?"),
        ("--mode", "fullnat", "cannot be \"fullnat\" (did you mean \"full-nat\"?)"),
        ("--replicate-after", "3", "a number alone has no unit; write `3ms` or `3s`"),
        ("--idle-timeout", "1ms", "it must be from 100ms to 7d"),
    ] {
        let err = run(missing_socket, &[&add[..], &[flag, value]].concat()).failed(2);
        assert!(err.contains(reason), "{flag} {value}: {err}");
    }
}

#[test]
fn config_check_works_without_director() {
    let dir = tempfile::tempdir().unwrap();
    let missing_socket = Path::new("/nonexistent/admin.sock");
    let file = |name: &str, text: &[u8]| {
        let path = dir.path().join(name);
        std::fs::write(&path, text).unwrap();
        path.to_str().unwrap().to_owned()
    };
    use holdfast_config::reference::{EXAMPLE_CLUSTER, EXAMPLE_NODE};
    let cluster = file("cluster.toml", EXAMPLE_CLUSTER.as_bytes());
    let node = file("node.toml", EXAMPLE_NODE.as_bytes());
    assert_eq!(
        run(missing_socket, &["config", "check", &node, &cluster]).ok(),
        format!(
            "{node}: the node file of director d1, no errors\n\
             {cluster}: a cluster file with 1 listener, 1 group and 2 backends, no errors\n"
        )
    );
    let shown = run(missing_socket, &["--output", "json", "config", "check", &node]).value();
    assert_eq!(
        (&shown["files"][0]["kind"], &shown["files"][0]["file"]),
        (&"node".into(), &node.as_str().into())
    );
    let bad = file("bad.toml", b"kind = \"node\"\nid = 5\nspeed = 9\n");
    let worse = file("worse.toml", b"[[listener]]\n");
    let err = run(missing_socket, &["config", "check", &bad, &worse]).failed(1);
    for expected in [
        "bad.toml:2:6: `id` must be a string",
        "bad.toml:3:1: unknown key `speed`",
        "worse.toml:1:1: `kind` is missing",
    ] {
        assert!(err.contains(expected), "{expected}: {err}");
    }
    let err = run(missing_socket, &["--output", "json", "config", "check", &bad]).failed(1);
    let err: Value = serde_json::from_str(&err).unwrap();
    assert_eq!((&err["code"], &err["errors"][0]["line"]), (&"invalid".into(), &1.into()));
    let latin = file("latin.toml", b"kind = \"node\"\n# \xe9\n");
    let err = run(missing_socket, &["config", "check", &latin]).failed(1);
    assert!(err.contains("latin.toml:2: the file is not UTF-8 text"), "{err}");
    let wide: Vec<u8> = EXAMPLE_NODE.encode_utf16().flat_map(u16::to_le_bytes).collect();
    let wide = file("wide.toml", &[&[0xff, 0xfe], wide.as_slice()].concat());
    let err = run(missing_socket, &["config", "check", &wide]).failed(1);
    assert!(err.contains("wide.toml:1: the file is not UTF-8 text\n"), "{err}");
    // An unreadable file does not hide the errors in the other files.
    let missing = dir.path().join("missing.toml").display().to_string();
    let all = ["config", "check", &missing, &latin, &bad, &node];
    let err = run(missing_socket, &all).failed(1);
    for expected in [
        "missing.toml: No such file",
        "latin.toml:2: the file is not UTF-8 text",
        "save it as UTF-8",
        "bad.toml:2:6: `id` must be a string",
    ] {
        assert!(err.contains(expected), "{expected}: {err}");
    }
    let err = run(missing_socket, &[&["--output", "json"], &all[..]].concat()).failed(1);
    let err: Value = serde_json::from_str(&err).unwrap();
    let errors = err["errors"].as_array().unwrap();
    assert!(
        errors.iter().any(|e| e["message"].as_str().unwrap().contains("missing.toml")),
        "{err}"
    );
    assert!(errors.iter().any(|e| e["file"] == bad.as_str()), "{err}");
    assert!(
        run(missing_socket, &["config", "check", dir.path().to_str().unwrap()])
            .failed(1)
            .contains("cannot read")
    );
}

#[test]
fn closed_pipe_is_not_an_error() {
    let fake = FakeDirector::always(|| {
        let sessions = (1..5_000).map(session).collect();
        ok(&SessionList { sessions, truncated: false, missing: vec![] })
    });
    for args in [&["session", "list"][..], &["--output", "json", "session", "list"]] {
        let mut child = fake.command(args).spawn().unwrap();
        let mut first = [0; 6];
        let mut out = child.stdout.take().unwrap();
        out.read_exact(&mut first).unwrap();
        drop(out);
        let result = command_output(child.wait_with_output().unwrap());
        assert_eq!((result.code, result.err.as_str()), (0, ""));
    }
    let mut help = command(Path::new("/none"), &["--help"]).spawn().unwrap();
    drop(help.stdout.take());
    assert_eq!(command_output(help.wait_with_output().unwrap()).err, "");
}

#[test]
fn failed_write_to_stdout_is_an_error() {
    let full = std::fs::OpenOptions::new().write(true).open("/dev/full").unwrap();
    let mut command = command(Path::new("/none"), &["completions", "bash"]);
    let result = command_output(command.stdout(full).output().unwrap());
    assert_eq!(result.code, 1);
    assert!(result.err.contains("cannot write to standard output"), "{}", result.err);
}

#[test]
fn help_version_and_completions_work_without_director() {
    let none = Path::new("/none");
    let commit = holdfast_version::commit!();
    let line = format!("holdfast {} ({commit})\n", env!("CARGO_PKG_VERSION"));
    assert_eq!(run(none, &["--version"]).ok(), line);
    let help = run(none, &["--help"]).ok();
    assert!(help.contains("Exit codes:\n") && help.contains("130  interrupted"), "{help}");
    assert!(run(none, &["node", "drain", "--help"]).ok().contains("--no-wait"));
    // `version` and `help` also work as subcommands, because users type them out of habit.
    assert_eq!(run(none, &["version"]).ok(), line);
    let version = run(none, &["-o", "json", "version"]).value();
    assert_eq!(version["version"], env!("CARGO_PKG_VERSION"));
    assert_eq!(version["commit"], commit);
    assert!(run(none, &["help"]).ok().contains("Exit codes:\n"));
    assert!(run(none, &["help", "node", "drain"]).ok().contains("--no-wait"));
    assert!(run(none, &["node", "help", "drain"]).ok().contains("--no-wait"));
    for (shell, word) in
        [("bash", "_holdfast()"), ("zsh", "#compdef holdfast"), ("fish", "complete -c holdfast")]
    {
        assert!(run(none, &["completions", shell]).ok().contains(word), "{shell}");
    }
}
