//! Tests Redis with Sentinel, in a group with `single-active`.

use std::io::{BufRead, Write};

use super::super::{apply, backends, service};
use super::*;

const PORT: u16 = 6379;

/// The check that haproxy's makers recommend for Sentinel.
const HAPROXY_CHECK: &str = r" option tcp-check
 tcp-check send PING\r\n
 tcp-check expect string +PONG
 tcp-check send info\ replication\r\n
 tcp-check expect string role:master
 tcp-check send QUIT\r\n
 tcp-check expect string +OK
 default-server inter 1s";

fn write(session: &mut Session, number: u64) -> Result<()> {
    session.get_mut().write_all(format!("SADD numbers {number}\r\n").as_bytes())?;
    let mut reply = String::new();
    session.read_line(&mut reply)?;
    ensure!(reply.starts_with(':'), "{reply}");
    Ok(())
}

#[test]
fn sentinel_failover_fences_the_former_primary() -> Result<()> {
    let temporary = temp_dir()?;
    let dir = temporary.path();
    let lab = Lab::serving(3, 3, 1, &[])?;
    let cluster = Cluster::of(&lab);
    let start = |index: usize, options: &str| {
        let mut command = command_in(&lab.backends[index].netns, "sh");
        Background::start(
            command.args(["-c", &format!("exec redis-server {options}")]).current_dir(dir),
        )
    };
    // Like a server whose role is not saved, each one starts as an empty primary.
    let start_empty = |index: usize| {
        let file = format!("{}.rdb", std::time::UNIX_EPOCH.elapsed()?.as_nanos());
        start(
            index,
            &format!(
                "--protected-mode no --save '' --repl-diskless-sync-delay 0 --dbfilename {file}"
            ),
        )
    };
    let call = |index: usize, command: &str| {
        run_in(&lab.backends[index].netns, &format!("redis-cli {command}"))
    };
    let sentinel = |command: &str| call(2, &format!("-p 26379 SENTINEL {command}"));
    let wait_for_replica = |index: usize| {
        wait_for_text(&["master_link_status:up"], TIMEOUT, || call(index, "INFO replication"))
    };
    let wait_for_successor = |former: usize| {
        eventually("Sentinel has promoted a replica", TIMEOUT, || {
            let reply = sentinel("GET-MASTER-ADDR-BY-NAME db")?;
            let is_named = |index: &usize| {
                reply.lines().next() == Some(&lab.backends[*index].addr.to_string())
            };
            (0..3).filter(|index| *index != former).find(is_named).context(reply.clone())
        })
    };

    let mut servers = (0..3).map(start_empty).collect::<Result<Vec<_>>>()?;
    let first = lab.backends[0].addr;
    for index in 1..3 {
        eventually("Redis has started", TIMEOUT, || {
            call(index, &format!("REPLICAOF {first} {PORT}"))
        })?;
        wait_for_replica(index)?;
    }
    let config = format!(
        "sentinel monitor db {first} {PORT} 1\nsentinel down-after-milliseconds db 5000\nsentinel failover-timeout db 10000\n"
    );
    std::fs::write(dir.join("sentinel.conf"), config)?;
    let _sentinel = start(2, "sentinel.conf --sentinel")?;
    let group = "single-active = true\nhealth = { type = 'redis', writable = true }";
    apply(
        &cluster,
        &(service("db", PORT, "", group) + &backends(&lab, PORT, "priority = #")),
        &[],
    )?;
    wait_for_role(&cluster, 1, "standby", true)?;
    let load =
        Load::start(&lab, dir, Protocol { port: PORT, log_in: |_| Ok(()), write }, HAPROXY_CHECK)?;

    // Sentinel leaves the former primary writable for about ten seconds.
    wait_for_text(&["OK"], TIMEOUT, || sentinel("FAILOVER db"))?;
    let second = wait_for_successor(0)?;
    wait_for_replica(0)?;
    load.wait_for_writes(20)?;
    let lost = load.count_lost("Redis, switchover", || call(second, "SMEMBERS numbers"))?;
    ensure!(lost.holdfast < lost.haproxy, "clients stayed with the former primary");
    let switch = format!("backend db/b{} is active", second + 1);
    wait_for_text(&["backend db/b1 is fenced", &switch], TIMEOUT, || {
        cluster.holdfast("events --since 30m")
    })?;

    wait_for_role(&cluster, 0, "standby", true)?;
    servers[second].signal("KILL")?;
    let third = wait_for_successor(second)?;
    load.wait_for_writes(20)?;
    load.count_lost("Redis, crash", || call(third, "SMEMBERS numbers"))?;

    servers[second] = start_empty(second)?;
    wait_for_replica(second)?;
    load.wait_for_writes(OBSERVED_WRITES)?;
    let lost =
        load.count_lost("Redis, return of the former primary", || call(third, "SMEMBERS numbers"))?;
    ensure!(lost.holdfast == 0, "clients returned to the former primary");
    drop(load);
    lab.down()
}
