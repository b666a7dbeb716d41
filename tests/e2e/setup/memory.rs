//! Tests that a director keeps its session database in memory, and that replicated sessions outlive its daemon. The
//! machine's service manager stores no descriptors, so a new daemon finds sessions only in that database.

use std::net::TcpStream;

use super::*;

const KILL: &str = "pid=$(cat /run/holdfastd.pid); kill -KILL $pid
                    while grep -qs '^State:.[^Z]' /proc/$pid/task/*/status; do sleep 0.05; done";

/// Runs a script, and then starts the daemon. Returns whether the database is in memory.
fn restart_after(director: &Machine, script: &str) -> Result<bool> {
    director.ok(&format!("{script}; systemctl restart holdfastd"))?;
    eventually("the director serves", DEADLINE, || director.ok("holdfast status --check"))?;
    Ok(director.run("test -L /var/lib/holdfast/sessions")?.code == 0)
}

/// Opens connections, and waits until they are replicated.
fn connect(director: &Machine, client: &Machine, total: usize) -> Result<Vec<TcpStream>> {
    let open = || net::connect_echo(&client.netns, "192.0.2.100:7".parse()?, TIMEOUT);
    let connections = (0..10).map(|_| eventually("the VIP is served", DEADLINE, open));
    let connections = connections.collect::<Result<_>>()?;
    let line = format!("holdfast_sessions_replicated {total}");
    wait_for_text(&[&line], DEADLINE, || director.ok("curl -sS http://127.0.0.1:9411/metrics"))?;
    Ok(connections)
}

fn check(connections: &[TcpStream]) -> Result<()> {
    connections.iter().try_for_each(|stream| net::echo(stream, b'!'))
}

#[test]
fn replicated_sessions_outlive_the_daemon_in_memory() -> Result<()> {
    let site = Site::new("memory", Sysctls::Debian)?;
    let (director, host) = (site.on_lan("d1", 11)?, site.on_lan("host", 21)?);
    Echo::start(&host.netns, "192.0.2.21:7".parse()?)?;
    director.ok("holdfast setup --lan --yes --metrics-address 127.0.0.1:9411")?;
    director.ok(
        "holdfast site add echo --protocol tcp --address 192.0.2.100:7 --lip-pool 192.0.2.104/29 \
         --servers 192.0.2.21:7",
    )?;
    let mut connections = connect(&director, &host, 10)?;

    assert!(restart_after(&director, KILL)?);
    check(&connections).context("after a kill")?;

    // A reboot loses nothing if the stop leaves nothing in memory.
    assert!(restart_after(&director, "systemctl stop holdfastd; test -z \"$(ls /dev/shm)\"")?);
    check(&connections).context("after an orderly stop")?;

    connections.extend(connect(&director, &host, 20)?);
    assert!(!restart_after(&director, &format!("{KILL}; mount -o remount,size=64m /dev/shm"))?);
    check(&connections).context("after a kill, with too little memory")?;

    assert!(restart_after(&director, "mount -o remount,size=1g /dev/shm")?);
    assert!(restart_after(&director, &format!("{KILL}; rm -r /dev/shm/*"))?);
    director.ok("grep 'fetching them again' /var/log/holdfastd.log")?;
    check(&connect(&director, &host, 10)?).context("after a loss of power")
}
