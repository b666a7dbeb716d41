//! Simulates a running daemon. It runs the real daemon's decision logic, with simulated I/O.

mod commits;
mod cookies;
mod member;
mod ports;
mod preparation;
mod queries;
mod scheduling;

use std::collections::BTreeMap;
use std::os::fd::OwnedFd;
use std::sync::Arc;

use cookies::Cookies;
pub use cookies::{ClaimEvent, ClaimStep};
use holdfast_director::core::{Counters, MissKind};
use holdfast_director::session::{PreviousSlab, SessionTable};
use holdfast_director::tables::{ForwardingTables, NextHop, NextHops};
use holdfast_node_cluster::absence;
use holdfast_node_cluster::planned::Watch;
use holdfast_node_cluster::summary::Summary;
use holdfast_node_routing::announce::desired::DesiredLevels;
use holdfast_node_traffic::precautions::RevisionAge;
use holdfast_node_traffic::resolver::{Resolver, View};
use holdfast_node_traffic::sessions::pass::{self, Pass};
use holdfast_schema::bucket::{ShardId, ShardSet};
use holdfast_schema::cluster::{
    BackendId, ClusterState, ControlCommand, DirectorId, PlannedChange,
};
use holdfast_schema::format::Format;
use holdfast_schema::prefix::Prefix;
use holdfast_schema::protection::{Protection, SecondCopy};
use holdfast_schema::session::{Incarnation, SessionChange, SessionSink};
use holdfast_state_store::control::format::FormatSwitch;
use holdfast_state_store::life::roster::{PeerList, Roster};
use holdfast_state_store::witness::Surroundings;
use ports::Ports;
use preparation::Preparation;
use queries::At;
use scheduling::Exchanges;
pub use scheduling::SchedulingMessage;

use crate::director::announcer::{Announcer, ISOLATION_PAUSE_MS};
use crate::director::frame::{ROUTER_MAC, backend_mac, mac};
use crate::director::message::Message;
use crate::director::packets::{PacketOutcome, PacketPath};
use crate::director::sink::{CountingSink, StoreEvents};
use crate::director::stateless::StatelessSyns;
use crate::director::store::{Disks, DriverKind, SimStore};
use crate::director::young::YoungSessions;
use crate::plan::forwarding::canonical_ip;
use crate::plan::{Without, cluster};

/// The interval between turns, in microseconds.
pub const TURN_US: u64 = 10_000;

/// The interval between turns while work is pending that is due within milliseconds. The unit is microseconds.
pub const BUSY_TURN_US: u64 = 1_000;

/// If more than this many microseconds pass between two turns, the process assumes that it was stalled and that the
/// other directors have taken over its traffic.
const STALL_US: u64 = 300_000;

/// For this many milliseconds after a cluster or configuration change, every UDP miss causes a query.
const UDP_QUERY_PERIOD_MS: u64 = 10_000;

/// The format is raised after all members have been able to read the newer format for this many milliseconds. The real
/// daemon waits for days, unless the operator asks for the switch.
const FORMAT_DELAY_MS: u64 = 6_000;

/// The outputs of a process, which the simulated world acts on.
#[derive(Default)]
pub struct Effects {
    /// The outcomes of packets.
    pub sent: Vec<PacketOutcome>,
    /// Messages to other directors.
    pub messages: Vec<(DirectorId, Message)>,
    /// The new desired routes, if they changed.
    pub desired_routes: Option<DesiredLevels>,
    /// The new stage of the state machine that announces routes, if the stage changed.
    pub stage: Option<&'static str>,
    /// The revision, health version and hash of the forwarding tables, if the tables were rebuilt.
    pub tables: Option<(u64, u64, u64)>,
    /// The protection of new sessions, if it changed.
    pub protection: Option<Protection>,
    /// The outcomes of misses.
    pub misses: Vec<Miss>,
    /// The events that occurred while claiming SYN cookies.
    pub claims: Vec<ClaimEvent>,
    /// Whether the process detected that it had been stalled.
    pub stalled: bool,
    /// Whether a planned change (a join, drain or undrain) has ended.
    pub planned_ended: bool,
    /// Whether the witnesses of a bucket changed while a previous witness stored young sessions of that bucket. A
    /// bucket is a hash value of the client's address, port and protocol; it selects a session's witnesses.
    pub witnesses_changed: bool,
    /// The orphans that the process has proposed as a witness.
    pub orphans: Vec<Incarnation>,
    /// The disk of each newly submitted write job.
    pub writes: Vec<DriverKind>,
}

