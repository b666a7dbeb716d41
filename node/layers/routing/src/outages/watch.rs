//! Runs the outage checks on a dedicated thread, and shares the resulting reports with the rest of the daemon. A round
//! is one run of the outage checks, which happens once a second. A probe is an ICMP message that tests whether the
//! routers deliver packets.

use std::cell::LazyCell;
use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use holdfast_admin::{Announcement, LeadingDrop, Outage, OutageKind, SynDefence, Unprotected};
use holdfast_director::core::{Count, DropReason};
use holdfast_director::counter_slots::{PairTotals, Sender, Totals};
use holdfast_node_backends::health::service::{Health, Unreached};
use holdfast_node_cluster::summary::{SUMMARY_LIFETIME_MS, Summary};
use holdfast_node_cluster::{Node, Shutdown, broadcast};
use holdfast_node_os::bird::BirdWatch;
use holdfast_node_os::clock::mono_ms;
use holdfast_node_os::netlink::hops::Condition;
use holdfast_node_traffic::forward::{Forwarder, ForwarderCell};
use holdfast_node_traffic::inspect;
use holdfast_node_traffic::lan::Lan;
use holdfast_schema::cluster::{
    BackendId, ClusterState, DirectorId, ListenerId, MemberState, is_owned,
};
use holdfast_schema::config::{BackendSpec, GroupSpec, HealthSpec, ListenerSpec};
use holdfast_schema::copies::CopyTable;
use holdfast_schema::flow::Protocol;
use holdfast_schema::prefix::Prefix;
use holdfast_schema::session::ForwardingMode;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::cookie_failures::{self, CookieFailures};
use super::delivery::{OUTAGE_LOSSES, Probe, Targets, Test, Traffic, family};
use super::drops::{Drops, Sample};
use super::peer_paths;
use super::peers::{self, PeerProbes};
use super::redirects::Redirects;
use super::report::{self, Finding, Merged, MtuAge, Report};
use super::resources::{self, Shortages};
use super::routers::Paths;
use super::sessions::Sessions;
use super::socket::{Prober, Received};
use super::syn_floods::{self, Syns};
use super::unanswered::{Counts, Pair, Rule, Tracker};
use super::unprotected::{self, RecentRise, Reported};

const ROUND: Duration = Duration::from_secs(1);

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
}

impl Outages {
    /// Creates the state without any reports.
    pub fn new(
        node: Arc<Node>,
        forwarder: ForwarderCell,
        lan: Option<Arc<Lan>>,
        health: Arc<Health>,
        bird: Option<BirdWatch>,
    ) -> Outages {
        let (received, leading_drop) = Default::default();
        Outages { node, forwarder, lan, health, bird, received, leading_drop }
    }

