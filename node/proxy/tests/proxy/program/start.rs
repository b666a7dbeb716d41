//! Tests the start of `holdfast-proxy run`, its saved state and its status port.

use std::fs;
use std::net::TcpStream;
use std::os::unix::fs::MetadataExt;
use std::process::Command;

use holdfast_schema::proxy::{HeaderKey, ProxyCertificate, ProxyState, Secret};
use holdfast_test_support::certificates::Certified;
use nix::sys::signal::Signal;
use nix::unistd::{Uid, User};

use super::director::Cluster;
use super::eventually;
use super::machine::{Machine, PROGRAM, fails, wait_for_report};
use super::traffic::{Serving, config};

#[test]
fn start_without_enrolment_names_the_remedy() {
    let machine = Machine::new();
    fails(&mut machine.run_command(&[]), 3, "run `holdfast-proxy enrol`");
    assert!(!machine.path("state").exists() && !machine.path("logs").exists());
}

#[test]
fn second_process_and_excessive_limit_are_refused() {
    let serving = Serving::start(|_| {}, &[]);
    fails(&mut serving.machine.run_command(&[]), 1, "no other process may use the port");
    fails(&mut serving.machine.run_command(&["--max-connections", "4000000000"]), 1, "LimitNOFILE");
    assert_eq!(serving.machine.revision(), 1);
}

#[test]
fn no_thread_runs_as_root() {
    let serving = Serving::start(|_| {}, &[]);
    let mut user = Uid::effective();
    if user.is_root() {
        user = User::from_name("nobody").unwrap().unwrap().uid;
        for (name, message) in
            [("root", "name an unprivileged user"), ("no-such", "does not exist")]
        {
            let mut command = Command::new(PROGRAM);
            command.args(["run", "--user", name, "--state-dir"]).arg(serving.machine.path("none"));
            fails(&mut command, 1, message);
        }
        assert_eq!(fs::metadata(serving.machine.path("logs")).unwrap().uid(), user.as_raw());
    }
    for task in fs::read_dir(format!("/proc/{}/task", serving.proxy.pid())).unwrap() {
        let Ok(status) = fs::read_to_string(task.unwrap().path().join("status")) else { continue };
        assert!(status.contains(&format!("Uid:\t{user}\t{user}\t{user}\t{user}\n")), "{status}");
        assert!(status.contains("CapPrm:\t0000000000000000\n"), "{status}");
    }
}

#[test]
fn proxy_is_not_ready_before_the_first_configuration() {
    let cluster = Cluster::start(1).unwrap();
    let machine = Machine::enrolled(&cluster);
    let _proxy = machine.run(&[]);
    wait_for_report(&cluster, ProxyState::Starting, |report| report.revision == 0);
    assert_eq!(["/healthz", "/livez", "/"].map(|path| machine.status_of(path)), [503, 503, 404]);
    cluster.configure(&config(4, None));
    wait_for_report(&cluster, ProxyState::Serving, |report| {
        report.revision == 4 && report.version == env!("CARGO_PKG_VERSION")
    });
    assert_eq!(["/healthz", "/livez"].map(|path| machine.status_of(path)), [200, 200]);
    assert_eq!(machine.metric("holdfast_proxy_feed_connected"), 1.0);
}

#[test]
fn idle_clients_cannot_block_the_status_port() {
    let serving = Serving::start(|_| {}, &[]);
    let connect = |_| TcpStream::connect(serving.machine.status).unwrap();
    let _idle: Vec<_> = (0..100).map(connect).collect();
    assert!(serving.machine.metric("holdfast_proxy_status_evictions_total") >= 37.0);
}

#[test]
fn restart_without_the_cluster_serves_the_encrypted_configuration() {
    let Serving { mut proxy, machine, cluster, .. } = Serving::start(|_| {}, &[]);
    let Certified { pem: chain, key, .. } = Certified::self_signed("web");
    let mut next = config(2, None);
    next.certificates
        .insert("web".to_owned(), ProxyCertificate { chain, key: Secret(key.clone()) });
    cluster.configure(&next);
    machine.wait_for_revision(2);
    drop(cluster);
    proxy.signal(Signal::SIGTERM);
    assert_eq!(proxy.exit_code(), Some(0));

    let path = machine.path("state/state.bin");
    let mut saved = fs::read(&path).unwrap();
    let text = String::from_utf8_lossy(&saved);
    assert!(!text.contains(key.lines().nth(1).unwrap()) && !text.contains(&next.secret.0));
    assert_eq!(fs::metadata(&path).unwrap().mode() & 0o777, 0o600);
    let proxy = machine.run(&[]);
    assert_eq!((machine.status_of("/healthz"), machine.revision()), (200, 2));
    assert_eq!(machine.metric("holdfast_proxy_feed_connected"), 0.0);
    drop(proxy);

    saved[100] ^= 1;
    fs::write(&path, saved).unwrap();
    let proxy = machine.run(&[]);
    assert_eq!(machine.status_of("/healthz"), 503);
    assert!(proxy.log().contains("state.bin: it is damaged"));
}

#[test]
fn failed_save_is_counted_and_retried() {
    let Serving { proxy, machine, cluster, .. } = Serving::start(|_| {}, &[]);
    let (obstacle, saved) = (machine.path("state/state.new"), machine.path("state/state.bin"));
    eventually("the temporary file is free", || fs::create_dir(&obstacle).is_ok());
    cluster.configure(&config(2, None));
    machine.wait_for_revision(2);
    eventually("two attempts fail", || machine.metric("holdfast_proxy_save_failures_total") >= 2.0);
    drop(cluster);
    let _ = fs::remove_file(&saved);
    fs::remove_dir(obstacle).unwrap();
    eventually("the state is saved", || saved.exists());
    drop(proxy);
    let _proxy = machine.run(&[]);
    assert_eq!(machine.revision(), 2);
}

#[test]
fn restart_without_the_cluster_still_requires_the_mac() {
    const REQUIRED: &str = "holdfast_proxy_header_mac_required";
    let Serving { mut proxy, machine, cluster, .. } = Serving::start(|_| {}, &[]);
    assert_eq!(machine.metric(REQUIRED), 0.0);
    let mut next = config(2, None);
    next.header_key = Some(HeaderKey([7; 16]));
    cluster.configure(&next);
    eventually("the proxy has the key", || machine.metric(REQUIRED) == 1.0);
    drop(cluster);
    proxy.signal(Signal::SIGTERM);
    assert_eq!(proxy.exit_code(), Some(0));
    let _proxy = machine.run(&[]);
    assert_eq!((machine.status_of("/livez"), machine.metric(REQUIRED)), (200, 1.0));
}
