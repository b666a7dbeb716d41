//! Finds the faults that only this director can detect, once a second.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};

use holdfast_admin::FindingKind as Kind;
use holdfast_admin::{Announcement, Finding, Severity};
use holdfast_director::tables::ForwardingTables;
use holdfast_node_cluster::summary::{Diagnosis, announcement_problem};
use holdfast_node_cluster::{placement, take_over};
use holdfast_node_http::site_certificates;
use holdfast_node_os::clock::{TICK, mono_ms, next_tick};
use holdfast_node_os::disk::Disk;
use holdfast_node_traffic::forward::Forwarder;
use holdfast_node_traffic::lan;
use holdfast_schema::cluster::{ClusterState, DirectorId, Member, MemberState};
use holdfast_schema::session::ForwardingMode;

use super::List;
use super::history::{Flaps, MEMORY_MS, Timers, wrong_clock};
use crate::admin::config::tunnel_mtu_problems;
use crate::features::Api;

/// The time that a director or a proxy may take for a planned step, such as a join or the use of a new revision.
const STEP_MS: u64 = 60_000;

/// The time that replicas may take to load their sessions.
const COPY_MS: u64 = 600_000;

/// The time that an election may take. A measurement that depends on the network must last as long.
const ELECTION_MS: u64 = 10_000;

/// Above this round trip, connections can be lost when they move between directors.
const MAX_ROUND_TRIP_MS: u64 = 100;

const DROPPED_LINES: &str = "has recently dropped lines of an access log";
const LOG_REMEDY: &str = "check the space and the speed of the log's disk, or of the journal";

/// Keeps this director's diagnosis up to date.
pub async fn run(api: Api) {
    let mut watch = Watch::default();
    loop {
        api.node.summaries.diagnosis.store(Arc::new(watch.round(&api)));
        next_tick(TICK).await;
    }
}

#[derive(Default)]
struct Watch {
    timers: Timers,
    peers: Flaps,
    bgp: Flaps,
    /// The time until which a crash of the previous daemon is reported. `None` until the cluster has recorded this start.
    crash_until_ms: Option<u64>,
    /// The tables for which `tunnels` was computed.
    tables: Weak<ForwardingTables>,
    tunnels: Vec<String>,
    /// This round's findings about this director. Their subjects are still empty.
    own: Vec<Finding>,
    /// This round's other findings.
    list: List,
}

impl Watch {
    fn round(&mut self, api: &Api) -> Diagnosis {
        let (node, name) = (&api.node, &api.node.spec.id);
        self.timers.begin_round(mono_ms());
        self.check_machine(api);
        self.list.add(node.summaries.reported.lock().values().flatten().cloned());
        if let Some(cluster) = node.cluster()
            && let Some(me) = node.me().and_then(|me| cluster.members.get(&me))
        {
            self.check_crash(api, me);
            self.check_clock(api, &cluster);
            self.check_proxies(api, &cluster);
            self.list.add(take_over::unmerged(node, &cluster));
            self.list.add(site_certificates::report::missing_key(node, &cluster));
            if me.state == MemberState::Drained {
                (self.peers, self.bgp) = Default::default();
            } else {
                self.check_readiness(api, me);
                self.check_peers(api, &cluster, me);
            }
            if let Some(forwarder) = api.forwarder.get() {
                self.check_forwarder(api, forwarder);
                self.check_tunnels(api, &cluster, forwarder);
            }
        }
        self.list.add(self.own.drain(..).map(|finding| Finding {
            subject: name.clone(),
            message: format!("{name}: {}", finding.message),
            ..finding
        }));
        let lacks_leader = node.me().is_some() && !node.store.has_quorum();
        Diagnosis {
            lacks_leader: self.timers.lasts("leader", lacks_leader, ELECTION_MS),
            findings: std::mem::take(&mut self.list).finish(),
            ..Diagnosis::default()
        }
    }