    /// Stores a director's report.
    pub fn put(&self, from: DirectorId, report: Report) {
        self.received.lock().insert(from, (Arc::new(report), mono_ms()));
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
        let (protection, summary) = match node.me() == Some(id) {
            true => (node.store.protection(), node.summaries.own.load_full()),
            false => node.summaries.get(id).map(|summary| (summary.protection, summary))?,
        };
        let floods = self.received.lock().get(&id).map(|(report, _)| report.floods);
        Some(Reported {
            member: cluster.members.get(&id)?,
            protection: protection?,
            announcement: summary.announcement,
            defending_listeners: summary.defending_listeners.clone(),
            floods: floods.unwrap_or_default(),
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
    let mut known = (Vec::new(), Vec::new());
    while !node.has_begun(Shutdown::Withdrawing) {
        let deadline = Instant::now() + ROUND;
        if let (Some(cluster), Some(me)) = (node.cluster(), node.me()) {
            let report = watch.round(outages, &cluster, me);
            outages.put(me, report.clone());
            broadcast::send(node, &Message::Outages(report));
            let merged = outages.merged(&cluster);
            watch.log_floods(syn_floods::flooded(&cluster, &merged.syns));
            let current = (merged.outages.clone(), outages.own_unprotected(&cluster));
            if current != known {
                known = current;
                node.notify();
            }
            watch.log(merged.outages);
            watch.probe(me, deadline);
            if let (Some(lan), Some(forwarder), Some(prober), Some(results)) =
                (&outages.lan, outages.forwarder.get(), &mut watch.prober, &mut watch.peers)
            {
                peer_paths::probe((node, lan, &forwarder.tables()), prober, results, deadline);
            }
        }
        std::thread::sleep(deadline.saturating_duration_since(Instant::now()));
    }
}

#[derive(Default)]
struct Watch {
    prober: Option<Prober>,
    paths: Paths,
    /// The targets of the last probes, or `None` while no probes are sent.
    targets: Option<Targets>,
    results: Vec<(Probe, bool)>,
    /// The number of consecutive rounds in which probes to this director's LIPs arrived only at other directors.
    bypassed_rounds: u32,
    redirects: Redirects,
    mtu_age: MtuAge,
    drops: Drops,
    opened_in_flood: RecentRise,
    evicted_copies: RecentRise,
    /// The first packets that this director has held until they expired. They never reached their backends.
    commit_timeouts: RecentRise,
    shortages: Shortages,
    sessions: Sessions,
    tracker: Tracker,
    lan: super::lan::Outages,
    /// `None` while this director has no working LAN to probe the others from.
    peers: Option<PeerProbes>,
    /// The other directors that reported in the last round.
    reporters: Vec<DirectorId>,
    logged: Vec<Outage>,
    /// The listeners of the cluster that were under a SYN flood in the last round.
    floods: BTreeMap<String, SynDefence>,
    cookie_failures: HashMap<ListenerId, CookieFailures>,
}

/// Returns a finding if the `peer-address` is no longer assigned to this machine.
fn lost_peer_address(address: IpAddr, connected: &[Prefix]) -> Option<Finding> {
    let is_link_local = matches!(address, IpAddr::V6(v6) if v6.is_unicast_link_local());
    let exists =
        address.is_loopback() || is_link_local || connected.contains(&Prefix::host(address));
    (!exists).then(|| {
        Finding::new(
            OutageKind::PeerAddress,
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
    /// Whether another running director sends no reports. Such a director either runs an older software release or has
    /// just started.
    mixed_releases: bool,
}

impl Watch {
    fn round(&mut self, outages: &Outages, cluster: &ClusterState, me: DirectorId) -> Report {
        let (node, mut report) = (&*outages.node, Report::default());
        let Some(forwarder) = outages.forwarder.get() else { return report };
        let mut others = outages.fresh();
        others.remove(&me);
        let silent =
            |id: &DirectorId| node.summaries.get(*id).is_some() && !others.contains_key(id);
        let mixed_releases = cluster.members.keys().any(silent);
        let active = cluster.members.get(&me).is_some_and(|m| m.state == MemberState::Active);
        let serving = active && node.summaries.own.load().ready;
        let context = RoundContext { node, outages, cluster, me, others, serving, mixed_releases };

        let (counted, _) = forwarder.sessions().counter_values();
        let syns = self.check_syns(forwarder, &counted, &mut report);
        let traffic = self.check_connections(&context, &counted, &syns, &mut report);
        report.syns = syn_floods::select(syns);
        report.warnings.extend_from_slice(self.shortages.warnings(|| {
            resources::measure(cluster, forwarder.sessions(), &forwarder.tables(), mono_ms())
        }));
        let network = node.network.borrow().clone();
        report.findings.extend(self.lan.findings(outages.lan.as_deref(), cluster));
        report.findings.extend(lost_peer_address(node.spec.peer_address.ip(), &network.connected));
        report.findings.extend(node.store.groups().into_iter().find_map(|g| g.halted).map(
            |cause| {
                let remedy = "free space on the disk, or repair it and restart the daemon";
                Finding::new(
                    OutageKind::Storage,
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
            .extend(faults.map(|fault| Finding::new(OutageKind::Interface, fault, remedy)));
        let unreached =
            node.cluster().filter(|_| active).map(|cluster| outages.health.unreached(&cluster));
        report.findings.extend(unreached.iter().flatten().next().map(
            |Unreached { backend, reason, .. }| {
                let message = format!(
                    "connections through this director cannot reach backend {backend}: {reason}"
                );
                Finding::new(
                    OutageKind::ListenerUnanswered,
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
            report.warnings.extend(silent.map(|((_, ip), _)| {
                format!("the gateway {ip} does not answer, so only hosts on the LAN are served")
            }));
        }
        if let Ok(counters) = forwarder.counters() {
            let reports = context.others.values().map(|other| &**other).chain([&report]);
            let expects_backscatter = reports
                .flat_map(|report| report.syns.values())
                .any(|syns| syns.flood_rate.is_some() && syns.defence.is_active());
            self.drops.record(Sample { expects_backscatter, ..Sample::from_counters(&counters) });
            report.floods.skips_commits =
                self.opened_in_flood.record(counters.packets.count(Count::OpenedInFlood));
            self.commit_timeouts.record(counters.packets.dropped(DropReason::CommitTimeout));
        }
        report.floods.evicts_copies =
            self.evicted_copies.record(forwarder.sessions().copy_stats().evicted);
        *outages.leading_drop.lock() = self.drops.leading();
        report.findings.extend(self.drops.finding().filter(|_| serving));
        if active {
            self.check_routing(&context, &mut report);
            let sources = Vec::from_iter(cluster.vips().into_iter().chain(cluster.lips_of(me)));
            report.warnings.extend(network.warnings(&sources));
            report.mtu = network.links.iter().filter(|(_, l)| l.up).map(|(_, l)| l.mtu).min();
        } else {
            self.sessions = Sessions::default();
        }
        report.mtu_is_new = self.mtu_age.record(report.mtu);
        report
    }

    /// Reports the results of this director's probes on the LAN, and applies those of the other directors.
    fn check_peers(&mut self, context: &RoundContext<'_>, lan: &Lan, report: &mut Report) {
        self.peers = (lan.view().is_usable() && self.prober.is_some())
            .then(|| self.peers.take().unwrap_or_default());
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
                report.warnings.extend(bird.down.iter().map(|session| {
                    format!(
                        "no other director is reachable, and BGP session {} is down: BIRD reports {:?}",
                        session.name, session.info
                    )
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
        let is_connected = !bird.established.is_empty()
            && context.cluster.vips().into_iter().all(|vip| has_router(vip) && has_session(vip));
        for finding in self.sessions.findings() {
            let has_other =
                finding.kind == OutageKind::BgpDown.label() || bird.bfd.iter().any(|s| s.is_up());
            match is_connected && has_other {
                true => report.warnings.push(format!("{}; another session is up", finding.message)),
                false => report.findings.push(finding),
            }
        }
        if announce.has_local_peer()
            && self.targets.is_some()
            && self.bypassed_rounds >= OUTAGE_LOSSES
        {
            report.warnings.push(
                "other directors receive this director's LIPs: its FRR may not pass on its routes"
                    .into(),
            );
        }
        self.paths.describe(&network, bird, announce, report);
    }

    /// Returns the listeners that are flooded or have used a defence. Also looks for connections that fail after a SYN
    /// cookie was sent.
    fn check_syns(
        &mut self,
        forwarder: &Forwarder,
        counted: &[PairTotals],
        report: &mut Report,
    ) -> Syns {
        let totals = LazyCell::new(|| {
            let mut totals: HashMap<Option<ListenerId>, Totals> = HashMap::new();
            counted
                .iter()
                .for_each(|pair| *totals.entry(pair.listener).or_default() += &pair.totals);
            totals
        });
        let mut all = Syns::new();
        for listener in forwarder.tables().listeners() {
            let syns = inspect::syns::status(forwarder, listener);
            let Some(mut syns) = syns.filter(|syns| syns.is_notable()) else { continue };
            if listener.mode == ForwardingMode::FullNat
                && let Some(totals) = totals.get(&Some(listener.id))
                && let sample = cookie_failures::Sample::new(syns.accepted, totals)
                && let Some(reason) =
                    self.cookie_failures.entry(listener.id).or_default().record(sample)
            {
                cookie_failures::add_to(report, &listener.name, reason);
                syns.failure = Some(reason.label().to_owned());
            }
            all.insert(listener.id, syns);
        }
        self.cookie_failures.retain(|listener, _| all.contains_key(listener));
        all
    }

    /// Looks for connections that the backends do not answer. Returns a summary of the traffic that the directors have
    /// received in this round.
    fn check_connections(
        &mut self,
        context: &RoundContext<'_>,
        counted: &[PairTotals],
        syns: &Syns,
        report: &mut Report,
    ) -> Traffic {
        let RoundContext { node, outages, cluster, others, .. } = context;
        // An idle director needs neither index.
        let listeners = LazyCell::new(|| -> HashMap<ListenerId, &ListenerSpec> {
            cluster.listeners.values().map(|listener| (listener.id, &listener.spec)).collect()
        });
        let backends = LazyCell::new(|| -> HashMap<BackendId, (&BackendSpec, &GroupSpec)> {
            (cluster.groups.values())
                .flat_map(|g| g.backends.values().map(|b| (b.id, (&*b.spec, &g.spec))))
                .collect()
        });
        // A director that stopped reporting may have forwarded answers that no other director saw.
        let reporters: Vec<DirectorId> = others.keys().copied().collect();
        let stable = std::mem::replace(&mut self.reporters, reporters) == self.reporters;
        let (cluster_health, local_health) =
            (outages.health.current(), outages.health.runner.report());
        let rule = |(listener, backend): &Pair| {
            let defence = syns.get(listener).map(|syns| syns.defence);
            let (listener, (spec, group)) = (listeners.get(listener)?, backends.get(backend)?);
            let healthy = [&cluster_health.healthy, &local_health.healthy]
                .map(|all| all.get(backend).copied());
            // Without BGP, the routers do not know which director owns a LIP. A backend's answer may then pass through
            // any director, as it does with `dnat`.
            let shared = listener.mode == ForwardingMode::Dnat || node.spec.announce.is_none();
            let applies = context.serving
                && !self.commit_timeouts.has_risen()
                && listener.transport() == Protocol::Tcp
                && !listener.mode.is_direct()
                // Skip a listener under the stateless SYN defence. That defence opens a session only after the backend
                // has answered, so unanswered attempts are not counted.
                && defence != Some(SynDefence::Stateless)
                && !healthy.contains(&Some(false))
                && (!shared || stable && !context.mixed_releases);
            let ignores_resets = (is_owned(&listener.name) || defence == Some(SynDefence::Cookies))
                && listener.options.ports.is_none();
            applies.then(|| Rule {
                shared,
                ignores_resets,
                grace_rounds: grace_rounds(&group.health_of(spec)),
            })
        };
        let mut remote_answer_ages: HashMap<Pair, u32> = HashMap::new();
        for (pair, age) in others.values().flat_map(|other| &other.answered) {
            remote_answer_ages
                .entry(*pair)
                .and_modify(|min_age| *min_age = (*min_age).min(*age))
                .or_insert(*age);
        }
        let counts = counted.iter().filter_map(counts).collect();
        let mut traffic = Traffic::default();
        for ((listener, backend), new) in self.tracker.record(counts, rule, &remote_answer_ages) {
            let Some(listener) = listeners.get(&listener) else { continue };
            if new.requests > 0 {
                report.receiving.insert(listener.vip);
            }
            if let Some((spec, _)) = backends.get(&backend) {
                traffic.replies[family(spec.address.ip())] |=
                    new.answers > 0 && listener.mode == ForwardingMode::FullNat;
            }
        }
        report.suspects = self.tracker.suspects();
        let suspects = others.values().flat_map(|other| &other.suspects);
        report.answered =
            suspects.filter_map(|s| Some((s.pair, self.tracker.last_answer(&s.pair)?))).collect();
        let receiving = others.values().flat_map(|other| &other.receiving);
        traffic.vips = receiving.chain(&report.receiving).copied().collect();
        traffic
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
                report.warnings.extend(self.redirects.warnings());
            }
            _ => self.paths = Paths::default(),
        }
        self.targets = next;
        if self.prober.is_none() {
            let warning =
                "delivery of VIPs and LIPs is not verified: holdfastd cannot open packet sockets";
            report.warnings.push(warning.to_owned());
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
        // A probe may reach any director, and older software releases do not answer every kind of probe.
        if !context.mixed_releases {
            targets.vips = cluster.vips();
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
        if let Some(reaches_owner) = responders.map(|(_, id)| *id == me.0 as u16).max() {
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
    fn log(&mut self, outages: Vec<Outage>) {
        let has = |outages: &[Outage], kind: &str| outages.iter().any(|outage| outage.kind == kind);
        for outage in outages.iter().filter(|outage| !has(&self.logged, &outage.kind)) {
            tracing::warn!(kind = outage.kind, "outage: {outage}");
        }
        for outage in self.logged.iter().filter(|outage| !has(&outages, &outage.kind)) {
            tracing::info!(kind = outage.kind, "outage ended: {}", outage.message);
        }
        self.logged = outages;
    }
}

fn counts(counted: &PairTotals) -> Option<(Pair, Counts)> {
    let sums = &counted.totals;
    let (requests, answers) = (sums.forwarded(false).0, sums.forwarded(true).0);
    let counts = Counts {
        opened: sums.opened(),
        handshakes: sums.handshakes(),
        requests,
        answers,
        resets: sums.resets(Sender::Backend),
    };
    Some(((counted.listener?, counted.backend?), counts))
}

/// The number of rounds that a health check needs to detect a dead backend. The result is capped, so that an outage is
/// reported promptly even if the health check is slow.
fn grace_rounds(health: &HealthSpec) -> u32 {
    let ms = u32::from(health.fall) * health.interval_ms + health.timeout_ms;
    (ms.div_ceil(1_000) + 1).clamp(5, 9)
}
