//! Operates a cluster under TCP and UDP traffic, and checks after each operation that no session has changed.

use std::collections::HashSet;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::Duration;

use holdfast_admin::DrainStatus;
use holdfast_schema::cluster::MemberState;
use holdfast_schema::flow::FlowKey;
use holdfast_tests::numbered::{Clients, Held, Server, Target, serve_udp};
use holdfast_tests::prelude::*;

use super::{BACKENDS, SERVICE, listen, set_copies, wait_for_shares};

/// The number of sessions. Half of them use TCP, which brings the TCP listener to its `max-connections` limit.
const SESSIONS: usize = 320;
/// The pause between two exchanges of a busy session.
const PAUSE: Duration = Duration::from_millis(250);

struct Traffic {
    clients: Clients,
    /// TCP and UDP sessions that exchange data during the operations.
    busy: [Held; 2],
    /// TCP and UDP sessions that exchange data only between the operations.
    idle: [Held; 2],
    /// The client-side and backend-side flow keys of each session at the start of the test.
    keys: HashSet<(FlowKey, FlowKey)>,
    _servers: Vec<Server>,
}

fn list_keys(director: &Director) -> Result<HashSet<(FlowKey, FlowKey)>> {
    let sessions = director.sessions(&format!("--vip {SERVICE}"))?;
    ensure!(sessions.len() == SESSIONS, "{} lists {} sessions", director.id, sessions.len());
    ensure!(sessions.iter().all(|session| session.replicated), "a session is not replicated");
    Ok(sessions.iter().map(|session| (session.record.key, session.record.reply)).collect())
}

impl Traffic {
    fn open(lab: &Lab, cluster: &Cluster) -> Result<Self> {
        let servers = Server::on_all(lab, SERVICE.port())?;
        (1..).zip(&servers).try_for_each(|(number, each)| serve_udp(lab, number, each.address))?;
        listen(lab, cluster, "tcp", &format!("--max-connections {}", SESSIONS / 2))?;
        listen(lab, cluster, "udp", "")?;
        let clients = Clients::new(lab)?;
        let hold = |target| clients.hold(target, SESSIONS / 4);
        let both = || anyhow::Ok([hold(Target::Tcp(SERVICE))?, hold(Target::Udp(SERVICE))?]);
        let (busy, idle) = (both()?, both()?);
        let keys =
            eventually("all sessions are replicated", TIMEOUT, || list_keys(&cluster.live()[0]))?;
        Ok(Traffic { clients, busy, idle, keys, _servers: servers })
    }

    /// Runs an operation under traffic. Then checks that the sessions are unchanged and correctly counted, and that
    /// `max-connections` is still enforced.
    fn survives(
        &self,
        cluster: &mut Cluster,
        name: &str,
        operation: impl FnOnce(&mut Cluster) -> Result<()>,
    ) -> Result<()> {
        println!("{name}");
        std::thread::scope(|scope| {
            let (running, ended) = channel::<()>();
            let exchanges = scope.spawn(move || {
                while ended.recv_timeout(PAUSE) == Err(RecvTimeoutError::Timeout) {
                    self.busy.iter().try_for_each(Held::ensure_unmoved)?;
                }
                self.busy.iter().chain(&self.idle).try_for_each(Held::ensure_unmoved)
            });
            operation(cluster)?;
            drop(running);
            exchanges.join().expect("the thread panicked")?;
            self.check_reports(cluster)?;
            let from = [(); 30].map(|()| self.clients.new_address());
            self.clients.ensure_dropped(cluster, &from, Target::Tcp(SERVICE), "connection_limit")
        })
        .with_context(|| name.to_owned())
    }

    fn check_reports(&self, cluster: &Cluster) -> Result<()> {
        cluster.live().iter().try_for_each(|director| {
            eventually(&format!("{} reports all sessions", director.id), TIMEOUT, || {
                let changed = list_keys(director)?.difference(&self.keys).count();
                ensure!(changed == 0, "{changed} sessions have another backend or local port");
                let status = director.cluster()?;
                let stored: u64 = status.groups.iter().map(|group| group.sessions).sum();
                ensure!(stored == SESSIONS as u64, "the status has {stored} sessions");
                let count = director.holdfast("session count")?;
                ensure!(count["total"] == SESSIONS, "{count}");
                Ok(())
            })
        })
    }
}