    /// Adds warnings about this director.
    fn warn(
        &mut self,
        kind: Kind,
        faults: impl IntoIterator<Item = impl Into<String>>,
        remedy: &str,
    ) {
        self.own.extend(faults.into_iter().map(|fault| kind.warning("", fault, remedy)));
    }

    fn check_machine(&mut self, api: &Api) {
        let (store, data_dir) = (&api.node.store, &api.node.spec.data_dir);
        let remedy =
            "free some space, or repair the file system; the director then recovers by itself";
        self.own.extend(store.offline_cause().map(|cause| {
            let message = format!(
                "{cause}, so it serves its saved configuration without the other directors"
            );
            Kind::Storage.problem("", message, remedy)
        }));
        self.warn(
            Kind::Storage,
            Disk::of(data_dir).and_then(|disk| disk.warning(data_dir)),
            remedy,
        );
        self.warn(Kind::Storage, store.damage(), "replace the disk if it has errors");
        let program = crate::notifications::warning(&api.node.spec);
        self.warn(Kind::Log, program, "install the program, or remove that key from the node file");
        self.warn(
            Kind::Proxy,
            api.proxies.problems(),
            "see `journalctl -u holdfastd` on its machine",
        );
        let uncheckable = api.health.runner.uncheckable();
        let fault =
            (uncheckable > 0).then(|| format!("cannot run the checks of {uncheckable} backends"));
        self.warn(Kind::Backend, fault, "`holdfast backend list` on that director shows the cause");
        self.list.add(store.running_former_members().iter().map(|former| {
            let (name, address) = (&former.name, former.address);
            Kind::Removed.warning(
                name,
                format!("{name} was removed from the cluster, but is still running or has just stopped (last at {address})"),
                "disable its daemon, and empty its data directory",
            )
        }));
    }

    fn check_crash(&mut self, api: &Api, me: &Member) {
        if me.incarnation == api.node.store.incarnation() && self.crash_until_ms.is_none() {
            let has_crashed = me.unclean && me.state != MemberState::Drained;
            self.crash_until_ms = Some(if has_crashed { mono_ms() + MEMORY_MS } else { 0 });
        }
        let is_recent = self.crash_until_ms.is_some_and(|until_ms| mono_ms() < until_ms);
        let fault =
            is_recent.then_some("its daemon has restarted after a crash or a loss of power");
        self.warn(
            Kind::Restarted,
            fault,
            "`journalctl -u holdfastd` on its machine shows the reason",
        );
    }

    fn check_readiness(&mut self, api: &Api, me: &Member) {
        let announced = api.announcer.status();
        // A director that already serves keeps its routes despite these faults.
        let severity = if announced.ready { Severity::Warning } else { Severity::Problem };
        self.own.extend(announced.faults.iter().map(|fault| Finding { severity, ..fault.clone() }));
        let reasons = if !announced.ready {
            format!("is not ready: {}", announced.not_ready.join("; "))
        } else if me.state == MemberState::Active
            && api.node.spec.announce.is_some()
            && announced.announcement != Some(Announcement::Announced)
        {
            announcement_problem(announced.announcement, api.lan.is_some()).to_owned()
        } else {
            announced.local_problems.join("; ")
        };
        if self.timers.lasts("ready", !reasons.is_empty(), STEP_MS) && announced.faults.is_empty() {
            let finding =
                Kind::NotReady.problem("", reasons, "run `holdfast doctor` on its machine");
            self.own.push(Finding { severity, ..finding });
        }
        let interruptions = api.announcer.interruptions.load(Ordering::Relaxed);
        let has_paused = self.timers.has_risen("interruptions", interruptions);
        self.warn(
            Kind::Restarted,
            has_paused.then_some(
                "was recently stalled or lost its guard, so its traffic moved to other directors",
            ),
            "check its log, and the load, the CPU pinning and the hypervisor of its machine",
        );
        match api.announcer.bird.as_ref().map(|bird| bird.latest()).as_deref() {
            Some(Ok(bird)) => {
                let is_complete = bird.established.len() >= bird.sessions;
                self.list.add(self.bgp.observe(&[(&me.name, is_complete)], mono_ms()));
            }
            Some(Err(error)) => self.warn(
                Kind::BgpDown,
                [error.to_string()],
                "run `systemctl restart bird`, and check `bird-socket` in the node file",
            ),
            None => {}
        }
    }

