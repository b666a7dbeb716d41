//! Samples the directors during a run. Records each change of their status, and also the host's CPU utilization. Memory
//! use is bounded regardless of the length of the run.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;

use holdfast_admin::Status;
use serde_json::Value;
use tokio::task::JoinSet;
use tokio::time::MissedTickBehavior;

use super::report::{CpuUsage, DirectorHistory, DirectorStatus, StatusChange};
use crate::admin;
use crate::clock::now_ms;
use crate::lab::plan::{Machine, Plan};

/// The interval at which each director's status is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// A director that takes longer than this to reply counts as unresponsive.
const POLL_TIMEOUT: Duration = Duration::from_millis(500);
/// The maximum number of status changes that are kept for one director.
const MAX_CHANGES: usize = 4_000;
/// The initial interval between samples of CPU utilization.
const CPU_SAMPLE_INTERVAL: Duration = Duration::from_millis(500);
/// The maximum number of CPU samples. When it is reached, each pair of adjacent samples is merged into one sample.
const MAX_CPU_SAMPLES: usize = 2_400;

/// Samples the status of the directors and the CPU utilization in the background.
pub struct Sampler {
    began_ms: u64,
    histories: BTreeMap<Machine, Rc<RefCell<DirectorHistory>>>,
    busy: Rc<RefCell<CpuUsage>>,
    // The tasks are aborted when the sampler is dropped.
    tasks: JoinSet<()>,
}

impl Sampler {
    /// Starts sampling the CPU. Must run in a `LocalSet`. Times are reported relative to `began_ms`.
    pub fn start(began_ms: u64) -> Sampler {
        let busy = CpuUsage {
            from_ms: now_ms().saturating_sub(began_ms),
            every_ms: CPU_SAMPLE_INTERVAL.as_millis() as u64,
            percent: Vec::new(),
        };
        let busy = Rc::new(RefCell::new(busy));
        let mut tasks = JoinSet::new();
        tasks.spawn_local(watch_cpu(busy.clone(), began_ms));
        Sampler { began_ms, histories: BTreeMap::new(), busy, tasks }
    }

    /// Starts sampling the directors of `plan` that are not sampled yet.
    pub fn follow(&mut self, plan: &Plan) {
        for machine in plan.directors() {
            if self.histories.contains_key(&machine) {
                continue;
            }
            let history = Rc::new(RefCell::new(DirectorHistory {
                name: machine.name(),
                ..DirectorHistory::default()
            }));
            self.histories.insert(machine, history.clone());
            self.tasks.spawn_local(watch(plan.admin_socket(machine), history, self.began_ms));
        }
    }

    /// Returns the samples collected so far.
    pub fn samples(&self) -> (Vec<DirectorHistory>, CpuUsage) {
        let histories = self.histories.values().map(|history| history.borrow().clone()).collect();
        (histories, self.busy.borrow().clone())
    }
}

async fn watch(socket: PathBuf, history: Rc<RefCell<DirectorHistory>>, began_ms: u64) {
    let mut ticks = tokio::time::interval(POLL_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        let at_ms = now_ms().saturating_sub(began_ms);
        let status = poll_status(&socket).await;
        record_change(&mut history.borrow_mut(), StatusChange { at_ms, status });
    }
}

async fn poll_status(socket: &Path) -> Option<DirectorStatus> {
    let status = tokio::time::timeout(POLL_TIMEOUT, admin::status(socket)).await.ok()?.ok()?;
    Some(director_status(&status))
}

fn record_change(history: &mut DirectorHistory, change: StatusChange) {
    if history.changes.last().is_some_and(|last| last.status == change.status) {
        return;
    }
    if history.changes.len() >= MAX_CHANGES {
        history.unrecorded += 1;
        return;
    }
    history.changes.push(change);
}