/// Drains a director and requests its removal as soon as its traffic has left. Its replicas may still be moving at that
/// time.
fn drain_and_remove(cluster: &Cluster, name: &str) -> Result<()> {
    let ensure_moved = |command: &str| -> Result<()> {
        for shard in &cluster.status()?.groups[1..] {
            let others = shard.voters.iter().filter(|voter| *voter != name).count();
            ensure!(
                others >= 3 && others == shard.voters.len(),
                "{command} has not waited: {shard:?}"
            );
        }
        Ok(())
    };
    let drain = eventually("the traffic leaves the director", TIMEOUT, || {
        let output = cluster.holdfast(&format!("node drain {name} --no-wait"))?;
        let drain: DrainStatus = serde_json::from_value(output)?;
        let is_moving = drain.step == DrainStatus::MOVING_REPLICAS;
        ensure!(is_moving || drain.state == MemberState::Drained, "{drain:?}");
        Ok(drain)
    })?;
    println!("removing {name} at the step {}", drain.step);
    if drain.state == MemberState::Drained {
        ensure_moved("the drain")?;
    }
    cluster.holdfast(&format!("node remove {name}"))?;
    ensure_moved("the removal")
}

#[test]
fn shared_sessions_survive_moves_drain_and_crash() -> Result<()> {
    let lab = Lab::serving(5, BACKENDS.into(), 1, &["--session-copies", "3"])?;
    let mut cluster = Cluster::of(&lab);
    let mut traffic = Traffic::open(&lab, &cluster)?;
    // Expect about 68 % on each director: it stores three fifths of the sessions, and forwards a fifth of the remaining
    // sessions.
    let has_shares = |cluster: &mut Cluster| wait_for_shares(cluster, 3, SESSIONS, 50.0..=85.0);
    traffic.survives(&mut cluster, "3 copies", has_shares)?;
    lab.settle()?;
    traffic.survives(&mut cluster, "more copies", |cluster| {
        set_copies(cluster, "\"all\"")?;
        wait_for_shares(cluster, 5, SESSIONS, 100.0..=100.0)
    })?;
    traffic.survives(&mut cluster, "fewer copies", |cluster| {
        set_copies(cluster, "3")?;
        has_shares(cluster)
    })?;
    traffic.survives(&mut cluster, "drain and removal", |cluster| {
        drain_and_remove(cluster, "d5")?;
        // The removed daemon may already have exited.
        cluster.remove("d5")?.kill().ok();
        cluster.live()[0].wait_until_settled(TIMEOUT)?;
        wait_for_shares(cluster, 3, SESSIONS, 60.0..=100.0)
    })?;
    traffic.survives(&mut cluster, "crash", |cluster| cluster.kill("d1").map(drop))?;

    // Closed connections must stop counting towards `max-connections`, so that new connections can replace them.
    traffic.idle[0].0.clear();
    traffic.clients.hold(Target::Tcp(SERVICE), SESSIONS / 4)?;
    lab.down()
}

#[test]
#[ignore = "takes five minutes"]
fn upgrade_and_new_copies_lose_no_session() -> Result<()> {
    let lab = Lab::serving(6, BACKENDS.into(), 1, &["--older-bin-dir", &previous_release()?])?;
    let mut cluster = Cluster::of(&lab);
    let traffic = Traffic::open(&lab, &cluster)?;
    traffic.survives(&mut cluster, "upgrade", |cluster| {
        for director in &lab.directors {
            let stopped = cluster.stop(&director.id)?;
            cluster.restart(stopped)?;
        }
        cluster.switch_format()?;
        wait_for_shares(cluster, 5, SESSIONS, 70.0..=100.0)
    })?;
    for (value, copies, percent) in [("3", 3, 40.0..=85.0), ("\"all\"", 6, 100.0..=100.0)] {
        traffic.survives(&mut cluster, &format!("session-copies = {value}"), |cluster| {
            set_copies(cluster, value)?;
            wait_for_shares(cluster, copies, SESSIONS, percent)
        })?;
    }
    drop(cluster);
    lab.down()
}
