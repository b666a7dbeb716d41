//! Tests that the `lab` command creates a working lab without a cluster and removes it completely. The tests need root,
//! which `tests/run.sh` provides.

use std::io::Write;
use std::path::Path;
use std::process::{Command, Output, Stdio};
use std::time::Duration;

use holdfast_test_support::{poll, privileged};

const CHAOS: &str = env!("CARGO_BIN_EXE_holdfast-chaos");

fn output(program: &str, args: &[&str]) -> Output {
    Command::new(program).args(args).stdin(Stdio::null()).output().expect(program)
}

fn text(program: &str, args: &[&str]) -> String {
    let out = output(program, args);
    assert!(out.status.success(), "{program} {args:?}: {}", String::from_utf8_lossy(&out.stderr));
    String::from_utf8_lossy(&out.stdout).into_owned()
}

fn until(description: &str, condition: impl FnMut() -> bool) {
    poll::until(Duration::from_secs(20), description, condition);
}

fn run_id(lab: &Path) -> String {
    holdfast_chaos::describe::read(lab).unwrap().run
}

/// Lists the namespaces, processes, mounts and directory that still exist for the lab with the ID `run`.
fn leftovers(run: &str) -> Vec<String> {
    let prefix = format!("hf-{run}");
    let mut left: Vec<String> = text("ip", &["netns", "list"])
        .lines()
        .filter(|l| l.starts_with(&prefix))
        .map(|l| format!("namespace {l}"))
        .collect();
    for entry in std::fs::read_dir("/proc").unwrap().flatten() {
        let line = std::fs::read(entry.path().join("cmdline")).unwrap_or_default();
        let line = String::from_utf8_lossy(&line).replace('\0', " ");
        if line.contains(&format!("{prefix}-")) || line.contains(&format!("/{prefix}/")) {
            left.push(format!("process {line}"));
        }
    }
    if Path::new("/tmp").join(&prefix).exists() {
        left.push("the run's directory".into());
    }
    let mounts = std::fs::read_to_string("/proc/self/mounts").unwrap();
    left.extend(mounts.lines().filter(|l| l.contains(&prefix)).map(|l| format!("mount {l}")));
    left
}

fn up(lab: &Path) -> Command {
    let mut command = Command::new(CHAOS);
    command.args(["lab", "up", "--no-cluster", "--directors", "2", "--backends", "1", "--lab"]);
    command.arg(lab).stdin(Stdio::null());
    command
}

/// Removes the lab when the test ends, even if it fails.
struct LabGuard<'a>(&'a Path);

impl Drop for LabGuard<'_> {
    fn drop(&mut self) {
        Command::new(CHAOS).args(["lab", "down", "--lab"]).arg(self.0).status().ok();
    }
}

