//! Runs the outage checks on a dedicated thread, and shares the resulting reports with the rest of the daemon. A round
//! is one run of the outage checks, which happens once a second. A probe is an ICMP message that tests whether the
//! routers deliver packets.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use holdfast_admin::{
    Announcement, Finding, FindingKind, LeadingDrop, Served, Severity, SynDefence, Unprotected,
};
use holdfast_director::core::Count;
use holdfast_node_backends::health::service::{Health, Unreached};
use holdfast_node_backends::proxy_reports::Registry;
use holdfast_node_cluster::summary::{SUMMARY_LIFETIME_MS, Summary};
use holdfast_node_cluster::{Node, Shutdown, broadcast};
use holdfast_node_os::bird::BirdWatch;
use holdfast_node_os::clock::mono_ms;
use holdfast_node_os::netlink::hops::Condition;
use holdfast_node_traffic::forward::{Forwarder, ForwarderCell, KernelDrop};
use holdfast_node_traffic::inspect;
use holdfast_node_traffic::lan::Lan;
use holdfast_schema::cluster::{ClusterState, DirectorId, MemberState};
use holdfast_schema::copies::CopyTable;
use holdfast_schema::prefix::Prefix;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::attempts::{Counters, Tally};
use super::clients::{self, Unchosen};
use super::delivery::{OUTAGE_LOSSES, Probe, Targets, Test, Traffic, family};
use super::drops::{Drops, Sample};
use super::peer_paths;
use super::peers::{self, PeerProbes};
use super::redirects::Redirects;
use super::report::{self, Fault, Merged, MtuAge, Report};
use super::resources::{self, Shortages};
use super::routers::{GATEWAY_REMEDY, Paths};
use super::sessions::Sessions;
use super::socket::{Prober, Received};
use super::syn_floods::{self, Syns};
use super::unprotected::{self, RecentRise, Reported};
use super::verdict::{Judge, Judgement, Subject};

const ROUND: Duration = Duration::from_secs(1);

/// The number of processors that the daemon may use.
static PROCESSORS: LazyLock<usize> =
    LazyLock::new(|| std::thread::available_parallelism().map_or(1, usize::from));

/// The broadcast of a report. Older software releases ignore it.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Message {
    /// The outages that the sender has found.
    Outages(Report),
}

/// The outage checks.
pub struct Outages {
    node: Arc<Node>,
    forwarder: ForwarderCell,
    lan: Option<Arc<Lan>>,
    health: Arc<Health>,
    bird: Option<BirdWatch>,
    /// The latest reports of all directors, including this director.
    received: Mutex<BTreeMap<DirectorId, (Arc<Report>, u64)>>,
    leading_drop: Mutex<Option<LeadingDrop>>,
    proxies: Arc<Registry>,
    /// The attempts that all directors have reported since this director's last round.
    attempts: Mutex<BTreeMap<Subject, Tally>>,
    judgements: Mutex<Arc<BTreeMap<Subject, Judgement>>>,
}

impl Outages {
    /// Creates the state without any reports.
    pub fn new(
        node: Arc<Node>,
        forwarder: ForwarderCell,
        lan: Option<Arc<Lan>>,
        health: Arc<Health>,
        bird: Option<BirdWatch>,
        proxies: Arc<Registry>,
    ) -> Outages {
        let (received, leading_drop, attempts, judgements) = Default::default();
        Outages {
            node,
            forwarder,
            lan,
            health,
            bird,
            received,
            leading_drop,
            proxies,
            attempts,
            judgements,
        }
    }

    /// Stores a director's report.
    pub fn put(&self, from: DirectorId, report: Report) {
        for (listener, tally) in &report.attempts {
            let subject = Subject::Connections(*listener);
            self.attempts.lock().entry(subject).or_default().add_part(from, tally);
        }
        self.received.lock().insert(from, (Arc::new(report), mono_ms()));
    }

    /// What the clients of the whole cluster have recently got.
    pub fn judgements(&self) -> Arc<BTreeMap<Subject, Judgement>> {
        self.judgements.lock().clone()
    }

    /// The reports that have not expired.
    fn fresh(&self) -> BTreeMap<DirectorId, Arc<Report>> {
        let (mut received, now_ms) = (self.received.lock(), mono_ms());
        received.retain(|_, (_, at_ms)| now_ms < *at_ms + SUMMARY_LIFETIME_MS);
        received.iter().map(|(id, (report, _))| (*id, report.clone())).collect()
    }