/// Extracts the reporting director's own state from its status.
fn director_status(status: &Status) -> DirectorStatus {
    let cluster = status.cluster.as_ref();
    let own_node = cluster.and_then(|c| c.nodes.iter().find(|n| n.name == status.director));
    let mut sample = DirectorStatus {
        state: own_node.and_then(|own_node| serialized_name(&own_node.state)),
        ready: status.not_ready.is_empty(),
        announcement: own_node.and_then(|own_node| Some(own_node.announcement?.label().to_owned())),
        leader: cluster.and_then(|c| c.leader.clone()),
        revision: status.tables.map(|t| t.revision),
        health_version: status.tables.map(|t| t.health_version),
        table_hash: status.tables.map(|t| t.hash),
        ..DirectorStatus::default()
    };
    let Some(cluster) = cluster else { return sample };
    sample.outages = cluster.outages.iter().flatten().map(|outage| outage.kind.clone()).collect();
    sample.has_problem = !cluster.settled
        || !sample.outages.is_empty()
        || cluster.listeners.iter().flatten().any(|l| l.problem.is_some());
    for group in &cluster.groups {
        if group.name == "control" {
            sample.term = Some(group.term);
        } else {
            sample.shards_led += u32::from(group.leader.as_ref() == Some(&status.director));
            sample.shard_terms += group.term;
        }
    }
    let planned = cluster.planned.iter();
    sample.planned = planned
        .map(|p| format!("{} {}", serialized_name(&p.kind).unwrap_or_default(), p.director))
        .collect();
    sample
}

/// The string that `value` serializes to in JSON.
fn serialized_name(value: &impl serde::Serialize) -> Option<String> {
    match serde_json::to_value(value) {
        Ok(Value::String(word)) => Some(word),
        _ => None,
    }
}

async fn watch_cpu(busy: Rc<RefCell<CpuUsage>>, began_ms: u64) {
    let mut before = read_cpu_times();
    loop {
        let every = Duration::from_millis(busy.borrow().every_ms);
        tokio::time::sleep(every).await;
        let now = read_cpu_times();
        if let (Some(before), Some(now)) = (before, now) {
            let at_ms = now_ms().saturating_sub(began_ms);
            add(&mut busy.borrow_mut(), percent(before, now), at_ms);
        }
        before = now;
    }
}

/// Records the utilization up to `at_ms`. A sample that is late, as on a busy machine, fills several intervals.
fn add(busy: &mut CpuUsage, percent: u8, at_ms: u64) {
    while busy.from_ms + (busy.percent.len() as u64 + 1) * busy.every_ms <= at_ms {
        busy.percent.push(percent);
        if busy.percent.len() >= MAX_CPU_SAMPLES {
            busy.percent = busy.percent.chunks(2).map(mean).collect();
            busy.every_ms *= 2;
        }
    }
}

fn mean(samples: &[u8]) -> u8 {
    let sum: usize = samples.iter().map(|p| usize::from(*p)).sum();
    (sum / samples.len().max(1)) as u8
}

/// Cumulative idle and total time of all CPUs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct CpuTimes {
    idle: u64,
    total: u64,
}

fn read_cpu_times() -> Option<CpuTimes> {
    parse_cpu_times(&std::fs::read_to_string("/proc/stat").ok()?)
}

/// Parses the first line of `/proc/stat`, whose fields are user, nice, system, idle, iowait, irq, softirq and steal.
/// The guest fields that follow are ignored, because the user time already includes the time spent in virtual machines.
fn parse_cpu_times(stat: &str) -> Option<CpuTimes> {
    let mut words = stat.lines().next()?.split_whitespace();
    if words.next() != Some("cpu") {
        return None;
    }
    let times: Vec<u64> = words.take(8).map_while(|w| w.parse().ok()).collect();
    // Time at a lowered priority is available to the lab.
    let idle = times.get(1)? + times.get(3)? + times.get(4)?;
    Some(CpuTimes { idle, total: times.iter().sum() })
}

