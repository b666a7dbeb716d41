//! Runs one measurement in a lab of its own.

use std::net::IpAddr;
use std::path::Path;
use std::time::{Duration, Instant};

use holdfast_tests::prelude::*;
use nix::time::clock_getcpuclockid;
use nix::unistd::Pid;

use crate::flows::{self, BACKEND_PORT, Echo, FIRST_LISTENER_PORT, FLOWS_PER_LISTENER};

const BACKENDS: u32 = 3;

/// The default of `session-copies`.
const COPIES: f64 = 5.0;

/// The time for the cluster's start to end as a planned change, and for the leaders to be spread.
const SETTLING: Duration = Duration::from_secs(25);

/// The time over which the CPU time of idle daemons is averaged. It covers their slowest periodic work.
const IDLE: Duration = Duration::from_secs(10);

/// The time between two checks of the number of replicated sessions. It exceeds `replicate-after`, so an unchanged
/// number means that the replication has ended.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// A cluster size and a load.
#[derive(Clone, Copy)]
pub struct Case {
    pub name: &'static str,
    pub directors: u32,
    pub per_s: u32,
    pub seconds: u32,
}

impl Case {
    pub fn sessions(self) -> u32 {
        self.per_s * self.seconds
    }
}

/// The results of one measurement.
#[derive(Clone, Copy, Debug)]
pub struct Cost {
    /// The CPU time of an average idle daemon, in percent of a core.
    pub idle_percent: f64,
    /// The resident memory of the largest idle daemon.
    pub idle_mib: f64,
    /// The rate that the client achieved. It is lower than the case's rate if the machine is overloaded.
    pub sent_per_s: f64,
    /// The CPU time of an average daemon for one session, without its idle time.
    pub session_us: f64,
    /// The same for the busiest daemon.
    pub busiest_us: f64,
    /// The largest growth of a daemon's resident memory for one session.
    pub session_bytes: f64,
    /// Like `idle_percent`, but with all sessions in the table.
    pub holding_percent: f64,
}

/// Each daemon's CPU time at one moment.
struct CpuTimes {
    at: Instant,
    seconds: Vec<f64>,
}

impl CpuTimes {
    fn now(directors: &[Director]) -> Result<CpuTimes> {
        let read = |director: &Director| -> Result<f64> {
            let clock = clock_getcpuclockid(Pid::from_raw(director.daemon as i32));
            let time = clock.and_then(|clock| clock.now());
            Ok(Duration::from(
                time.with_context(|| format!("the daemon of {} has ended", director.id))?,
            )
            .as_secs_f64())
        };
        Ok(CpuTimes {
            at: Instant::now(),
            seconds: directors.iter().map(read).collect::<Result<_>>()?,
        })
    }

    /// The share of a core that each daemon has used since that moment.
    fn shares(&self, directors: &[Director]) -> Result<Vec<f64>> {
        let now = CpuTimes::now(directors)?;
        let elapsed = (now.at - self.at).as_secs_f64();
        Ok(now
            .seconds
            .iter()
            .zip(&self.seconds)
            .map(|(now, before)| (now - before) / elapsed)
            .collect())
    }
}

fn idle_shares(directors: &[Director]) -> Result<Vec<f64>> {
    let start = CpuTimes::now(directors)?;
    std::thread::sleep(IDLE);
    start.shares(directors)
}

fn resident_bytes(directors: &[Director]) -> Result<Vec<f64>> {
    let read = |director: &Director| -> Result<f64> {
        let status = std::fs::read_to_string(format!("/proc/{}/status", director.daemon))?;
        let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
        let kib = line.and_then(|line| line.split_whitespace().next());
        Ok(kib.context("the daemon's status has no VmRSS")?.parse::<f64>()? * 1024.0)
    };
    directors.iter().map(read).collect()
}

fn mean(values: &[f64]) -> f64 {
    values.iter().sum::<f64>() / values.len() as f64
}

fn max(values: impl IntoIterator<Item = f64>) -> f64 {
    values.into_iter().fold(f64::MIN, f64::max)
}

/// Fills `dir` with links to a build's programs. The daemon is replaced by a script that first raises the lab's small
/// `max-sessions`.
fn link_programs(dir: &Path, programs: &Path, max_sessions: u32) -> Result<()> {
    let programs = programs.canonicalize()?;
    for name in ["holdfast", "holdfast-guard"] {
        std::os::unix::fs::symlink(programs.join(name), dir.join(name))?;
    }
    std::os::unix::fs::symlink(programs.join("holdfastd"), dir.join("holdfastd.real"))?;
    let edit =
        format!("sed -i 's/^max-sessions = .*/max-sessions = {max_sessions}/' \"$argument\"");
    let text = format!(
        "#!/bin/bash\nfor argument; do case $argument in *.toml) {edit};; esac; done\n\
         exec \"$(readlink -f \"$0.real\")\" \"$@\"\n"
    );
    script(&dir.join("holdfastd"), &text)
}