    /// The outages of the cluster.
    pub fn merged(&self, cluster: &ClusterState) -> Merged {
        let fresh = self.fresh();
        let members = cluster.members.values().filter(|m| m.state == MemberState::Active);
        let named = members.filter_map(|m| Some((m.name.as_str(), &**fresh.get(&m.id)?)));
        report::merge(cluster, &named.collect::<Vec<_>>())
    }

    /// The unprotected connections of the cluster, as far as the reachable directors report them.
    pub fn unprotected(&self, cluster: &ClusterState) -> Vec<Unprotected> {
        let peers = self.node.store.peers();
        let is_up = |id| self.node.me() == Some(id) || peers.iter().any(|p| p.id == id && p.up);
        let up = cluster.members.keys().filter(|id| is_up(**id));
        let reported = Vec::from_iter(up.filter_map(|id| self.reported(cluster, *id)));
        [unprotected::of_directors(cluster, &reported), unprotected::of_listeners(cluster)].concat()
    }

    /// The connections that this director's own state leaves unprotected.
    pub fn own_unprotected(&self, cluster: &ClusterState) -> Vec<Unprotected> {
        let reported = self.node.me().and_then(|me| self.reported(cluster, me));
        unprotected::of_directors(cluster, reported.as_slice())
    }

    fn reported<'c>(&self, cluster: &'c ClusterState, id: DirectorId) -> Option<Reported<'c>> {
        let node = &self.node;
        let (protection, summary) = if node.me() == Some(id) {
            (node.store.protection(), node.summaries.own.load_full())
        } else {
            node.summaries.get(id).map(|summary| (summary.protection, summary))?
        };
        let report =
            self.received.lock().get(&id).map(|(report, _)| report.clone()).unwrap_or_default();
        Some(Reported {
            member: cluster.members.get(&id)?,
            protection: protection?,
            announcement: summary.announcement,
            defending_listeners: summary.defending_listeners.clone(),
            floods: report.floods,
            has_stateful_path: report.has_stateful_path && cluster.members.len() > 1,
        })
    }

    /// The most frequent reason for dropped packets on this director.
    pub fn leading_drop(&self) -> Option<LeadingDrop> {
        self.leading_drop.lock().clone()
    }
}

/// Runs rounds until the daemon withdraws its routes to shut down.
pub fn run(outages: &Outages) {
    let (node, mut watch) = (&outages.node, Watch::default());
    match Prober::open() {
        Ok(prober) => watch.prober = Some(prober),
        Err(error) => tracing::warn!(%error, "cannot open the sockets for delivery probes"),
    }
    let mut judge = Judge::default();
    let mut known = Default::default();
    while !node.has_begun(Shutdown::Withdrawing) {
        let deadline = Instant::now() + ROUND;
        if let (Some(cluster), Some(me)) = (node.cluster(), node.me()) {
            let report = watch.round(outages, &cluster, me);
            outages.put(me, report.clone());
            broadcast::send(node, &Message::Outages(report));
            let mut attempts = std::mem::take(&mut *outages.attempts.lock());
            watch.cluster_attempts = attempts.values().map(|tally| tally.attempts).sum();
            clients::add_requests(&mut attempts, &cluster, outages.proxies.take_outcomes());
            let judgements = Arc::new(judge.record(attempts));
            *outages.judgements.lock() = judgements.clone();
            let failing = judgements.iter().filter(|(_, judged)| judged.state != Served::Served);
            let failing = Vec::from_iter(failing.map(|(subject, j)| (subject.clone(), j.state)));
            let merged = outages.merged(&cluster);
            watch.log_floods(syn_floods::flooded(&cluster, &merged.syns));
            let mut problems = merged.findings;
            problems.retain(|finding| finding.severity == Severity::Problem);
            let current = (problems.clone(), failing, outages.own_unprotected(&cluster));
            if current != known {
                known = current;
                node.notify();
            }
            watch.log(problems);
            watch.probe(me, deadline);
            if let Some(forwarder) = outages.forwarder.get() {
                forwarder.set_lips_bypassed(watch.wary_rounds > 0);
            }
            if let (Some(lan), Some(forwarder), Some(prober), Some(results)) =
                (&outages.lan, outages.forwarder.get(), &mut watch.prober, &mut watch.peers)
            {
                peer_paths::probe((node, lan, &forwarder.tables()), prober, results, deadline);
            }
        }
        std::thread::sleep(deadline.saturating_duration_since(Instant::now()));
    }
}