fn percent(before: CpuTimes, now: CpuTimes) -> u8 {
    let total = now.total.saturating_sub(before.total);
    let idle = now.idle.saturating_sub(before.idle).min(total);
    ((total - idle) * 100).checked_div(total).unwrap_or(0) as u8
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn history_stores_only_changes_and_is_bounded() {
        let mut history = DirectorHistory::default();
        let sample = |ready| Some(DirectorStatus { ready, ..DirectorStatus::default() });
        for (at_ms, status) in [(0, None), (200, None), (400, sample(false)), (600, sample(true))] {
            record_change(&mut history, StatusChange { at_ms, status });
        }
        let times: Vec<u64> = history.changes.iter().map(|c| c.at_ms).collect();
        assert_eq!(times, [0, 400, 600]);
        for at_ms in 0..2 * MAX_CHANGES as u64 {
            record_change(&mut history, StatusChange { at_ms, status: sample(at_ms % 2 == 0) });
        }
        assert_eq!(history.changes.len(), MAX_CHANGES);
        assert!(history.unrecorded > 0);
    }

    #[test]
    fn cpu_samples_are_merged_when_limit_is_reached() {
        let mut busy = CpuUsage { from_ms: 100, every_ms: 500, ..CpuUsage::default() };
        for i in 0..MAX_CPU_SAMPLES as u64 {
            add(&mut busy, if i % 2 == 0 { 20 } else { 40 }, 100 + (i + 1) * 500);
        }
        assert_eq!((busy.percent.len(), busy.every_ms), (MAX_CPU_SAMPLES / 2, 1_000));
        assert!(busy.percent.iter().all(|p| *p == 30));
    }

    #[test]
    fn late_sample_fills_several_intervals() {
        let mut busy = CpuUsage { from_ms: 100, every_ms: 500, ..CpuUsage::default() };
        for (percent, at_ms) in [(20, 601), (40, 1_900), (60, 2_099), (80, 2_100)] {
            add(&mut busy, percent, at_ms);
        }
        assert_eq!(busy.percent, [20, 40, 40, 80]);
    }

    #[test]
    fn utilization_excludes_idle_time() {
        let then = parse_cpu_times("cpu  10 30 10 40 10 0 0 0 5 0\ncpu0 1 2 3").unwrap();
        assert_eq!(then, CpuTimes { idle: 80, total: 100 });
        assert_eq!(percent(then, CpuTimes { idle: 90, total: 140 }), 75);
        assert_eq!(percent(then, then), 0);
        assert_eq!(parse_cpu_times("intr 1 2 3"), None);
    }

    #[test]
    fn sample_contains_state_of_reporting_director() {
        let group = |name: &str, leader: &str, term: u64| {
            serde_json::json!({"name": name, "leader": leader, "term": term, "committed": 1,
                "applied": 1, "voters": [], "learners": [], "sessions": 0})
        };
        let node = |name: &str, state: &str| {
            serde_json::json!({"id": 1, "name": name, "address": "10.71.1.2:7400", "state": state,
                "up": true, "ready": true, "announcement": "worse", "incarnation": 1, "lips": [],
                "sessions": 3, "votes": 3})
        };
        let status = serde_json::json!({
            "director": "d2", "version": "0", "phase": "member", "not_ready": [], "xdp_mode": "skb",
            "warnings": [], "tables": {"revision": 7, "health_version": 3, "hash": 99},
            "cluster": {"id": "c", "revision": 8, "membership_epoch": 2, "leader": "d1",
                "nodes": [node("d1", "active"), node("d2", "draining")],
                "groups": [group("control", "d1", 4), group("shard-0", "d2", 2),
                    group("shard-1", "d1", 3), group("shard-2", "d2", 3)],
                "planned": [{"id": 5, "kind": "drain", "director": "d2"}],
                "backends": [], "settled": false, "unsettled": []},
        });
        let status: Status = serde_json::from_value(status).unwrap();
        let expected = DirectorStatus {
            state: Some("draining".into()),
            ready: true,
            announcement: Some("worse".into()),
            leader: Some("d1".into()),
            term: Some(4),
            shards_led: 2,
            shard_terms: 8,
            revision: Some(7),
            health_version: Some(3),
            table_hash: Some(99),
            planned: vec!["drain d2".into()],
            has_problem: true,
            outages: Vec::new(),
        };
        assert_eq!(director_status(&status), expected);
    }

    #[tokio::test]
    async fn missing_director_counts_as_unresponsive() {
        assert_eq!(poll_status(Path::new("/nonexistent/admin.sock")).await, None);
    }
}