/// The outcome of a miss.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Miss {
    /// Another director returned the session.
    Found,
    /// Like `Found`, for a session of a shard that is placed on other directors.
    FoundOutsideShard,
    /// Another director returned the session that an earlier copy of a SYN had opened.
    SynFound,
    /// The other directors answered authoritatively that the session does not exist.
    Denied,
    /// There was no authoritative answer.
    Unknown,
    /// There was no authoritative answer, and the only reason was that a member is down.
    MemberDown,
}

/// The parameters with which a process starts.
pub struct StartParams {
    /// The director's ID.
    pub me: DirectorId,
    /// The number of times that the director has started.
    pub incarnation: u64,
    /// Whether the previous process ended without a clean shutdown.
    pub unclean: bool,
    /// The round-trip time to the other directors, as measured by the transport, in microseconds.
    pub round_trip_us: u64,
    /// Number of workers.
    pub workers: u16,
    /// The capacity of the session table.
    pub max_sessions: u32,
    /// The value of `max-young-sessions`.
    pub max_copies: u32,
    /// The value of `second-copy`.
    pub second_copy: SecondCopy,
    /// Whether the director lowers its routes while it is isolated.
    pub yields_traffic: bool,
    /// The number of blocks of local ports, if the director may not use them all.
    pub port_blocks: Option<u32>,
    /// Whether the fast lane is enabled.
    pub fast_lane: bool,
    /// Whether the XDP program issues all SYN cookies.
    pub assumes_heavy_flood: bool,
    /// The seed for all random choices.
    pub seed: u64,
    /// The Unix time at which the monotonic clock was 0, in milliseconds.
    pub unix_ms_at_zero: u64,
    /// The disks and their contents.
    pub disks: Disks,
    /// The shared memory of the previous process.
    pub memory: Option<OwnedFd>,
    /// The newest format that the process's software release can read.
    pub max_format: Format,
    /// The protection mechanism that this run disables on purpose, if any.
    pub without: Option<Without>,
}

/// The next due time of each periodic task.
#[derive(Default)]
struct DueTimes {
    sweep_us: u64,
    protect_us: u64,
    summary_us: u64,
    planned_us: u64,
    format_us: u64,
    announce_us: u64,
}

/// A simulated daemon process.
pub struct Process {
    me: DirectorId,
    /// Identifies this start of the director.
    pub incarnation: u64,
    without: Option<Without>,
    /// Number of sessions taken over from the previous process.
    pub taken_over: usize,
    /// The session table.
    pub table: Arc<SessionTable>,
    sink: Arc<dyn SessionSink>,
    surroundings: Surroundings,
    /// Counts of rare notifications from the store.
    pub store_events: Arc<StoreEvents>,
    /// The forwarding tables.
    pub tables: Arc<ForwardingTables>,
    /// The unhealthy backends, with one bit for each. This is also the health version.
    pub unhealthy: u64,
    packets: PacketPath,
    /// Simulates the XDP program's handling of SYNs. Until that program is configured, this is `None` and the workers
    /// handle all SYNs.
    stateless_syns: Option<StatelessSyns>,
    cookies: Cookies,
    sweep_pass: Pass,
    /// The local replicas of the store.
    pub store: SimStore,
    resolver: Resolver,
    round_trip_us: u64,
    /// The exchanges of session counts and persistence entries.
    pub exchanges: Exchanges,
    unix_ms_at_zero: u64,
    /// Registers this director's young sessions with witnesses, and stores young sessions as a witness.
    pub young: YoungSessions,
    /// Number of jobs in flight on each disk.
    jobs_in_flight: [usize; 2],
    /// Decides which routes to announce.
    pub announcer: Announcer,
    preparation: Preparation,
    planned: Watch,
    /// The machine's list of peers.
    pub list: Option<PeerList>,
    roster: Roster,
    max_format: Format,
    format_upgrade: FormatSwitch,
    yields_traffic: bool,
    summaries: BTreeMap<DirectorId, (u64, Arc<Summary>)>,
    cluster: Arc<ClusterState>,
    last_membership: Option<(u64, Vec<u64>)>,
    changed_ms: u64,
    revision_age: RevisionAge,
    ports: Ports,
    last_turn_us: u64,
    due: DueTimes,
    stage: &'static str,
    /// Whether the director is disconnected from the LAN.
    is_detached: bool,
}

