//! Tests the guard as a real process, in a separate network namespace for each test. The tests need root and
//! `/dev/net/tun`.
//!
//! The guard is the process that withdraws a director's routes when its daemon crashes or hangs. The guard does so by
//! closing the TUN device that carries the routes, which is called a *release*.
//!
//! Invariant: The routes of a dead or hung daemon are withdrawn. Also checked by the lab steps `kill-daemon` and
//! `hang-daemon`.

use std::io::{BufRead, BufReader, Lines, Write};
use std::path::Path;
use std::process::{Child, ChildStdout, Stdio};
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use holdfast_node_os::clock::mono_ns;
use holdfast_node_os::guard::child::Guard;
use holdfast_test_support::netns::Namespace;
use holdfast_test_support::privileged;

const TIMEOUT_MS: u64 = 200;

/// The maximum time that a release may take, with allowance for a busy machine.
const RELEASE_TIMEOUT: Duration = Duration::from_millis(600);

fn root() -> bool {
    let root = privileged();
    assert!(!root || Path::new("/dev/net/tun").exists(), "this test needs /dev/net/tun");
    root
}

fn device_exists(ns: &Namespace) -> bool {
    ns.ip("-o link").contains("hf0")
}

fn wait_for_device_removal(ns: &Namespace, limit: Duration) -> Duration {
    let from = Instant::now();
    while device_exists(ns) {
        assert!(from.elapsed() < limit, "the device is still there after {limit:?}");
    }
    from.elapsed()
}

/// A stand-in for the daemon that starts a guard and writes heartbeats. The stand-in is another instance of this test
/// binary, running `helper_daemon`.
struct Daemon {
    child: Child,
    output: Lines<BufReader<ChildStdout>>,
    guard_pid: u32,
}

impl Daemon {
    fn start(ns: &Namespace) -> Daemon {
        Daemon::start_with(ns, &[])
    }

    /// Starts a process that stands in for the daemon, with `variables` added to its environment.
    fn start_with(ns: &Namespace, variables: &[(&str, &str)]) -> Daemon {
        let mut child = ns
            .exec(std::env::current_exe().unwrap())
            .args(["--exact", "guard::helper_daemon", "--ignored", "--nocapture"])
            .env("HF_GUARD_HELPER", env!("CARGO_BIN_EXE_holdfast-guard"))
            .envs(variables.iter().copied())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut output = BufReader::new(child.stdout.take().unwrap()).lines();
        let guard_pid = read_value(&mut output, "guard=").parse().unwrap();
        assert!(device_exists(ns));
        Daemon { child, output, guard_pid }
    }

    /// Waits until the stand-in daemon detects a release, and returns the reason.
    fn next_release_reason(&mut self) -> String {
        read_value(&mut self.output, "released=")
    }

    fn signal(&self, signal: nix::sys::signal::Signal) {
        let pid = nix::unistd::Pid::from_raw(self.child.id() as i32);
        nix::sys::signal::kill(pid, signal).unwrap();
    }

    fn send_command(&mut self, line: &str) {
        writeln!(self.child.stdin.as_mut().unwrap(), "{line}").unwrap();
    }
}

/// Reads lines until one contains `name`, and returns the text that follows `name` in that line.
fn read_value(output: &mut Lines<BufReader<ChildStdout>>, name: &str) -> String {
    output
        .map(Result::unwrap)
        .find_map(|line| line.split_once(name).map(|(_, value)| value.trim().to_owned()))
        .expect("the stand-in daemon prints the value")
}

