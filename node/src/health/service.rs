//! Exchanges health reports and health versions with the other directors.
//!
//! A report contains one director's check results. The leader of the control group (the Raft group that stores
//! membership and configuration) aggregates the reports into a health version, a numbered record of which backends are
//! healthy.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use holdfast_schema::cluster::{BackendId, ClusterState, DirectorId};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

use super::aggregate::{Aggregator, HealthReport, HealthVersion};
use super::repeats::{LastReceived, LastSent};
use super::runner::Runner;
use super::timers::Timers;
use crate::clock::{mono_ms, next_tick};
use crate::node::Node;
use crate::os;
use crate::peers::Message;

/// The interval at which unchanged reports and versions are sent again, because messages can be lost.
const REPEAT_INTERVAL: Duration = Duration::from_secs(1);

/// How often the leader checks whether a new version is due.
const TICK: Duration = Duration::from_millis(100);

/// How long health changes are collected before they are reported. A failing rack can cause thousands of changes.
const BATCH_DELAY: Duration = Duration::from_millis(20);

/// A VIP is withdrawn once this director's own checks have found no healthy backend for the VIP for this many
/// milliseconds.
const UNSERVED_MS: u64 = 3_000;

/// This director's view of the backends' health.
pub struct Health {
    /// This director's own checks.
    pub runner: Arc<Runner>,
    aggregator: Mutex<Aggregator>,
    version: watch::Sender<Arc<HealthVersion>>,
    last_reports: Mutex<LastReceived<HealthReport>>,
    last_versions: Mutex<LastReceived<HealthVersion>>,
    unserved: Mutex<BTreeMap<IpAddr, u64>>,
    served: Mutex<Option<ServedVips>>,
}

/// The VIPs that have a healthy backend, and the inputs from which they were computed. The result is cached because it
/// is read thirty times a second.
struct ServedVips {
    cluster: Arc<ClusterState>,
    generation: u64,
    vips: Arc<BTreeSet<IpAddr>>,
}

impl Health {
    /// Creates the state without any results.
    pub fn new() -> Health {
        Health {
            // Checks may use half of the file descriptors. The other half is left for connections, files and requests.
            runner: Runner::new(os::file_limit() / 2),
            aggregator: Mutex::default(),
            version: watch::Sender::new(Arc::default()),
            last_reports: Mutex::default(),
            last_versions: Mutex::default(),
            unserved: Mutex::default(),
            served: Mutex::default(),
        }
    }

    /// Handles a director's message without parsing it, if it repeats that director's last report or version. Returns
    /// whether it does.
    pub fn receive_repeat(&self, from: DirectorId, message: &[u8]) -> bool {
        let report = self.last_reports.lock().repeated(from, message);
        // A repeated version has already been applied.
        report.map(|report| self.record_report(from, report)).is_some()
            || self.last_versions.lock().repeated(from, message).is_some()
    }

    /// Records another director's report, which was parsed from `message`.
    pub fn receive_report(&self, from: DirectorId, message: Vec<u8>, report: HealthReport) {
        let report = self.last_reports.lock().record(from, message, report);
        self.record_report(from, report);
    }

    /// Applies the leader's version, which was parsed from `message`.
    pub fn receive_version(&self, from: DirectorId, message: Vec<u8>, version: HealthVersion) {
        let version = self.last_versions.lock().record(from, message, version);
        self.apply(version);
    }

    fn record_report(&self, from: DirectorId, report: Arc<HealthReport>) {
        self.aggregator.lock().report(from, report, mono_ms());
    }

    /// Applies a version if it is newer than the current version.
    fn apply(&self, version: Arc<HealthVersion>) {
        self.version.send_if_modified(|current| {
            let newer = version.version > current.version;
            if newer {
                *current = version;
            }
            newer
        });
    }

    /// Subscribes to new versions.
    pub fn subscribe(&self) -> watch::Receiver<Arc<HealthVersion>> {
        self.version.subscribe()
    }

    /// The latest version.
    pub fn current(&self) -> Arc<HealthVersion> {
        self.version.borrow().clone()
    }

    /// Returns the current version, for building the forwarding tables. While there is
    /// no leader, or no version has arrived since the start, this director's own results are used for backends that the
    /// current version does not list.
    pub fn view(&self, leaderless: bool) -> Arc<HealthVersion> {
        let mut version = self.current();
        if leaderless || version.version == 0 {
            let healthy = &mut Arc::make_mut(&mut version).healthy;
            for (id, local) in self.runner.local() {
                if let Some(is_healthy) = local.healthy {
                    healthy.entry(id).or_insert(is_healthy);
                }
            }
        }
        version
    }

    /// Like [`Health::view`]. In LAN mode without a leader, this director's own results also replace those of the
    /// version, because a cluster of two has no leader for as long as its voter is down.
    pub fn view_for(&self, node: &Node, leaderless: bool) -> Arc<HealthVersion> {
        let mut version = self.view(leaderless);
        if leaderless && node.lan.as_ref().is_some_and(|lan| !lan.was_detached()) {
            Arc::make_mut(&mut version).healthy.extend(&self.runner.report().healthy);
        }
        version
    }