/// Builds a director's next hops. Every host is reached through the router, except backends on the directors' subnet.
/// These answer no ARP request while they are unhealthy.
fn next_hops(me: DirectorId, cluster: &ClusterState, unhealthy: u64) -> Arc<NextHops> {
    let hop_via = |dst_mac| Some(NextHop { src_mac: mac(me.0), dst_mac, mtu: 9_000 });
    let all =
        ["0.0.0.0/0", "::/0"].map(|all| (all.parse().expect("valid prefix"), hop_via(ROUTER_MAC)));
    let connected = cluster.members.get(&me).map_or(&[][..], |member| &member.connected);
    let backends = cluster.groups.values().flat_map(|group| &group.backends);
    let addresses = backends.map(|(_, backend)| backend.spec.address.ip());
    let near = addresses.filter(|ip| connected.iter().any(|prefix| prefix.contains(*ip)));
    let near = near.filter_map(|ip| {
        let backend = cluster::backend_at(canonical_ip(ip))?;
        Some((
            Prefix::host(ip),
            hop_via(backend_mac(backend)).filter(|_| unhealthy & 1 << backend == 0),
        ))
    });
    Arc::new(NextHops::new(near.chain(all).collect()))
}

fn build_tables(
    me: DirectorId,
    cluster: &ClusterState,
    unhealthy: u64,
    now_ms: u64,
    previous: Option<&ForwardingTables>,
) -> ForwardingTables {
    let is_healthy = |id: BackendId| unhealthy & 1 << (id.0 - 1) == 0;
    ForwardingTables::build(cluster, me, &is_healthy, next_hops(me, cluster, unhealthy), previous)
        .with_health_version(unhealthy)
        .with_dead_since(now_ms, |_| true, previous)
}

