//! Runs the checks against real servers that are starting, full, read-only or shutting down, or that demand a password
//! or TLS. Each test has a network namespace that exists as long as the test's thread. The tests need root.

mod bind;
mod grpc;
mod mariadb;
mod postgresql;
mod redis;
mod smtp;

use std::fs::{self, Permissions};
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use holdfast_config::parse_cluster;
use holdfast_node_backends::health::check::{Checker, LocalSettings};
use holdfast_node_backends::health::failure::Failure;
use holdfast_node_backends::health::target::Target;
use holdfast_test_support::certificates::Certified;
use holdfast_test_support::netns::Namespace;
use holdfast_test_support::poll::retry;
use holdfast_test_support::{installed, privileged};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tempfile::TempDir;

/// The address of the servers and of the checks. It is not 127.0.0.1, because MariaDB counts no connection errors for
/// that address.
const ADDRESS: &str = "192.0.2.1";

/// The password in the file `right`. The file `wrong` has another one that begins with the same word.
const PASSWORD: &str = "hunter 2é";

const DEADLINE: Duration = Duration::from_secs(60);

/// The settings for a check that is expected to time out.
const HASTY: &str = "timeout = '100ms'";

/// A folder with password files and a certificate, in which the servers run.
struct Site {
    dir: TempDir,
    settings: LocalSettings,
    /// The type of the checks, and the port of the server.
    kind: &'static str,
    port: u16,
}

fn with_site(
    kind: &'static str,
    port: u16,
    programs: &[&str],
    test: impl AsyncFnOnce(&Site) + Send + 'static,
) {
    if !privileged() || !installed(programs) {
        return;
    }
    Namespace::unnamed().run(move || {
        let dir = tempfile::Builder::new().prefix("hf-test-").tempdir_in("/tmp").unwrap();
        fs::set_permissions(dir.path(), Permissions::from_mode(0o755)).unwrap();
        let settings = LocalSettings { passwords: dir.path().into(), ..Default::default() };
        let site = Site { dir, settings, kind, port };
        site.run(&format!("ip link set lo up && ip address add {ADDRESS}/32 dev lo"));
        site.write("right", &format!("\u{feff}{PASSWORD}\r\n"));
        site.write("wrong", "hunter 3\n");
        let identity = Certified::self_signed("other.invalid");
        site.write("cert.pem", &identity.pem);
        site.write("key.pem", &identity.key);
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(test(&site));
    });
}

impl Site {
    fn write(&self, name: &str, text: &str) {
        fs::write(self.dir.path().join(name), text).unwrap();
    }

    fn shell(&self, line: &str) -> Command {
        let mut command = Command::new("sh");
        command.args(["-c", line]).current_dir(self.dir.path()).env("PASSWORD", PASSWORD);
        command
    }

    /// Repeats a shell command until it succeeds, because a server may still be starting. Returns its output.
    fn run(&self, line: &str) -> String {
        retry(DEADLINE, || match self.shell(line).output().unwrap() {
            output if output.status.success() => {
                Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
            }
            output => Err(format!("{line}: {output:?}")),
        })
    }

    /// Starts a process that is killed at the latest when the test's thread ends.
    fn start(&self, line: &str) -> Server {
        let mut command = self.shell(&format!("exec setpriv --pdeathsig KILL {line} >>log 2>&1"));
        Server(command.stdin(Stdio::piped()).spawn().unwrap())
    }

    /// Builds a check target from `keys`, which are TOML lines of a `health` table.
    fn target(&self, keys: &str) -> Target {
        let timeout = if keys.contains("timeout") { "" } else { "timeout = '30s'" };
        let text = format!(
            "kind = 'cluster'\n[[group]]\nname = 'g'\n[group.health]\ntype = '{}'\ninterval = '30s'\n{timeout}\n{}",
            self.kind,
            keys.replace(", ", "\n")
        );
        let mut spec = parse_cluster(&text, "test").unwrap_or_else(|error| panic!("{error}"));
        let health = spec.groups.remove(0).health;
        let port = health.check.port.unwrap_or(self.port);
        Target::new(SocketAddr::new(ADDRESS.parse().unwrap(), port), health)
    }

    /// Repeats the check, each time with a new checker, until the result matches. See [`matches`].
    async fn expect(&self, keys: &str, expected: &str) {
        let (target, end) = (self.target(keys), Instant::now() + DEADLINE);
        loop {
            let reason = repeat(&mut Checker::new(&target, &self.settings), 1).await;
            if matches(&reason, expected) {
                return;
            }
            let log = || fs::read_to_string(self.dir.path().join("log")).unwrap_or_default();
            assert!(Instant::now() < end, "{keys}: {reason:?} instead of {expected:?}\n{}", log());
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    /// Waits until the server's port accepts connections.
    fn wait_for_port(&self) {
        self.run(&format!("ss -Htln sport = :{} | grep -q .", self.port));
    }

    /// The number of connections that the server has not closed.
    fn open_connections(&self) -> usize {
        let list = format!("ss -Htn state established state close-wait sport = :{}", self.port);
        self.run(&list).lines().count()
    }
}

/// Runs `count` checks in quick succession. Returns the last check's failure reason, which is empty if that check
/// passed. After each check, waits up to the check's timeout for the server to finish it.
async fn repeat(checker: &mut Checker<'_>, count: usize) -> String {
    let mut reason = String::new();
    for _ in 0..count {
        reason = match checker.check().await.result {
            Ok(()) => String::new(),
            Err(Failure::Backend(reason)) => reason,
            Err(Failure::Refused(reason)) => format!("unknown: {reason}"),
            Err(Failure::Standby) => "standby".to_owned(),
            Err(other) => panic!("unexpected local failure: {other:?}"),
        };
        assert!(!reason.contains("hunter"), "the password is shown: {reason}");
        let _ = tokio::time::timeout(checker.target().timeout(), checker.finish()).await;
    }
    reason
}

/// Whether a check's failure reason contains `expected`. An empty `expected` matches only a check that passed.
fn matches(reason: &str, expected: &str) -> bool {
    reason.is_empty() == expected.is_empty() && reason.contains(expected)
}

#[track_caller]
fn assert_reason(reason: &str, expected: &str) {
    assert!(matches(reason, expected), "{reason:?} instead of {expected:?}");
}

/// A process that is ended when this value is dropped.
struct Server(Child);

impl Server {
    fn signal(&self, signal: Signal) {
        kill(Pid::from_raw(self.0.id() as i32), signal).unwrap();
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
