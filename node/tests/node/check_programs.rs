//! Tests the programs of health checks with the real launcher. The tests need root, because the launcher changes the
//! user.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use holdfast_node_backends::health::check::{Checker, LocalSettings};
use holdfast_node_backends::health::failure::Failure;
use holdfast_node_backends::health::pace::MAX_PROGRAMS;
use holdfast_node_backends::health::program::Programs;
use holdfast_node_backends::health::runner::Runner;
use holdfast_node_backends::health::target::Target;
use holdfast_schema::bucket::BucketKey;
use holdfast_schema::cluster::{Backend, BackendId, ClusterState, Group, GroupId};
use holdfast_schema::config::{BackendSpec, CheckType, GroupSpec, HealthCheck, HealthSpec};
use holdfast_test_support::poll::until_async;
use holdfast_test_support::privileged;
use tempfile::TempDir;

const TIMEOUT_MS: u32 = 30_000;

/// A folder with the program `probe`, and with a folder `out` to which that program may write.
struct Folder {
    dir: TempDir,
    programs: Programs,
}

impl Folder {
    /// Returns `None` if the test is skipped.
    fn with(text: &str) -> Option<Folder> {
        privileged().then_some(())?;
        let dir = tempfile::Builder::new().prefix("hf-test-").tempdir_in("/tmp").unwrap();
        let path = dir.path();
        fs::create_dir(path.join("out")).unwrap();
        set_mode(path, 0o755);
        set_mode(&path.join("out"), 0o777);
        fs::write(path.join("text"), text.replace("OUT", &format!("{}/out", path.display())))
            .unwrap();
        // Another process writes the program. A descriptor of this process could leak into a child of another test, and
        // the program could then not be executed.
        let install =
            Command::new("install").args(["-m755", "text", "probe"]).current_dir(path).status();
        assert!(install.unwrap().success());
        let programs = Programs {
            folder: Some(path.to_owned()),
            user: "nobody".to_owned(),
            launcher: env!("CARGO_BIN_EXE_holdfastd").into(),
        };
        Some(Folder { dir, programs })
    }

    async fn run(&self, program: &str, arguments: &[&str], timeout_ms: u32) -> Result<(), Failure> {
        let mut target =
            Target::new("192.0.2.1:80".parse().unwrap(), health(program, arguments, timeout_ms));
        (target.group, target.name) = ("web".to_owned(), "b1".to_owned());
        Checker::new(&target, &self.settings()).check().await.result
    }

    fn settings(&self) -> LocalSettings {
        LocalSettings { programs: self.programs.clone(), ..Default::default() }
    }

    fn output(&self, name: &str) -> String {
        fs::read_to_string(self.dir.path().join("out").join(name)).unwrap_or_default()
    }
}

fn health(program: &str, arguments: &[&str], timeout_ms: u32) -> HealthSpec {
    let check = HealthCheck {
        program: Some(program.to_owned()),
        arguments: arguments.iter().map(|argument| (*argument).to_owned()).collect(),
        ..HealthCheck::new(CheckType::Program)
    };
    HealthSpec { check, timeout_ms, interval_ms: timeout_ms, ..Default::default() }
}

fn set_mode(path: &Path, mode: u32) {
    fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
}

async fn eventually(description: &str, condition: impl Fn() -> bool) {
    until_async(Duration::from_secs(60), description, condition).await;
}

fn has_ended(pid: &str) -> bool {
    fs::read_to_string(format!("/proc/{pid}/status")).map_or(true, |s| s.contains("State:\tZ"))
}

#[tokio::test]
async fn exit_code_and_first_line_give_the_result() {
    let Some(folder) = Folder::with("#!/bin/sh\neval \"$1\"\n") else { return };
    for (script, reason) in [
        ("echo fine", None),
        ("echo; echo lagging >&2; echo more; exit 3", Some("the program exited with 3: lagging")),
        ("yes | head -c 200000; exit 1", Some("the program exited with 1: y")),
        ("kill -PIPE $$", Some("the program was ended by signal 13")),
        ("exec yes", Some("the program wrote more than 1 MiB")),
    ] {
        let expected = reason.map_or(Ok(()), |reason| Err(Failure::backend(reason)));
        assert_eq!(folder.run("probe", &[script], TIMEOUT_MS).await, expected);
    }
}

#[tokio::test]
async fn program_inherits_no_privilege_descriptor_or_variable() {
    let script = "#!/bin/sh\ncat /proc/self/status >OUT/status\ntr '\\0' ' ' </proc/$$/environ >OUT/environment\n\
                  ls /proc/self/fd >OUT/descriptors\nprintf '%s|' \"$@\" >OUT/arguments\n";
    let Some(folder) = Folder::with(script) else { return };
    let _inherited = holdfast_node_os::sys::inheritable(std::io::stdin()).unwrap();
    assert_eq!(folder.run("probe", &["a b", "$(id); *", ""], TIMEOUT_MS).await, Ok(()));
    assert_eq!(folder.output("arguments"), "a b|$(id); *||");
    assert_eq!(folder.output("descriptors"), "0\n1\n2\n3\n", "descriptor 3 is the listed folder");
    assert_eq!(
        folder.output("environment").split(" PATH=").next().unwrap(),
        "HOLDFAST_ADDRESS=192.0.2.1 HOLDFAST_BACKEND=b1 HOLDFAST_GROUP=web HOLDFAST_PORT=80"
    );
    assert_eq!(folder.output("environment").split_whitespace().count(), 5);
    let nobody = nix::unistd::User::from_name("nobody").unwrap().unwrap();
    let status = folder.output("status");
    let values = |name: &str| -> Vec<String> {
        let line = status.lines().find_map(|line| line.strip_prefix(name)).unwrap();
        line.split_whitespace().map(str::to_owned).collect()
    };
    assert_eq!(values("Uid:"), vec![nobody.uid.to_string(); 4]);
    assert_eq!(values("Gid:"), vec![nobody.gid.to_string(); 4]);
    assert_eq!((values("Groups:").len(), values("NoNewPrivs:")), (0, vec!["1".to_owned()]));
    for set in ["CapInh:", "CapPrm:", "CapEff:", "CapAmb:"] {
        assert_eq!(values(set), ["0000000000000000"], "{set}");
    }
}