impl Process {
    /// Starts a process. `now_us` is on the machine's own clock.
    pub fn start(params: StartParams, now_us: u64) -> Process {
        let StartParams { me, incarnation, max_sessions, .. } = params;
        let now_ms = now_us / 1_000;
        let table = Arc::new(
            SessionTable::seeded(max_sessions, max_sessions / 4, me, incarnation, params.seed)
                .with_max_copies(params.max_copies),
        );
        table.tick(now_ms);
        match params.without {
            Some(Without::ExpiryCancellation) => table.expiry().disable_cancellation(),
            Some(Without::Incarnations) => table.remote().disable_incarnation_check(),
            Some(Without::DuplicateDetection) => table.duplicates().disable_check(),
            Some(Without::FastLaneRemoval) => table.flow_entries().disable_removal(),
            _ => {}
        }
        let saved = params.disks.identity.borrow().cluster.clone();
        let cluster = saved.expect("a member has a saved cluster state");
        let tables = build_tables(me, &cluster, 0, now_ms, None);
        tables.ports().set_incarnation(incarnation);
        let (key, shards) = tables.cluster_keys();
        table.set_cluster(key, shards);
        table.removal().configure(tables.configured());
        // The store has not started and cannot report its replicas yet, so derive the stored shards from the placement.
        let outside = (0..cluster.shard_count).map(ShardId);
        let outside = outside.filter(|shard| !cluster.is_placed_on(*shard, me));
        table.shards().set_stored(outside.fold(ShardSet::ALL, ShardSet::without));
        let previous = params
            .memory
            .map(|memory| PreviousSlab::open(memory).expect("memory has the current layout"));
        // A director that has crashed too often starts with an empty table.
        let recovered =
            previous.and_then(|old| Some((table.restart().recover_from(&old, now_ms).ok()?, old)));
        let (taken_over, previous) = recovered.unzip();
        let young = YoungSessions::new(me, incarnation, &table, &cluster, params.without);
        let counting_sink = CountingSink::new(&table, tables.cluster_keys());
        let event_counters = counting_sink.events.clone();
        let sink = Arc::new(counting_sink) as Arc<dyn SessionSink>;
        let StartParams { disks, seed, unclean, without, .. } = params;
        let store =
            SimStore::start(me, disks.clone(), sink.clone(), seed, unclean, without, now_us);
        let known =
            previous.map(|previous| table.restart().inherited_ports(&previous)).unwrap_or_default();
        let ports =
            Ports::new((me, incarnation), disks, known, params.port_blocks, without, now_ms);
        let mut packets =
            PacketPath::new(&table, params.workers, params.seed, params.unix_ms_at_zero);
        packets.set_without_eviction(without == Some(Without::Eviction));
        if params.fast_lane {
            packets.enable_fast_lane();
        }
        if matches!(params.without, Some(Without::SequenceCheck | Without::FastLaneRemoval)) {
            packets.fast_lane().disable_sequence_check();
        }
        packets.fast_lane().prepare(&tables);
        packets.fast_lane().activate(&tables);
        let mut process = Process {
            me,
            incarnation,
            without: params.without,
            taken_over: taken_over.unwrap_or(0),
            sweep_pass: Pass::new(&table),
            packets,
            stateless_syns: (params.fast_lane && !seed.is_multiple_of(4))
                .then(|| StatelessSyns::new(params.assumes_heavy_flood)),
            cookies: Cookies::new(params.unix_ms_at_zero.wrapping_add(now_ms), now_ms, incarnation),
            store,
            resolver: Resolver::new(me, incarnation),
            round_trip_us: params.round_trip_us,
            exchanges: Exchanges::new(incarnation),
            unix_ms_at_zero: params.unix_ms_at_zero,
            young,
            jobs_in_flight: [0; 2],
            announcer: Announcer::new(now_ms),
            preparation: Preparation::default(),
            planned: Watch::default(),
            list: None,
            roster: Roster::default(),
            max_format: params.max_format,
            yields_traffic: params.yields_traffic,
            format_upgrade: FormatSwitch::with_delay(FORMAT_DELAY_MS),
            summaries: BTreeMap::new(),
            last_membership: None,
            changed_ms: now_ms,
            revision_age: RevisionAge::default(),
            ports,
            last_turn_us: now_us,
            due: DueTimes::default(),
            stage: "down",
            is_detached: false,
            tables: Arc::new(tables),
            unhealthy: 0,
            cluster,
            table,
            sink,
            surroundings: Surroundings {
                second_copy: params.second_copy,
                convergence_ms: ISOLATION_PAUSE_MS,
                ..Surroundings::default()
            },
            store_events: event_counters,
        };
        process.apply_membership(now_ms);
        process.grant_ports(now_ms);
        process
    }