#[test]
fn lab_without_cluster_works_and_cleans_up() {
    if !privileged() {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let lab = dir.path().join("lab.json");
    let created = up(&lab).arg("--sysctls=rhel").output().unwrap();
    assert!(created.status.success(), "{}", String::from_utf8_lossy(&created.stderr));
    let down = LabGuard(&lab);
    let run = run_id(&lab);
    let netns = |name: &str| format!("hf-{run}-{name}");
    assert!(!leftovers(&run).is_empty(), "a running lab is detected");
    for (name, link, filter) in [("d1", "data0", 1), ("c1", "data0", 1), ("r1", "d1", 0)] {
        let key = format!("net.ipv4.conf.{link}.rp_filter");
        let value = text("ip", &["netns", "exec", &netns(name), "sysctl", "-n", &key]);
        assert_eq!(value.trim().parse(), Ok(filter), "{name}");
    }

    let again = up(&lab).output().unwrap();
    assert!(!again.status.success(), "a lab is not overwritten");

    // Test ECMP and the route filter of the BIRD routing daemon. Two directors announce a virtual IP address through
    // their TUN devices. Then one director lowers the preference of its route, as it does when it is drained.
    for (name, metric) in [("d1", "100"), ("d2", "100")] {
        let ns = netns(name);
        text("ip", &["-n", &ns, "tuntap", "add", "hf0", "mode", "tun"]);
        text("ip", &["-n", &ns, "link", "set", "hf0", "up"]);
        let route = ["203.0.113.10/32", "dev", "hf0", "table", "4242", "metric", metric];
        text("ip", &[&["-n", &ns, "route", "add"][..], &route[..]].concat());
    }
    let router = netns("r1");
    let routes = || text("ip", &["-n", &router, "-o", "route", "show", "203.0.113.10"]);
    until("both directors get flows", || {
        let routes = routes();
        routes.contains("dev d1") && routes.contains("dev d2")
    });
    let ns = netns("d2");
    let vip = ["203.0.113.10/32", "dev", "hf0", "table", "4242"];
    text("ip", &[&["-n", &ns, "route", "add"][..], &vip[..], &["metric", "900"]].concat());
    text("ip", &[&["-n", &ns, "route", "del"][..], &vip[..], &["metric", "100"]].concat());
    until("a draining director gets no flows", || {
        let routes = routes();
        routes.contains("dev d1") && !routes.contains("dev d2")
    });
    text("ip", &["-n", &netns("d1"), "link", "del", "hf0"]);
    until("the draining director is used once no other remains", || routes().contains("dev d2"));

    // A client can reach the backend's nginx through the router.
    let (client, bytes) = (netns("c1"), "http://10.73.1.2:8080/bulk.bin");
    let got = text("ip", &["netns", "exec", &client, "curl", "-sSI", bytes]);
    assert!(got.contains("X-Backend: b1"), "{got}");

    // The backend also has addresses in a subnet that it shares with the directors. A director resolves these addresses
    // by ARP and neighbour discovery, without static neighbour entries.
    let director = netns("d1");
    assert_eq!(text("ip", &["-n", &director, "neigh", "show", "nud", "permanent"]), "");
    for address in ["10.74.0.101", "fd00:4a::65"] {
        until("the backend is resolved", || {
            text("ip", &["-n", &director, "neigh", "replace", address, "dev", "data0", "use"]);
            text("ip", &["-n", &director, "neigh", "show", address]).contains("lladdr")
        });
    }

    drop(down);
    until("everything is gone", || leftovers(&run).is_empty());
    let nothing = output(CHAOS, &["lab", "down", "--lab", &lab.display().to_string()]);
    assert!(nothing.status.success(), "removing a missing lab is not an error");
}

#[test]
fn lab_shell_runs_commands_on_the_named_machine() {
    if !privileged() {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let lab = dir.path().join("lab.json");
    let started = up(&lab).output().unwrap();
    assert!(started.status.success(), "{}", String::from_utf8_lossy(&started.stderr));
    let _down = LabGuard(&lab);
    let (run, file) = (run_id(&lab), lab.to_str().unwrap());
    let socket = |director: &str| format!("/tmp/hf-{run}/{director}/admin.sock");

    let hints = String::from_utf8_lossy(&started.stdout);
    assert!(hints.contains(&format!("\nexport HOLDFAST_SOCKET={}\n", socket("d1"))), "{hints}");
    assert!(hints.contains(&format!("holdfast-chaos lab shell c1 --lab {file}")), "{hints}");

    let program = Path::new(CHAOS).canonicalize().unwrap();
    let script = "ip netns identify; echo $HOLDFAST_SOCKET; command -v holdfast-chaos";
    for (machine, director) in [("d2", "d2"), ("c1", "d1"), ("b1", "d1"), ("r1", "d1")] {
        let printed =
            text(CHAOS, &["lab", "shell", machine, "--lab", file, "--", "sh", "-c", script]);
        let expected = format!("hf-{run}-{machine}\n{}\n{}\n", socket(director), program.display());
        assert_eq!(printed, expected);
    }

    let failed = output(CHAOS, &["lab", "shell", "c1", "--lab", file, "--", "sh", "-c", "exit 42"]);
    assert_eq!(failed.status.code(), Some(42));

    // Without a command, the user's shell reads standard input.
    let mut shell = Command::new(CHAOS);
    shell.args(["lab", "shell", "b1", "--lab", file]).env("SHELL", "/bin/sh");
    let mut shell = shell.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    shell.stdin.take().unwrap().write_all(b"ip netns identify; exit 7\n").unwrap();
    let ended = shell.wait_with_output().unwrap();
    assert_eq!(String::from_utf8_lossy(&ended.stdout), format!("hf-{run}-b1\n"));
    assert_eq!(ended.status.code(), Some(7));

    let inside = output(
        CHAOS,
        &["lab", "shell", "c1", "--lab", file, "--", CHAOS, "lab", "down", "--lab", file],
    );
    let error = String::from_utf8_lossy(&inside.stderr);
    assert!(inside.status.code() == Some(1) && error.contains("leave the shell"), "{error}");
    text(CHAOS, &["lab", "shell", "b1", "--lab", file, "--", "true"]);

    let missing = output(CHAOS, &["lab", "shell", "c1", "--lab", &format!("{file}.missing")]);
    let error = String::from_utf8_lossy(&missing.stderr);
    assert!(error.contains("name its file with `--lab`"), "{error}");

    let unknown = output(CHAOS, &["lab", "shell", "d3", "--lab", file, "--", "true"]);
    let error = String::from_utf8_lossy(&unknown.stderr);
    assert_eq!(unknown.status.code(), Some(1));
    assert!(error.contains("no machine \"d3\"; its machines are d1, d2, b1, c1, r1"), "{error}");
}

#[test]
fn interrupted_setup_cleans_up_and_killed_setup_is_listed_as_left_behind() {
    if !privileged() {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    for (signal, code) in [("INT", Some(130)), ("TERM", Some(143)), ("KILL", None)] {
        let lab = dir.path().join(signal);
        let before = lab_directories();
        let mut child = up(&lab).stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
        let mut run = String::new();
        until("the lab is being created", || {
            let mine = |name: &&String| {
                let plan = std::fs::read_to_string(format!("/tmp/{name}/holdfast-lab.json"));
                plan.is_ok_and(|p| p.contains(&format!("\n    {},", child.id())))
            };
            if let Some(name) = lab_directories().difference(&before).find(mine) {
                run = name.trim_start_matches("hf-").to_owned();
            }
            !run.is_empty()
        });
        text("kill", &[&format!("-{signal}"), &child.id().to_string()]);
        let status = child.wait().unwrap();
        if status.success() {
            // Setup finished before the signal arrived, so remove the running lab as usual.
            drop(LabGuard(&lab));
            continue;
        }
        assert_eq!(status.code(), code, "after SIG{signal}");
        if signal == "KILL" {
            assert!(text(CHAOS, &["lab", "list"]).contains(&format!("{run}: left behind")));
            text(CHAOS, &["lab", "down", "--run", &run]);
        }
        until("everything is gone", || leftovers(&run).is_empty());
        assert!(!lab.exists());
    }
}

fn lab_directories() -> std::collections::BTreeSet<String> {
    let entries = std::fs::read_dir("/tmp").unwrap().flatten();
    entries
        .filter_map(|e| e.file_name().into_string().ok())
        .filter(|n| n.starts_with("hf-"))
        .collect()
}