#[test]
fn launcher_of_unprivileged_daemon_drops_ambient_capabilities() {
    let Some(folder) = Folder::with("") else { return };
    // The build directory may be closed to other users.
    let launcher = folder.dir.path().join("holdfastd");
    assert!(
        Command::new("cp")
            .arg(&folder.programs.launcher)
            .arg(&launcher)
            .status()
            .unwrap()
            .success()
    );
    let capabilities = |command: &str| {
        let output = Command::new("setpriv")
            .args(["--reuid=65533", "--inh-caps=+net_raw", "--ambient-caps=+net_raw", "bash", "-c"])
            .arg(format!("{command} /bin/grep -E 'Uid|Cap(Eff|Amb)' /proc/self/status"))
            .output();
        String::from_utf8(output.unwrap().stdout).unwrap()
    };
    assert_eq!(capabilities("").matches("0000000000002000").count(), 2);
    let name = holdfast_node_backends::health::program::launcher::NAME;
    let launched = capabilities(&format!("exec -a {name} {} nobody", launcher.display()));
    assert!(
        launched.contains("65533") && launched.matches("0000000000000000").count() == 2,
        "{launched}"
    );
}

#[tokio::test]
async fn process_group_is_killed_at_timeout_and_exit() {
    let script = "#!/bin/sh\ntrap '' TERM\nsleep 600 &\necho $$ $! >OUT/$1\n$1\n";
    let Some(folder) = Folder::with(script) else { return };
    let timed_out = Failure::backend("the program did not end within 3000 ms");
    assert_eq!(folder.run("probe", &["wait"], 3_000).await, Err(timed_out));
    assert_eq!(folder.run("probe", &["true"], TIMEOUT_MS).await, Ok(()));
    let pids = folder.output("wait") + &folder.output("true");
    assert_eq!(pids.split_whitespace().count(), 4);
    eventually("all processes end", || pids.split_whitespace().all(has_ended)).await;
}

#[tokio::test]
async fn unusable_program_is_a_local_failure() {
    let Some(mut folder) = Folder::with("exit 0\n") else { return };
    let assert_refused = async |folder: &Folder, program: &str, cause: &str| {
        let result = folder.run(program, &[], TIMEOUT_MS).await;
        assert!(
            matches!(&result, Err(Failure::Setup(reason)) if reason.contains(cause)),
            "{result:?}"
        );
    };
    assert_refused(&folder, "probe", "Exec format error").await;
    assert_refused(&folder, "text", "Permission denied").await;
    let crlf = folder.dir.path().join("crlf");
    std::fs::write(&crlf, "#!/bin/sh\r\nexit 0\r\n").unwrap();
    set_mode(&crlf, 0o755);
    assert_refused(&folder, "crlf", "check the #! line").await;
    assert_refused(&folder, "absent", "absent: No such file").await;
    assert_refused(&folder, "out/../probe", "a name has").await;
    for (user, cause) in [("hf-no-such-user", "no such user"), ("root", "user ID 0")] {
        folder.programs.user = user.to_owned();
        assert_refused(&folder, "probe", cause).await;
    }
    set_mode(&folder.dir.path().join("probe"), 0o757);
    assert_refused(&folder, "probe", "probe: every user can write").await;
    folder.programs.folder = Some(folder.dir.path().join("gone"));
    assert_refused(&folder, "probe", "gone: No such file").await;
}

#[tokio::test]
async fn concurrent_programs_are_limited() {
    let script = "#!/bin/sh\ntest -e OUT/released && exit 0\necho $$ >>OUT/pids\nexec sleep 600\n";
    let Some(folder) = Folder::with(script) else { return };
    let backends = (0..MAX_PROGRAMS as u32 + 8).map(|n| {
        let spec = BackendSpec::new(format!("b{n}"), "192.0.2.1:80".parse().unwrap());
        (spec.name.clone(), Backend { id: BackendId(n), spec: spec.into() })
    });
    let spec = GroupSpec { health: health("probe", &[], 600_000), ..GroupSpec::new("web") };
    let mut cluster = ClusterState::empty("0".repeat(32), BucketKey([0; 16]), 1);
    cluster
        .groups
        .insert("web".to_owned(), Group { id: GroupId(1), spec, backends: backends.collect() });
    let runner = Runner::new(1_000);
    runner.set_settings(folder.settings());
    runner.configure(&cluster);
    eventually("all slots are in use", || folder.output("pids").lines().count() >= MAX_PROGRAMS)
        .await;

    // When one program ends, the eight waiting checks run in its slot, and pass.
    fs::write(folder.dir.path().join("out/released"), "").unwrap();
    let pids = folder.output("pids");
    let first = nix::unistd::Pid::from_raw(pids.lines().next().unwrap().parse().unwrap());
    nix::sys::signal::kill(first, nix::sys::signal::SIGKILL).unwrap();
    let passed = || runner.report().healthy.values().filter(|healthy| **healthy).count();
    eventually("the waiting checks pass", || passed() == 8).await;
    assert_eq!(folder.output("pids").lines().count(), MAX_PROGRAMS);
    cluster.groups.clear();
    runner.configure(&cluster);
    eventually("programs of removed backends end", || pids.lines().all(has_ended)).await;
}