    /// Receives a frame, which is forwarded at once or queued. Returns false if the receive queue is full.
    pub fn receive(&mut self, now_us: u64, frame: Vec<u8>, out: &mut Effects) -> bool {
        if let Some(program) = &mut self.stateless_syns
            && let Some(sent) = program.handle(
                (&self.tables, &self.table, self.packets.fast_lane()),
                now_us,
                &frame,
            )
        {
            out.sent.push(sent);
            return true;
        }
        self.packets.receive(now_us / 1_000, frame, |sent| out.sent.push(sent))
    }

    /// Lets the workers process their receive queues.
    pub fn work(&mut self, now_us: u64, out: &mut Effects) {
        self.packets.process(&self.tables, now_us * 1_000, |sent| out.sent.push(sent));
        if self.packets.parked() > 0 {
            self.poll(now_us, out);
        }
        self.advance_commits(now_us, out);
        self.take_opened(now_us);
    }

    fn take_opened(&mut self, now_us: u64) {
        let Process { packets, young, .. } = self;
        packets.drain_opened(|slot| young.register_opened(now_us / 1_000, slot));
    }

    fn poll(&mut self, now_us: u64, out: &mut Effects) {
        let mut due_queries = Vec::new();
        self.packets.turn(
            &self.tables,
            now_us * 1_000,
            |sent| out.sent.push(sent),
            |worker, query| due_queries.push((worker, query)),
        );
        // As in the daemon, a session is registered with its witnesses before its SYN cookie is committed.
        if due_queries.iter().any(|(_, query)| matches!(query.kind, MissKind::Commit(_))) {
            self.take_opened(now_us);
            self.young.turn(now_us / 1_000, &mut out.messages);
        }
        for (worker, query) in due_queries {
            self.begin_cookie_claim(&query);
            self.submit(now_us, worker, query);
        }
        self.expire_requests(now_us, out);
        self.poll_queries(now_us, out);
    }

    /// The delay until the next turn in microseconds, at most `max_us`.
    pub fn next_in_us(&self, now_us: u64, max_us: u64) -> u64 {
        let store = self.store.next_us().saturating_sub(now_us).max(BUSY_TURN_US / 4);
        let query_us =
            self.resolver.wake_ns().map(|at| at.div_ceil(1_000).saturating_sub(now_us).max(100));
        let parked = (self.parked() > 0).then_some(BUSY_TURN_US);
        let young = self.young.has_pending().then_some(2 * BUSY_TURN_US);
        [query_us, parked, young].into_iter().flatten().fold(max_us.min(store), u64::min)
    }

    /// Handles a message from another director.
    pub fn handle_message(
        &mut self,
        now_us: u64,
        from: DirectorId,
        message: Message,
        out: &mut Effects,
    ) {
        let now_ms = now_us / 1_000;
        match message {
            Message::Heartbeat { incarnation, sequence, views } => {
                self.store.liveness.on_heartbeat(now_ms, from, incarnation, sequence, &views);
            }
            Message::Datagram(datagram) => {
                return self.handle_datagram(now_us, from, datagram, out);
            }
            Message::Request(request) => self.handle_request(now_us, from, request, out),
            Message::Answers { answers, .. } => {
                self.receive_answers(now_us, from, answers);
                self.poll_queries(now_us, out);
            }
            Message::Register(batch) => {
                self.young.handle_register(now_ms, from, batch, &mut out.messages);
            }
            Message::Registration(answer) => self.young.handle_reply(now_ms, from, &answer),
            Message::Store(store_message) => self.store.handle_message(now_us, from, store_message),
            Message::Summary(summary) => {
                self.observe_cookie_clock(now_ms, from, &summary);
                self.summaries.insert(from, (now_ms, summary));
            }
            Message::Vote(id, cookie, vote) => {
                self.record_vote(now_us, from, (id, cookie), vote);
                self.poll(now_us, out);
            }
            Message::GetLedger => {
                out.messages.push((from, Message::Ledger(self.cookies.ledger.copy(now_ms))));
            }
            Message::Ledger(copy) => self.merge_ledger(now_ms, from, copy, out),
            Message::Scheduling(message) => self.handle_scheduling(now_us, from, message, out),
        }
        self.collect_outputs(now_us, out);
    }

