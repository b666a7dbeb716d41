//! Tests the upgrade in place.

use std::fs;
use std::os::unix::fs::symlink;
use std::process::Command;

use holdfast_schema::proxy::ProxyState;
use nix::sys::signal::{Signal, kill};

use super::eventually;
use super::machine::{Machine, PROGRAM, succeeds, wait_for_report};
use super::traffic::{Load, Serving, config};

/// Starts the program through a symbolic link to a copy, because an unprivileged user may be unable to reach the build
/// directory.
fn install(machine: &mut Machine) {
    succeeds(Command::new("install").arg(PROGRAM).arg(machine.path("release")));
    machine.program = machine.path("current");
    link(machine, "release");
}

fn link(machine: &Machine, target: &str) {
    let _ = fs::remove_file(&machine.program);
    symlink(target, &machine.program).unwrap();
}

/// Replaces the program with a shell script. A separate process writes it, because a file cannot be executed while any
/// child of this process has inherited a descriptor for writing it.
fn install_script(machine: &Machine, script: &str) {
    fs::write(machine.path("text"), format!("#!/bin/sh\n{script}\n")).unwrap();
    succeeds(Command::new("install").arg(machine.path("text")).arg(machine.path("script")));
    link(machine, "script");
}

#[test]
fn successive_upgrades_fail_no_request() {
    let mut serving = Serving::start(install, &["--drain-timeout", "1s"]);
    let request = serving.begin_request();
    let (machine, cluster) = (&serving.machine, &serving.cluster);
    let load = Load::start(machine.address, false);
    let mut pid = serving.proxy.pid();
    for signal in [Signal::SIGHUP, Signal::SIGUSR2, Signal::SIGHUP] {
        kill(pid, signal).unwrap();
        assert_eq!(serving.proxy.notification(), "RELOADING=1\n");
        eventually("the new process serves", || {
            assert_eq!(machine.status_of("/healthz"), 200);
            machine.pid().is_some_and(|current| current != pid)
        });
        pid = machine.pid().unwrap();
        assert_eq!(serving.proxy.notification(), format!("MAINPID={pid}\nREADY=1\nSTATUS=\n"));
        assert!(cluster.director(0).reports.values().any(|r| r.state == ProxyState::Serving));
        load.wait_for_progress();
    }
    wait_for_report(cluster, ProxyState::Stopping, |report| report.requests.len() == 1);
    cluster.configure(&config(2, None));
    machine.wait_for_revision(2);
    request.completes();
    assert_eq!(serving.proxy.exit_code(), Some(0));
    load.assert_no_failure();
    assert_eq!(machine.pid(), Some(pid));
}

#[test]
fn oldest_of_four_replaced_processes_stops() {
    let mut serving = Serving::start(install, &["--drain-timeout", "1s"]);
    let _request = serving.begin_request();
    for _ in 0..4 {
        let pid = serving.machine.pid().unwrap();
        kill(pid, Signal::SIGHUP).unwrap();
        assert_eq!(serving.proxy.notification(), "RELOADING=1\n");
        assert!(serving.proxy.notification().starts_with("MAINPID="));
        eventually("the new process serves", || serving.machine.pid() != Some(pid));
    }
    assert_eq!(serving.proxy.exit_code(), Some(0));
}

#[test]
fn upgrade_needs_neither_cluster_nor_saved_file() {
    let Serving { mut proxy, machine, cluster, .. } = Serving::start(install, &[]);
    drop(cluster);
    eventually("saving is blocked", || fs::create_dir(machine.path("state/state.new")).is_ok());
    let _ = fs::remove_file(machine.path("state/state.bin"));
    proxy.signal(Signal::SIGHUP);
    assert_eq!(proxy.exit_code(), Some(0));
    assert_eq!((machine.status_of("/healthz"), machine.revision()), (200, 1));
}

#[test]
fn old_process_keeps_serving_if_the_new_one_fails() {
    let serving = Serving::start(install, &[]);
    let (machine, proxy) = (&serving.machine, &serving.proxy);
    let load = Load::start(machine.address, false);
    let failed_upgrade = |reason: &str| {
        proxy.signal(Signal::SIGHUP);
        assert_eq!(proxy.notification(), "RELOADING=1\n");
        let result = proxy.notification();
        assert!(result.starts_with("READY=1\n") && result.contains(reason), "{result}");
    };
    link(machine, "missing");
    failed_upgrade("cannot run");
    install_script(machine, "exit 7");
    failed_upgrade("exit status: 7");
    load.assert_no_failure();
    install_script(machine, "exec sleep 60");
    failed_upgrade("was killed");
    assert_eq!(machine.metric("holdfast_proxy_upgrade_failures_total"), 3.0);
    assert_eq!((machine.pid(), machine.revision()), (Some(proxy.pid()), 1));

    link(machine, "release");
    proxy.signal(Signal::SIGHUP);
    eventually("the new process serves", || machine.pid() != Some(proxy.pid()));
}

#[test]
fn stop_during_an_upgrade_ends_both_processes() {
    let mut serving = Serving::start(install, &[]);
    install_script(&serving.machine, "exec sleep 60");
    serving.proxy.signal(Signal::SIGHUP);
    assert_eq!(serving.proxy.notification(), "RELOADING=1\n");
    serving.proxy.signal(Signal::SIGTERM);
    assert_eq!(serving.proxy.exit_code(), Some(0));
    // The new process holds the ports for as long as it exists.
    eventually("the port is closed", || {
        std::net::TcpStream::connect(serving.machine.status).is_err()
    });
}