    fn check_peers(&mut self, api: &Api, cluster: &ClusterState, me: &Member) {
        let store = &api.node.store;
        let in_service = |id| {
            let is_drained =
                cluster.members.get(&id).is_some_and(|m| m.state == MemberState::Drained);
            cluster.control_member(id).filter(|_| !is_drained)
        };
        let peers = store.peers();
        let active = peers
            .iter()
            .filter(|p| in_service(p.id).is_some_and(|m| m.state == MemberState::Active));
        let states = Vec::from_iter(active.clone().map(|peer| (peer.name.as_str(), peer.up)));
        self.list.add(self.peers.observe(&states, mono_ms()));
        self.list
            .add(api.lan.iter().flat_map(|lan| lan::report::unreachable_directors(lan, cluster)));
        let effect =
            if cluster.is_bare_pair() { "" } else { ", so other members relay their messages" };
        self.list.add(store.failing_links().into_iter().filter_map(|(from, to)| {
            let (from, to) = (in_service(from)?, in_service(to)?);
            Some(Kind::PeerLink.warning(
                &from.name,
                format!("{} cannot reach {}{effect}", from.name, to.name),
                format!("allow UDP from {} to {}", from.address, to.address),
            ))
        }));
        for peer in active.filter(|peer| peer.up && peer.id > me.id) {
            let (name, ms) = (&peer.name, peer.rtt_us.unwrap_or(0) / 1_000);
            let is_far = ms > MAX_ROUND_TRIP_MS
                && self.timers.lasts(&format!("far {name}"), true, ELECTION_MS);
            self.warn(
                Kind::PeerLink,
                is_far.then(|| format!("the round trip to {name} is {ms} ms; above {MAX_ROUND_TRIP_MS} ms, connections can be lost when they move")),
                "check the link for congestion, or run a separate cluster at each site",
            );
        }
        let lacks_copies = peers.iter().all(|peer| peer.up)
            && placement::status(cluster, &store.groups()).lacking_copies > 0;
        if self.timers.lasts("copies", lacks_copies, COPY_MS) {
            self.list.add([Kind::Replicas.warning(
                "",
                "session groups lack some of their copies, although all directors are up",
                "check the directors' disks and the links between them; `holdfast status --groups` shows the groups",
            )]);
        }
    }

    fn check_clock(&mut self, api: &Api, cluster: &ClusterState) {
        let named =
            |(id, ms): (DirectorId, i64)| Some((cluster.members.get(&id)?.name.as_str(), ms));
        let offsets =
            Vec::from_iter(api.node.summaries.clock_offsets().into_iter().filter_map(named));
        let finding = wrong_clock(&api.node.spec.id, &offsets);
        // A delayed summary looks like a slow clock, so a single round proves nothing.
        if self.timers.lasts("clock", finding.is_some(), ELECTION_MS / 2) {
            self.list.add(finding);
        }
    }

    fn check_proxies(&mut self, api: &Api, cluster: &ClusterState) {
        for (name, proxy) in &cluster.proxies.enrolled {
            let (known, subject) = (api.proxies.reports.get(name), format!("proxy {name}"));
            let Some(report) = known.latest().filter(|_| !known.reports.is_empty()) else {
                continue;
            };
            let is_behind = proxy.drain.is_none() && report.position < cluster.position();
            if self.timers.lasts(&subject, is_behind, STEP_MS) {
                self.list.add([Kind::Proxy.warning(
                    &subject,
                    format!("{subject} does not use the current configuration"),
                    "see `journalctl -u holdfast-proxy` on its machine",
                )]);
            }
            if self.timers.has_risen(&format!("log of {subject}"), report.dropped_log_lines) {
                let message = format!("{subject} {DROPPED_LINES}");
                self.list.add([Kind::Log.warning(subject, message, LOG_REMEDY)]);
            }
        }
    }