    /// The VIPs that have a healthy backend according to this director's own checks.
    pub fn healthy_vips(&self, cluster: &Arc<ClusterState>) -> Arc<BTreeSet<IpAddr>> {
        let generation = self.runner.generation();
        let mut served = self.served.lock();
        if let Some(known) = &*served
            && known.generation == generation
            && Arc::ptr_eq(&known.cluster, cluster)
        {
            return known.vips.clone();
        }
        let local = self.runner.report();
        let up = |group: &str| {
            let group = cluster.groups.get(group);
            group.is_some_and(|g| {
                g.backends.values().any(|b| local.healthy.get(&b.id) == Some(&true))
            })
        };
        let listeners = cluster.listeners.values();
        let vips: BTreeSet<IpAddr> =
            listeners.filter(|l| up(&l.spec.group)).map(|l| l.spec.vip).collect();
        let vips = Arc::new(vips);
        *served = Some(ServedVips { cluster: cluster.clone(), generation, vips: vips.clone() });
        vips
    }

    /// Returns the VIPs that this director should not announce. A VIP is withheld if this director has reached none of
    /// the VIP's backends for a while, but another ready director can reach at least one of them.
    pub fn withheld(&self, node: &Node, cluster: &Arc<ClusterState>) -> BTreeSet<IpAddr> {
        let now_ms = mono_ms();
        let served = self.healthy_vips(cluster);
        let mut unserved = self.unserved.lock();
        let vips = cluster.vips();
        unserved.retain(|vip, _| vips.contains(vip) && !served.contains(vip));
        for vip in vips {
            if !served.contains(&vip) {
                unserved.entry(vip).or_insert(now_ms);
            }
        }
        let overdue = unserved.iter().filter(|(_, since)| now_ms >= **since + UNSERVED_MS);
        overdue.map(|(vip, _)| *vip).filter(|vip| node.summaries.any_serves(*vip)).collect()
    }
}

impl Default for Health {
    fn default() -> Health {
        Health::new()
    }
}

/// Sends this director's reports. If this director leads the control group, the task also produces and broadcasts
/// health versions.
pub async fn run(node: Arc<Node>) {
    let mut cluster = node.store.cluster();
    let health = &node.health;
    health.runner.attach_node(&node);
    let mut next_repeat = Instant::now();
    let mut configured: Option<Arc<ClusterState>> = None;
    let mut timers = Timers::default();
    let (mut sent_report, mut sent_version) = (LastSent::default(), LastSent::default());
    let mut send_version = |version: &Arc<HealthVersion>| {
        let message = |version: &HealthVersion| encode(&Message::HealthVersion(version.clone()));
        node.store.broadcast(sent_version.encoded(version, message));
    };
    loop {
        let changed = tokio::select! {
            () = health.runner.changed.notified() => true,
            _ = cluster.changed() => false,
            () = next_tick(TICK) => false,
        };
        if changed {
            tokio::time::sleep(BATCH_DELAY).await;
        }
        let Some(state) = node.cluster() else { continue };
        let cluster_changed = configured.as_ref().is_none_or(|c| !Arc::ptr_eq(c, &state));
        if cluster_changed {
            health.runner.configure(&state);
            health.aggregator.lock().invalidate();
            health.last_reports.lock().retain(|id| state.members.contains_key(&id));
            health.last_versions.lock().retain(|id| state.members.contains_key(&id));
            configured = Some(state.clone());
        }
        let Some(me) = node.me() else { continue };
        let repeat = Instant::now() >= next_repeat;
        if repeat {
            next_repeat = Instant::now() + REPEAT_INTERVAL;
        }
        if changed || repeat {
            let report = health.runner.report();
            health.record_report(me, report.clone());
            let message = |report: &HealthReport| encode(&Message::HealthReport(report.clone()));
            node.store.broadcast(sent_report.encoded(&report, message));
        }
        if let Some(term) = node.control_term() {
            let current = health.current();
            let new_leader = current.version >> 32 < term;
            if new_leader {
                timers = Timers::default();
            }
            // With thousands of backends, aggregation takes milliseconds, so skip it unless needed. A leader that has
            // lost the LAN keeps the current version, which the other directors receive when the LAN returns.
            let detached = node.lan.as_ref().is_some_and(|lan| lan.was_detached());
            let aggregates = new_leader || (!detached && health.aggregator.lock().due(mono_ms()));
            let stopping = node.proxies.stopping(&state, mono_ms());
            if !aggregates && !timers.is_running() && stopping == current.transitions.stopping {
                if repeat {
                    send_version(&current);
                }
                continue;
            }
            let aggregate = || {
                let backends: BTreeSet<BackendId> =
                    state.groups.values().flat_map(|g| g.backends.values().map(|b| b.id)).collect();
                let live = state.members.values().filter(|m| !m.down).map(|m| m.id).collect();
                health.aggregator.lock().next(term, &current, &backends, &live, mono_ms())
            };
            let mut next = aggregates.then(aggregate).flatten();
            let mut transitions = timers.advance(
                &state,
                &current,
                &next.as_ref().unwrap_or(&current).healthy,
                mono_ms(),
            );
            transitions.stopping = stopping;
            if transitions != current.transitions && !new_leader {
                next.get_or_insert_with(|| HealthVersion {
                    version: current.version + 1,
                    ..(*current).clone()
                });
            }
            if let Some(next) = next.map(|next| Arc::new(HealthVersion { transitions, ..next })) {
                tracing::info!(version = next.version, "new health version");
                health.apply(next.clone());
                send_version(&next);
            } else if repeat {
                send_version(&current);
            }
        }
    }
}

/// Broadcasts a message to all live directors.
pub fn broadcast(node: &Node, message: &Message) {
    node.store.broadcast(encode(message));
}

/// Encodes a message. If that fails, the result is empty, and the receivers ignore it.
fn encode(message: &Message) -> Vec<u8> {
    serde_json::to_vec(message)
        .inspect_err(|error| tracing::error!(%error, "cannot serialize a peer message"))
        .unwrap_or_default()
}