/// After a probe to a LIP has reached another director, probes must reach the owner in this many rounds before UDP requests
/// need no session again. One round would not suffice, because a router may spread the LIP over several directors.
const WARY_ROUNDS: u32 = 10;

#[derive(Default)]
struct Watch {
    prober: Option<Prober>,
    paths: Paths,
    /// The targets of the last probes, or `None` while no probes are sent.
    targets: Option<Targets>,
    results: Vec<(Probe, bool)>,
    /// The number of consecutive rounds in which probes to this director's LIPs arrived only at other directors.
    bypassed_rounds: u32,
    /// The remaining rounds in which this director does not rely on receiving the packets for its LIPs.
    wary_rounds: u32,
    redirects: Redirects,
    mtu_age: MtuAge,
    drops: Drops,
    opened_in_flood: RecentRise,
    evicted_copies: RecentRise,
    shortages: Shortages,
    sessions: Sessions,
    counters: Counters,
    unchosen: Unchosen,
    /// The attempts of all directors in the last round.
    cluster_attempts: i64,
    lan: super::lan::Outages,
    /// `None` while this director has no working LAN to probe the others from.
    peers: Option<PeerProbes>,
    logged: Vec<Finding>,
    /// The listeners of the cluster that were under a SYN flood in the last round.
    floods: BTreeMap<String, SynDefence>,
}

/// Returns a finding if the `peer-address` is no longer assigned to this machine.
fn lost_peer_address(address: IpAddr, connected: &[Prefix]) -> Option<Fault> {
    let is_link_local = matches!(address, IpAddr::V6(v6) if v6.is_unicast_link_local());
    let exists =
        address.is_loopback() || is_link_local || connected.contains(&Prefix::host(address));
    (!exists).then(|| {
        Fault::new(
            FindingKind::PeerAddress,
            format!("this machine no longer has its `peer-address` {address}, so sessions are not replicated"),
            "restore the address, or write the new one into the node file and restart the daemon",
        )
    })
}

/// This director's view of the cluster during one round.
struct RoundContext<'a> {
    node: &'a Node,
    outages: &'a Outages,
    cluster: &'a ClusterState,
    me: DirectorId,
    others: BTreeMap<DirectorId, Arc<Report>>,
    /// Whether this director is active and ready.
    serving: bool,
    /// Whether another running director sends no reports. Such a director has just started.
    has_starting_director: bool,
}