    /// Completes the next job of a disk.
    pub fn complete_write(&mut self, now_us: u64, kind: DriverKind, out: &mut Effects) {
        let jobs_in_flight = &mut self.jobs_in_flight[kind as usize];
        *jobs_in_flight = jobs_in_flight.saturating_sub(1);
        self.store.complete_write(kind, now_us);
        self.collect_outputs(now_us, out);
    }

    /// Collects the workers' commits, and the store's outgoing messages and disk writes.
    fn collect_outputs(&mut self, now_us: u64, out: &mut Effects) {
        self.answer_confirmed(now_us, out);
        self.advance_commits(now_us, out);
        self.store.drain_outbox(now_us, &mut out.messages);
        for kind in [DriverKind::Control, DriverKind::Sessions] {
            let outstanding = self.store.outstanding(kind);
            let jobs_in_flight = &mut self.jobs_in_flight[kind as usize];
            for _ in *jobs_in_flight..outstanding {
                out.writes.push(kind);
            }
            *jobs_in_flight = outstanding.max(*jobs_in_flight);
        }
    }

    fn is_change_under_way(&self, now_ms: u64) -> bool {
        let has_majority = || self.store.has_majority(&self.cluster);
        absence::is_change_under_way(&self.cluster, has_majority, || At(self, now_ms).peers())
    }

    /// Milliseconds since the last change that could have moved flows or sessions to other directors.
    fn stable_for_ms(&self, now_ms: u64) -> u64 {
        if self.is_change_under_way(now_ms) { 0 } else { now_ms.saturating_sub(self.changed_ms) }
    }

    /// Runs all periodic work. Called at least every [`TURN_US`].
    pub fn turn(&mut self, now_us: u64, out: &mut Effects) {
        let now_ms = now_us / 1_000;
        if now_us.saturating_sub(self.last_turn_us) > STALL_US {
            out.stalled = true;
            self.packets.discard();
            self.announcer.on_withdrawn(now_ms, "stalled");
            out.desired_routes = Some(DesiredLevels::default());
        }
        self.last_turn_us = now_us;
        self.protect(now_us, out);
        self.poll(now_us, out);
        self.take_opened(now_us);
        self.store.turn(now_us, &mut out.messages);
        self.young.turn(now_ms, &mut out.messages);
        if now_us >= self.due.sweep_us {
            self.due.sweep_us = now_us + TURN_US;
            self.apply_cluster_state(now_us, out);
            self.review_cookies(now_ms, out);
            self.send_heartbeats(now_us, out);
            self.sweep(now_us, out);
            self.exchange(now_us, out);
            self.run_leader_duties(now_us);
            self.announce(now_us, out);
        }
        self.collect_outputs(now_us, out);
    }

    /// Applies the latest cluster state.
    fn apply_cluster_state(&mut self, now_us: u64, out: &mut Effects) {
        let now_ms = now_us / 1_000;
        let cluster = self.store.cluster().clone();
        let membership = (cluster.membership_epoch, cluster.planned.iter().map(|p| p.id).collect());
        if self.last_membership.as_ref() != Some(&membership) {
            self.changed_ms = now_ms;
            self.last_membership = Some(membership);
        }
        let unchanged_ms =
            self.stable_for_ms(now_ms).min(self.revision_age.observe(&cluster, now_ms));
        self.packets.set_udp_ask(unchanged_ms < UDP_QUERY_PERIOD_MS);
        self.grant_ports(now_ms);
        if Arc::ptr_eq(&cluster, &self.cluster) && self.unhealthy == self.tables.health_version {
            return;
        }
        let has_ended =
            |p: &PlannedChange| !cluster.planned.iter().any(|current| current.id == p.id);
        out.planned_ended = self.cluster.planned.iter().any(has_ended);
        self.cluster = cluster;
        out.witnesses_changed = self.apply_membership(now_ms);
        let previous = Some(&*self.tables);
        let tables = build_tables(self.me, &self.cluster, self.unhealthy, now_ms, previous);
        out.tables = Some((tables.revision, tables.health_version, tables.hash));
        self.packets.fast_lane().prepare(&tables);
        self.packets.fast_lane().activate(&tables);
        self.tables = Arc::new(tables);
        self.table.removal().configure(self.tables.configured());
        self.table.flow_entries().revalidate(&self.tables);
    }