    fn check_forwarder(&mut self, api: &Api, forwarder: &Forwarder) {
        let table = forwarder.sessions().stats();
        self.warn(
            Kind::Flood,
            half_open_warning(table.half_open, table.max_half_open, table.half_open_evicted),
            "filter the flood upstream, check that the backends answer, or raise `max-sessions`",
        );
        let is_behind =
            table.sessions > 1_000 && table.unreplicated > u64::from(table.sessions / 10);
        let is_behind = self.timers.lasts("replication", is_behind, STEP_MS / 2);
        self.warn(
            Kind::Unprotected,
            is_behind.then_some("more than 10 % of its sessions wait for their replication"),
            "check the directors' load and the links between them",
        );
        let refused = forwarder.tables().bindings().map_or(0, |bindings| bindings.refused());
        let is_full = self.timers.has_risen("persistence", refused);
        self.warn(
            Kind::Resource,
            is_full.then_some("has recently had no room for new persistence entries, so some clients may change their backend"),
            "raise `max-persistence-entries`",
        );
        if let Ok(counters) = forwarder.counters()
            && self.timers.has_risen("queues", counters.steer.dropped_no_socket)
        {
            self.own.push(Kind::Interface.problem(
                "",
                "has recently dropped packets of receive queues without a worker",
                "see its log for the reason",
            ));
        }
        let dropped = api.sessions.dropped_log_lines().map(|(_, count)| count).sum();
        let has_dropped = self.timers.has_risen("log", dropped);
        self.warn(Kind::Log, has_dropped.then_some(DROPPED_LINES), LOG_REMEDY);
        let closed = forwarder.fast_lane().closed.filter(|_| api.node.spec.fast_lane);
        self.warn(
            Kind::Interface,
            closed.map(|reason| format!("the fast lane is closed: {reason}")),
            "remove that cause and restart holdfastd; until then, workers forward every packet",
        );
    }

    fn check_tunnels(&mut self, api: &Api, cluster: &ClusterState, forwarder: &Forwarder) {
        let tables = Arc::downgrade(&forwarder.tables());
        if !tables.ptr_eq(&self.tables) {
            let has_tunnel =
                cluster.spec.listeners.iter().any(|l| l.mode == ForwardingMode::DsrTunnel);
            self.tunnels =
                if has_tunnel { tunnel_mtu_problems(api, &cluster.spec) } else { Vec::new() };
            self.tunnels.truncate(super::MAX_ALIKE);
            self.tables = tables;
        }
        self.warn(
            Kind::Mtu,
            self.tunnels.clone(),
            "raise that MTU, or choose a tunnel with a smaller header",
        );
    }
}

/// Returns a warning if many sessions are half-open, which indicates a SYN flood or unresponsive backends.
fn half_open_warning(half_open: u32, capacity: u32, evicted: u64) -> Option<String> {
    // With few backends, the source ports towards the backends run out long before a large session table is full.
    // Evictions therefore cause a warning even if the table has room.
    let crowded = evicted > 0 && half_open >= 10_000;
    (crowded || half_open >= capacity.div_ceil(2)).then(|| {
        format!(
            "{half_open} of at most {capacity} half-open sessions: the cause is a SYN flood or unresponsive backends, \
             or a UDP listener of single datagrams that lacks `udp-replies = 0`; \
             when table space or ports run out, new sessions replace the oldest sessions that no client has confirmed"
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_half_open_sessions_are_a_warning() {
        assert_eq!(half_open_warning(49, 100, 7), None);
        assert_eq!(half_open_warning(90_000, 250_000, 0), None);
        assert!(half_open_warning(90_000, 250_000, 7).is_some());
        assert!(
            half_open_warning(50, 100, 0)
                .unwrap()
                .starts_with("50 of at most 100 half-open sessions")
        );
    }
}