impl Watch {
    fn round(&mut self, outages: &Outages, cluster: &ClusterState, me: DirectorId) -> Report {
        let (node, mut report) = (&*outages.node, Report::default());
        let Some(forwarder) = outages.forwarder.get() else { return report };
        let mut others = outages.fresh();
        others.remove(&me);
        let silent =
            |id: &DirectorId| node.summaries.get(*id).is_some() && !others.contains_key(id);
        let has_starting_director = cluster.members.keys().any(silent);
        let active = cluster.members.get(&me).is_some_and(|m| m.state == MemberState::Active);
        let serving = active && node.summaries.own.load().ready;
        let context =
            RoundContext { node, outages, cluster, me, others, serving, has_starting_director };

        let syns = notable_syns(forwarder);
        let (counted, _) = forwarder.sessions().counters().values();
        let changes = self.counters.record(&counted);
        let mut traffic = clients::record(&forwarder.tables(), changes, &syns, &mut report);
        if node.store.protection().is_some_and(|protection| protection.is_isolated) {
            for tally in report.attempts.values_mut() {
                tally.excuse_backends();
            }
        }
        traffic.vips.extend(context.others.values().flat_map(|other| &other.receiving));
        report.syns = syn_floods::select(syns);
        report.cautions.extend_from_slice(self.shortages.warnings(|| {
            resources::measure(cluster, forwarder.sessions(), &forwarder.tables(), mono_ms())
        }));
        let network = node.network.borrow().clone();
        report.findings.extend(self.lan.findings(outages.lan.as_deref(), cluster));
        report.findings.extend(lost_peer_address(node.spec.peer_address.ip(), &network.connected));
        report.findings.extend(node.store.groups().into_iter().find_map(|g| g.halted).map(
            |cause| {
                let remedy = "free space on the disk, or repair it and restart the daemon";
                Fault::new(
                    FindingKind::Storage,
                    format!("has stopped replicating: {cause}"),
                    remedy,
                )
            },
        ));
        let remedy = "correct that, or remove the interface from the node file; other directors are preferred meanwhile";
        let faults = forwarder
            .interface_faults(&network, outages.bird.is_some())
            .into_iter()
            .filter(|_| active);
        report
            .findings
            .extend(faults.map(|fault| Fault::new(FindingKind::Interface, fault, remedy)));
        let unreached =
            node.cluster().filter(|_| active).map(|cluster| outages.health.unreached(&cluster));
        report.findings.extend(unreached.iter().flatten().next().map(
            |Unreached { backend, reason, .. }| {
                let message = format!(
                    "connections through this director cannot reach backend {backend}: {reason}"
                );
                Fault::new(
                    FindingKind::ListenerUnanswered,
                    message,
                    "correct that on this machine; other directors are preferred meanwhile",
                )
            },
        ));
        // On a LAN, no router stands between the hosts and the directors.
        match &outages.lan {
            None => self.check_delivery(&context, &traffic, &mut report),
            Some(lan) => self.check_peers(&context, lan, &mut report),
        }
        if outages.lan.is_some() && active {
            let silent = network
                .hops
                .gateways
                .iter()
                .filter(|(_, gateway)| gateway.is_default() && !gateway.is_resolved());
            report.cautions.extend(silent.map(|((_, ip), _)| {
                let message = format!(
                    "the gateway {ip} does not answer, so only hosts on the LAN are served"
                );
                Fault::new(FindingKind::Routes, message, GATEWAY_REMEDY)
            }));
        }
        if let Ok(counters) = forwarder.counters() {
            let reports = context.others.values().map(|other| &**other).chain([&report]);
            let expects_backscatter = reports
                .flat_map(|report| report.syns.values())
                .any(|syns| syns.flood_rate.is_some() && syns.defence.is_active());
            let sample = Sample::from_counters(&counters);
            self.drops.record(Sample { expects_backscatter, processors: *PROCESSORS, ..sample });
            report.floods.skips_commits =
                self.opened_in_flood.record(counters.packets.count(Count::OpenedInFlood));
            // During a flood, the shed SYNs are mostly forged.
            if report.syns.values().all(|syns| syns.flood_rate.is_none()) {
                let shed = self.drops.latest(KernelDrop::Overload.label());
                clients::share_out_overload(&mut report.attempts, shed);
            }
        }
        report.floods.evicts_copies =
            self.evicted_copies.record(forwarder.sessions().copy_stats().evicted);
        *outages.leading_drop.lock() = self.drops.leading();
        report.findings.extend(self.drops.finding().filter(|_| serving));
        if active {
            self.check_routing(&context, &mut report);
            let sources = Vec::from_iter(cluster.vips().into_iter().chain(cluster.lips_of(me)));
            let remedy = "reach clients and backends by plain routes in the main table, on the data interfaces";
            for warning in network.warnings(&sources) {
                report.cautions.push(Fault::new(FindingKind::Routes, warning, remedy));
            }
            report.mtu = network.links.iter().filter(|(_, l)| l.up).map(|(_, l)| l.mtu).min();
        } else {
            self.sessions = Sessions::default();
        }
        let is_offered = outages.lan.is_none()
            && serving
            && node.summaries.own.load().announcement == Some(Announcement::Announced);
        if is_offered && report.attempts.is_empty() {
            report
                .cautions
                .extend(self.unchosen.record(self.cluster_attempts, cluster.members.len()));
        } else {
            self.unchosen = Unchosen::default();
        }
        report.mtu_is_new = self.mtu_age.record(report.mtu);
        report
    }