impl Drop for Daemon {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// The main function of the stand-in daemon. This is not a test; the other tests start it as a child process.
#[test]
#[ignore = "started by the other tests"]
fn helper_daemon() {
    let Some(program) = std::env::var_os("HF_GUARD_HELPER") else { return };
    let timeout_ms = std::env::var("HF_GUARD_TIMEOUT").map_or(TIMEOUT_MS, |ms| ms.parse().unwrap());
    let guard = Guard::new(Path::new(&program), "hf0", timeout_ms).unwrap();
    let page = guard.page();
    let beating = std::sync::Arc::new(std::sync::atomic::AtomicBool::new(true));
    let keep_beating = beating.clone();
    std::thread::spawn(move || {
        // Use the same priority as the daemon's heartbeat, so that a busy machine does not look like a hung daemon.
        let _ = holdfast_node_os::sys::realtime_priority(2);
        while keep_beating.load(Ordering::Relaxed) {
            for slot in [0, 1] {
                page.heartbeat(slot).store(mono_ns(), Ordering::Relaxed);
            }
            std::thread::sleep(Duration::from_millis(2));
        }
        loop {
            page.heartbeat(0).store(mono_ns(), Ordering::Relaxed);
            std::thread::sleep(Duration::from_millis(2));
        }
    });
    guard.set_alone(std::env::var("HF_GUARD_MEMBER").is_ok_and(|member| member == "only"));
    guard.start().unwrap();
    println!("\nguard={}", guard.pid().unwrap());
    let guard = std::sync::Arc::new(guard);
    let polled_guard = guard.clone();
    std::thread::spawn(move || {
        loop {
            if let Some(reason) = polled_guard.poll() {
                println!("\nreleased={}", reason.label());
            }
            std::thread::sleep(Duration::from_millis(2));
        }
    });
    for line in std::io::stdin().lines() {
        match line.unwrap().as_str() {
            "release" => guard.command_release(),
            "release-after-check" => {
                let checked = || page.guard_heartbeat_ns.load(Ordering::Relaxed);
                let before = checked();
                while checked() == before {
                    std::thread::yield_now();
                }
                guard.command_release();
                let commanded_ns = mono_ns();
                while guard.is_holding() {
                    std::thread::yield_now();
                }
                let took_ns = page.released_ns.load(Ordering::Relaxed).saturating_sub(commanded_ns);
                println!("\ntook={}", took_ns / 1_000_000);
            }
            "last" => guard.set_last_for(1_000),
            "end-if-frozen" => {
                guard.kill_if_frozen();
            }
            "start" => {
                guard.start().unwrap();
                println!("\nguard={}", guard.pid().unwrap());
            }
            "others-joined" => guard.set_alone(false),
            "silence-worker" => beating.store(false, Ordering::Relaxed),
            _ => {}
        }
    }
}

#[test]
fn guard_withdraws_routes_when_daemon_is_killed() {
    if !root() {
        return;
    }
    let ns = Namespace::named("node-kill");
    let daemon = Daemon::start(&ns);
    daemon.signal(nix::sys::signal::Signal::SIGKILL);
    let took = wait_for_device_removal(&ns, RELEASE_TIMEOUT);
    eprintln!("gone {took:?} after kill -9");
}

#[test]
fn guard_withdraws_routes_when_daemon_hangs() {
    if !root() {
        return;
    }
    let ns = Namespace::named("node-hang");
    let daemon = Daemon::start(&ns);
    daemon.signal(nix::sys::signal::Signal::SIGSTOP);
    let took = wait_for_device_removal(&ns, RELEASE_TIMEOUT + Duration::from_millis(TIMEOUT_MS));
    eprintln!("gone {took:?} after SIGSTOP");
}

#[test]
fn guard_withdraws_routes_when_one_worker_hangs() {
    if !root() {
        return;
    }
    let ns = Namespace::named("node-worker");
    let mut daemon = Daemon::start(&ns);
    daemon.send_command("silence-worker");
    wait_for_device_removal(&ns, RELEASE_TIMEOUT + Duration::from_millis(TIMEOUT_MS));
    assert_eq!(daemon.next_release_reason(), "worker-silent");
}

#[test]
fn routes_are_withdrawn_on_command_or_when_guard_is_killed() {
    if !root() {
        return;
    }
    let ns = Namespace::named("node-command");
    let mut daemon = Daemon::start(&ns);
    daemon.send_command("release");
    wait_for_device_removal(&ns, RELEASE_TIMEOUT);
    assert_eq!(daemon.next_release_reason(), "command");
    drop(daemon);
    let mut daemon = Daemon::start(&ns);
    let guard = nix::unistd::Pid::from_raw(daemon.guard_pid as i32);
    nix::sys::signal::kill(guard, nix::sys::signal::Signal::SIGKILL).unwrap();
    wait_for_device_removal(&ns, RELEASE_TIMEOUT);
    assert_eq!(daemon.next_release_reason(), "guard-failed");
}

/// With a timeout of 5 s, the guard checks the heartbeats only every 500 ms. A command must take effect without waiting
/// for the next check.
#[test]
fn command_does_not_wait_for_next_check() {
    if !root() {
        return;
    }
    let ns = Namespace::named("node-wake");
    let mut daemon = Daemon::start_with(&ns, &[("HF_GUARD_TIMEOUT", "5000")]);
    daemon.send_command("release-after-check");
    let took_ms: u64 = read_value(&mut daemon.output, "took=").parse().unwrap();
    assert!(took_ms < 400, "{took_ms} ms");
}

/// If a cluster has only one director, no other director could take over. The routes of that director therefore stay
/// even if a worker thread hangs or the guard dies.
#[test]
fn sole_director_keeps_routes_when_worker_hangs_or_guard_dies() {
    if !root() {
        return;
    }
    let ns = Namespace::named("node-only");
    let mut daemon = Daemon::start_with(&ns, &[("HF_GUARD_MEMBER", "only")]);
    daemon.send_command("silence-worker");
    let deadline = Instant::now() + Duration::from_millis(4 * TIMEOUT_MS);
    while Instant::now() < deadline {
        assert!(device_exists(&ns));
    }
    let guard = nix::unistd::Pid::from_raw(daemon.guard_pid as i32);
    nix::sys::signal::kill(guard, nix::sys::signal::Signal::SIGKILL).unwrap();
    assert_eq!(daemon.next_release_reason(), "guard-failed");
    assert!(device_exists(&ns));
    daemon.send_command("start");
    read_value(&mut daemon.output, "guard=");
    daemon.send_command("others-joined");
    assert_eq!(daemon.next_release_reason(), "worker-silent");
    wait_for_device_removal(&ns, RELEASE_TIMEOUT);
}

#[test]
fn last_serving_director_keeps_routes_for_a_limited_time() {
    if !root() {
        return;
    }
    let ns = Namespace::named("node-last");
    let (mut daemon, from) = (Daemon::start(&ns), Instant::now());
    daemon.send_command("last\nsilence-worker");
    assert_eq!(daemon.next_release_reason(), "worker-silent");
    assert!(from.elapsed() >= Duration::from_secs(1), "{:?}", from.elapsed());
}

#[test]
fn daemon_kills_frozen_guard() {
    if !root() {
        return;
    }
    let ns = Namespace::named("node-frozen");
    let mut daemon = Daemon::start(&ns);
    daemon.send_command("end-if-frozen");
    let guard = nix::unistd::Pid::from_raw(daemon.guard_pid as i32);
    nix::sys::signal::kill(guard, nix::sys::signal::Signal::SIGSTOP).unwrap();
    assert!(device_exists(&ns), "a running guard is not killed");
    let deadline = Instant::now() + Duration::from_secs(5);
    while device_exists(&ns) {
        assert!(Instant::now() < deadline, "the frozen guard was not killed");
        daemon.send_command("end-if-frozen");
    }
    assert!(daemon.child.try_wait().unwrap().is_none(), "the daemon keeps running");
}

#[test]
fn guard_ignores_signals_while_heartbeats_continue() {
    if !root() {
        return;
    }
    let ns = Namespace::named("node-hold");
    let daemon = Daemon::start(&ns);
    let guard = nix::unistd::Pid::from_raw(daemon.guard_pid as i32);
    for signal in [nix::sys::signal::Signal::SIGTERM, nix::sys::signal::Signal::SIGINT] {
        nix::sys::signal::kill(guard, signal).unwrap();
    }
    let until = Instant::now() + Duration::from_secs(2);
    while Instant::now() < until {
        assert!(device_exists(&ns), "the guard released the routes unnecessarily");
    }
}