    fn sweep(&mut self, now_us: u64, out: &mut Effects) {
        let peers = At(self, now_us / 1_000).peers();
        let is_planned = self.is_change_under_way(now_us / 1_000);
        let Process { store, without, cluster, .. } = self;
        let skip_proposals = *without == Some(Without::Replication);
        self.table.shards().set_stored(store.shards_stored());
        let leads = store.shards_led();
        let context = pass::StepInputs {
            now_ms: now_us / 1_000,
            interval_ms: TURN_US / 1_000,
            cluster,
            tables: &self.tables,
            quorum: store.shards_with_quorum(),
            leads: &leads,
            peers: &|| peers.clone(),
            is_change_under_way: is_planned,
            is_stopping: false,
        };
        let requests = self.sweep_pass.step(&self.table, &context, |shard, changes| {
            out.orphans.extend(changes.iter().filter_map(|change| match change {
                SessionChange::Create(record) if self.table.copies().is_inherited(&record.key) => {
                    Some(record.incarnation)
                }
                _ => None,
            }));
            skip_proposals || store.propose(now_us, shard, changes.to_vec())
        });
        if requests.resync {
            store.resync_all(now_us);
        }
        for probe in requests.probes {
            let sent = |sent| out.sent.push(sent);
            self.packets.probe(&self.tables, now_us * 1_000, &probe, sent);
        }
    }

    /// The counters of the packet path.
    pub fn counters(&self) -> Counters {
        self.packets.counters()
    }

    /// Number of packets that wait for queries or commits.
    pub fn parked(&self) -> u32 {
        self.packets.parked() + self.packets.held()
    }

    /// Returns a count and a description for each kind of session state that remains in this process.
    pub fn remaining_state(&self) -> Vec<(u64, &'static str)> {
        let stats = self.table.stats();
        let (changes, confirming) = self.store.waiting();
        let mut remaining_state = vec![
            (u64::from(stats.sessions), "sessions"),
            (u64::from(stats.half_open), "half-open sessions"),
            (stats.unreplicated, "unreplicated sessions"),
            (u64::from(self.parked()), "waiting packets"),
            (self.resolver.unresolved() as u64, "pending queries"),
            (confirming, "queries that wait for a quorum"),
            (self.store.sessions(), "sessions in the store"),
            (changes, "changes that wait for the store"),
            (u64::from(self.sweep_pass.behind()), "sweep steps that wait for room in the store"),
            (self.young.stored(), "witness entries"),
            (self.young.queued(), "pending registrations"),
        ];
        remaining_state.retain(|(count, _)| *count > 0);
        if remaining_state.is_empty() {
            // These resources take longer to count and are never all zero while sessions exist, so count them last.
            remaining_state.extend(self.table.inspection().held_resources().named());
            remaining_state.retain(|(count, _)| *count > 0);
        }
        remaining_state
    }

    /// Updates the wall clock.
    pub fn set_unix_ms_at_zero(&mut self, unix_ms: u64) {
        self.unix_ms_at_zero = unix_ms;
        self.packets.set_unix_ms_at_zero(unix_ms);
    }

    /// Submits an operator's command through this director.
    pub fn submit_command(&mut self, now_us: u64, command: ControlCommand) {
        self.store.submit_command(now_us, command);
    }

    /// The cluster state that this process uses.
    pub fn cluster(&self) -> &Arc<ClusterState> {
        &self.cluster
    }
}