    /// Reports the results of this director's probes on the LAN, and applies those of the other directors.
    fn check_peers(&mut self, context: &RoundContext<'_>, lan: &Lan, report: &mut Report) {
        self.peers = (lan.view().is_usable() && self.prober.is_some())
            .then(|| self.peers.take().unwrap_or_default());
        report.has_stateful_path = self.peers.as_ref().is_some_and(PeerProbes::has_stateful_path);
        // This fails no check, because the probes cannot see whether the filter accepts connections in mid-stream.
        report.cautions.extend(report.has_stateful_path.then(|| {
            Fault::new(
                FindingKind::Lan,
                "a stateful filter on the LAN can hang every connection at a failover or restart",
                "turn off the hypervisor's or the switch's connection tracking for the directors",
            )
        }));
        report.unanswered_paths = self.peers.as_ref().map(PeerProbes::unanswered);
        let others = context.others.iter();
        let reports =
            others.filter_map(|(id, other)| Some((*id, other.unanswered_paths.as_ref()?)));
        let unknown = PeerProbes::default();
        let blocked =
            self.peers.as_ref().unwrap_or(&unknown).blocked(context.me, &Vec::from_iter(reports));
        report.findings.extend(peers::finding(&blocked));
        lan.set_blocked(blocked);
    }

    /// Examines BGP and BFD.
    fn check_routing(&mut self, context: &RoundContext<'_>, report: &mut Report) {
        let Some(bird) = context.outages.bird.as_ref().map(|bird| bird.latest()) else { return };
        let peers = context.node.store.peers();
        let alone = !peers.is_empty() && peers.iter().all(|peer| !peer.up);
        match &*bird {
            // This director is cut off from the network, and the other directors report it as down. Forget how long the
            // BGP sessions have been down, so that they get the usual time to come up when the network returns.
            Ok(bird) if alone && bird.established.is_empty() => {
                self.sessions = Sessions::default();
                report.cautions.extend(bird.down.iter().map(|session| {
                    let message = format!(
                        "no other director is reachable, and BGP session {} is down: BIRD reports {:?}",
                        session.name, session.info
                    );
                    Fault::new(FindingKind::BgpDown, message, "check this director's links")
                }));
            }
            bird => self.sessions.record(bird),
        }
        let network = context.node.network.borrow().clone();
        let has_router = |vip| network.condition(family(vip)) == Some(Condition::Working);
        let (Ok(bird), Some(announce)) = (&*bird, &context.node.spec.announce) else {
            return report.findings.extend(self.sessions.findings());
        };
        // If a VIP is announced to only some BGP peers, one of those peers must have an established session. Test this
        // by checking that BIRD exports the VIP's route.
        let has_session = |vip| {
            bird.routes.contains_key(&vip)
                || !(1..announce.peers.len()).contains(&announce.excluded_peers(vip))
        };
        let vips = context.node.summaries.offered_vips(context.cluster);
        let is_connected = !bird.established.is_empty()
            && vips.into_iter().all(|vip| has_router(vip) && has_session(vip));
        for finding in self.sessions.findings() {
            let has_other =
                finding.kind == FindingKind::BgpDown || bird.bfd.iter().any(|s| s.is_up());
            if is_connected && has_other {
                let message = format!("{}; another session is up", finding.message);
                report.cautions.push(Fault { message, ..finding })
            } else {
                report.findings.push(finding)
            }
        }
        if announce.has_local_peer()
            && self.targets.is_some()
            && self.bypassed_rounds >= OUTAGE_LOSSES
        {
            report.cautions.push(Fault::new(
                FindingKind::Routes,
                "other directors receive this director's LIPs: its FRR may not pass on its routes",
                "let the outbound policy of that FRR permit the prefix lists `holdfast`",
            ));
        }
        self.paths.describe(&network, bird, announce, report);
    }

    /// Evaluates the probes of the last round, and chooses the addresses to probe next.
    fn check_delivery(
        &mut self,
        context: &RoundContext<'_>,
        traffic: &Traffic,
        report: &mut Report,
    ) {
        let next = self.next_targets(context);
        match (&self.targets, &next) {
            (Some(_), Some(_)) => {
                self.paths.record(&self.results, traffic, report);
                report.cautions.extend(self.redirects.warnings());
            }
            _ => self.paths = Paths::default(),
        }
        self.targets = next;
        if self.prober.is_none() {
            report.cautions.push(Fault::new(
                FindingKind::Routes,
                "delivery of VIPs and LIPs is not verified: holdfastd cannot open packet sockets",
                "give the daemon the capability NET_RAW",
            ));
        }
    }