/// Starts the backends' servers and adds the listeners.
fn configure(lab: &Lab, cluster: &Cluster<'_>, vip: IpAddr, sessions: u32) -> Result<Vec<Echo>> {
    cluster.holdfast("group add flows --health none")?;
    let mut servers = Vec::new();
    for n in 0..BACKENDS {
        servers.push(Echo::start(&lab.backends[n as usize].netns)?);
        let address = lab.backends[n as usize].addr;
        cluster.holdfast(&format!("backend add flows b{n} {address}:{BACKEND_PORT}"))?;
    }
    for n in 0..sessions.div_ceil(FLOWS_PER_LISTENER) {
        let port = FIRST_LISTENER_PORT + n;
        cluster.holdfast(&format!(
            "listener add flows{n} --vip {vip} --port {port} --protocol udp --group flows --idle-timeout 15m"
        ))?;
    }
    // The client drops the replies, because it would answer each with an ICMP error.
    let rules = format!(
        "table ip flows {{ chain replies {{ type filter hook prerouting priority 0; ip saddr {vip} drop; }}; }}"
    );
    let mut nft = command_in(lab.client(), "nft");
    run(nft.arg(rules), Duration::from_secs(20))?.ok()?;
    Ok(servers)
}

/// Waits until the replication has ended, and estimates the number of replicated sessions from the directors' tables.
fn wait_for_replication(cluster: &Cluster<'_>, sent: f64) -> Result<f64> {
    // A director holds the sessions of its shards, and those that it forwards.
    let directors = cluster.live().len() as f64;
    let stored = (COPIES / directors).min(1.0);
    let share = stored + (1.0 - stored) / directors;
    let mut before = -1.0;
    loop {
        std::thread::sleep(CHECK_INTERVAL);
        let held = mean(&cluster.values("holdfast_sessions_used", &[])?) / share;
        if held >= sent || held <= before {
            ensure!(
                held >= 0.95 * sent,
                "the cluster holds only {held:.0} of {sent} sessions; is the machine overloaded?"
            );
            return Ok(held);
        }
        before = held;
    }
}

/// Measures one case with the build in the directory `programs`.
pub fn measure(programs: &Path, case: Case) -> Result<Cost> {
    let (dir, sent) = (temp_dir()?, case.sessions());
    link_programs(dir.path(), programs, (2 * sent).max(1_000_000))?;
    let (option, guard) =
        (format!("--bin-dir={}", dir.path().display()), dir.path().join("holdfast-guard"));
    let lab = Lab::up_with_guard(case.directors, BACKENDS, 1, &[&option], &guard)?;
    let (cluster, vip) = (Cluster::of(&lab), lab.spare_vips[0]);
    let servers = configure(&lab, &cluster, vip, sent)?;
    std::thread::sleep(SETTLING);

    let directors = cluster.live();
    let (idle, idle_bytes) = (idle_shares(directors)?, resident_bytes(directors)?);
    let start = CpuTimes::now(directors)?;
    flows::open(lab.client(), vip.to_string().parse()?, sent, case.per_s)?;
    let sent_per_s = f64::from(sent) / start.at.elapsed().as_secs_f64();
    let held = wait_for_replication(&cluster, sent.into())?;
    let (busy, elapsed_us) = (start.shares(directors)?, start.at.elapsed().as_secs_f64() * 1e6);
    let session_us: Vec<f64> =
        busy.iter().zip(&idle).map(|(busy, idle)| (busy - idle) * elapsed_us / held).collect();
    let bytes = resident_bytes(directors)?;
    let cost = Cost {
        idle_percent: 100.0 * mean(&idle),
        idle_mib: max(idle_bytes.iter().copied()) / f64::from(1 << 20),
        sent_per_s,
        session_us: mean(&session_us),
        busiest_us: max(session_us),
        session_bytes: max(bytes.iter().zip(&idle_bytes).map(|(now, idle)| now - idle)) / held,
        holding_percent: 100.0 * mean(&idle_shares(directors)?),
    };
    drop((servers, cluster));
    lab.down()?;
    Ok(cost)
}