    fn next_targets(&mut self, context: &RoundContext<'_>) -> Option<Targets> {
        let RoundContext { node, outages, cluster, me, .. } = context;
        let announces =
            |summary: &Summary| summary.announcement.is_some_and(|a| a != Announcement::Withdrawn);
        let peer_announces =
            |id: &DirectorId| node.summaries.get(*id).is_some_and(|s| announces(&s));
        let announced = node.spec.announce.is_none()
            || announces(&node.summaries.own.load())
            || context.others.keys().any(peer_announces);
        // If no director announces routes, the probes would be lost for a known reason, so none are sent.
        if !context.serving || !announced {
            return None;
        }
        let network = node.network.borrow().clone();
        let routers = self.prober.as_mut()?.routers(&network, node.spec.announce.as_ref());
        let routers = routers.inspect_err(|error| tracing::warn!(%error, "cannot list addresses"));
        let in_service = context.others.iter().filter(|(_, report)| report.mtu.is_some());
        let health = outages.health.current();
        let backends = cluster.groups.values().flat_map(|group| group.backends.values());
        let backends = backends.filter(|backend| health.healthy.get(&backend.id) == Some(&true));
        let mut targets = Targets { routers: routers.ok()?, ..Targets::default() };
        // A probe may reach any director, and one that is starting does not answer.
        if !context.has_starting_director {
            targets.vips = node.summaries.offered_vips(cluster);
            targets.lips = cluster.lips_of(*me).collect();
            targets.standby = crate::standby::addresses(cluster, &node.spec);
            targets.other_lips = in_service.flat_map(|(id, _)| cluster.lips_of(*id)).collect();
            targets.backends = backends.map(|backend| backend.spec.address.ip()).collect();
        }
        Some(targets)
    }

    /// Sends this round's probes and waits for their replies.
    fn probe(&mut self, me: DirectorId, deadline: Instant) {
        let (Some(prober), Some(targets)) = (&self.prober, &self.targets) else { return };
        let probes = self.paths.plan(targets);
        let Received { answered, redirects, .. } =
            prober.exchange((&probes, rand::random()), 0..probes.len(), deadline);
        self.redirects.record(targets, &redirects);
        let is_lip = |index: usize| matches!(probes[index].test, Test::Address(ip) if targets.lips.contains(&ip));
        let responders = answered.iter().filter(|(index, _)| is_lip(**index));
        let is_own = responders.map(|(_, id)| *id == me.0 as u16);
        match is_own.clone().min() {
            Some(false) => self.wary_rounds = WARY_ROUNDS,
            Some(true) => self.wary_rounds = self.wary_rounds.saturating_sub(1),
            None => {}
        }
        if let Some(reaches_owner) = is_own.max() {
            self.bypassed_rounds =
                if reaches_owner { 0 } else { self.bypassed_rounds.saturating_add(1) };
        }
        let result = |(index, probe)| (probe, answered.contains_key(&index));
        self.results = probes.into_iter().enumerate().map(result).collect();
    }

    /// Logs when the SYN flood on each listener begins and ends.
    fn log_floods(&mut self, floods: BTreeMap<String, SynDefence>) {
        for (listener, defence) in floods.iter().filter(|(l, _)| !self.floods.contains_key(*l)) {
            tracing::warn!(listener, "SYN flood began: {}", defence.description());
        }
        for listener in self.floods.keys().filter(|listener| !floods.contains_key(*listener)) {
            tracing::info!(listener, "SYN flood ended");
        }
        self.floods = floods;
    }

    /// Logs when each kind of outage begins and ends. Outages are compared by kind, because their messages may change
    /// in every round.
    fn log(&mut self, outages: Vec<Finding>) {
        let has = |outages: &[Finding], kind| outages.iter().any(|outage| outage.kind == kind);
        for outage in outages.iter().filter(|outage| !has(&self.logged, outage.kind)) {
            tracing::warn!(kind = outage.kind.label(), "outage: {outage}");
        }
        for outage in self.logged.iter().filter(|outage| !has(&outages, outage.kind)) {
            tracing::info!(kind = outage.kind.label(), "outage ended: {}", outage.message);
        }
        self.logged = outages;
    }
}

/// Returns the listeners that are flooded or have used a defence.
fn notable_syns(forwarder: &Forwarder) -> Syns {
    let status = |listener| inspect::syns::status(forwarder, listener).filter(|s| s.is_notable());
    let tables = forwarder.tables();
    tables.listeners().iter().filter_map(|l| Some((l.id, status(l)?))).collect()
}
