//! Simulates the world of a run (directors, hosts and network) and runs its event loop.

mod attackers;
mod calm;
mod cookies;
pub mod coverage;
mod datagrams;
mod dead_backends;
mod disk_faults;
mod faults;
mod holders;
mod hosts;
mod lan;
mod lists;
mod lookup;
pub mod losses;
mod oracle;
mod orphans;
mod packets;
mod pair;
mod parked;
mod paths;
mod peers;
mod persistence;
mod phases;
mod placement;
mod privacy;
mod protection;
pub(crate) mod queue;
mod readiness;
mod replays;
mod router;
pub mod rules;
mod stalled_streams;
mod steady;
pub mod trace;
pub mod trace_event;
mod unanswered;
mod watch;
mod witnesses;
pub mod workload;
mod wraps;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

use holdfast_schema::cluster::DirectorId;
use holdfast_schema::format::Format;
use holdfast_schema::session::Incarnation;

use crate::director::Director;
use crate::director::batches::WriteBatches;
use crate::director::clock::Clock;
use crate::director::message::Message;
use crate::director::packets::MAX_SESSIONS;
use crate::director::process::{Effects, Miss, Process, StartParams, TURN_US};
use crate::director::store::{Disks, DriverKind};
use crate::director::young::MAX_COPIES;
use crate::plan::steady::Steady;
use crate::plan::{PacketConditions, Plan, cluster};
use crate::rng::Rng;
use attackers::Attackers;
use calm::Calm;
use cookies::Cookies;
use coverage::{Coverage, CoveragePoint};
use disk_faults::STORE_CHECK_US;
use hosts::Hosts;
use lan::Lan;
use losses::{LossCounts, LossTracker};
use oracle::Oracle;
use paths::Paths;
use peers::Peers;
use persistence::Promises;
use placement::Shards;
use queue::Queue;
use router::Router;
use rules::{Rule, Violation};
use trace::{FlowId, Trace};
use trace_event::TraceEvent;

/// The maximum time, in microseconds, that a healthy disk takes for a write.
const DISK_US: u64 = 3_000;

/// A scheduled event.
#[derive(Debug)]
enum Event {
    AtRouter(Vec<u8>),
    AtDirector(u32, Vec<u8>),
    AtClient(u32, Vec<u8>),
    AtBackend(u32, Vec<u8>),
    /// A director's workers process their receive queues.
    Work(u32),
    /// A director runs its periodic work, unless that turn has been rescheduled.
    Turn(u32, u64),
    WakeClient(u32, u64),
    WakeBackend(u32, u64),
    Message(u32, u32, Message),
    /// A disk has completed the next write of a process.
    Written(u32, u32, DriverKind),
    /// The router learns the routes that a process announces.
    Routes(u32, u32, holdfast_node_routing::announce::desired::DesiredLevels),
    /// The router notices that a process is gone.
    Withdrawn(u32, u32),
    /// BIRD, the director's BGP daemon, now announces the routes that the process asked for.
    Announced(u32, u32, holdfast_node_routing::announce::desired::DesiredLevels),
    /// The guard of a process checks for heartbeats.
    GuardCheck(u32, u32),
    /// A process checks whether its store has failed.
    StoreCheck(u32, u32),
    /// The service manager restarts a daemon that exited by itself.
    Restart(u32, u32),
    Fault(usize),
    FaultEnds(usize),
    /// An attacker sends its next packet.
    Attack(usize),
    /// A late copy of a client's packet arrives at the router.
    Replay(Vec<u8>),
    /// A director's LAN thread runs, unless that step has been rescheduled.
    LanStep(u32),
    LanFrame(u32, lan::Frame),
}

/// The complete state of a simulation.
pub struct World {
    /// The plan of the run. It is updated when the simulated operator changes a setting.
    pub plan: Plan,
    queue: Queue<Event>,
    trace: Trace<TraceEvent>,
    /// The coverage points that were reached.
    pub coverage: Coverage,
    /// The rules that were broken.
    pub violations: Vec<Violation>,
    net: Rng,
    conditions: PacketConditions,
    router: Router,
    lan: Lan,
    peers: Peers,
    datagrams: datagrams::Datagrams,
    directors: Vec<Director>,
    hosts: Hosts,
    /// Directors for which a `Work` event is scheduled.
    working: BTreeSet<u32>,
    /// The directors whose data link is down, so that their packets are lost. The key is the index of the fault.
    data_links_down: BTreeMap<usize, u32>,
    /// The client socket of each connection to a backend, keyed by that connection's two socket addresses and protocol.
    replies: BTreeMap<(u64, u64, u8), FlowId>,
    /// The initial owner of each local IP (LIP).
    owners: BTreeMap<Ipv4Addr, u32>,
    /// One LIP of each director. The router uses them as next hops for replies that are addressed to clients.
    reply_next_hops: Vec<IpAddr>,
    /// For each joining director, the sessions that were stored when it began to prepare.
    stored_at_join: BTreeMap<u32, BTreeSet<Incarnation>>,
    /// The hash of the forwarding tables for each configuration revision and backend health version. The key's last
    /// element is the control group's generation, because each generation numbers its own revisions.
    hashes: BTreeMap<(u64, u64, u32), u64>,
    /// Backends that are draining.
    draining: Vec<u32>,
    dead_backends: dead_backends::DeadBackends,
    /// The tokens whose removal a director has applied.
    revoked: BTreeSet<String>,
    healed: bool,
    /// Tracks permitted losses.
    losses: LossTracker,
    /// The protection of each connection.
    protected: protection::Connections,
    reports: protection::Reports,
    /// Checks that packets go to the right backend.
    oracle: Oracle,
    privacy: privacy::Privacy,
    arrivals: steady::Arrivals,
    /// The periods in which the directors can agree on a backend.
    calm: Calm,
    /// The backends that clients must keep because of persistence.
    promises: Promises,
    /// State for coverage points that span several events.
    paths: Paths,
    /// The simulated hosts that send SYN floods and forged segments.
    attackers: Attackers,
    /// The SYN cookies that clients have accepted, and their claims.
    cookies: Cookies,
    replay_rng: Rng,
    /// The client sockets that have had a connection. `sockets_reused` holds those that have had several.
    sockets_used: BTreeSet<FlowId>,
    sockets_reused: BTreeSet<FlowId>,
    /// The last time at which a link between directors was cut or restored, or a process was frozen or resumed, in
    /// microseconds.
    changed_us: u64,
    /// For each director, its most recent record of the session that the user asked to trace.
    watched: BTreeMap<u32, String>,
    /// The time at which the current quorum formed, in microseconds. `None` if there is no quorum.
    quorum_since_us: Option<u64>,
    /// The placement of the shards.
    shards: Shards,
    /// The total size of the store, registration and query messages. `None` unless the run measures its workload.
    message_bytes: Option<u64>,
}

impl World {
    /// Creates the world in its initial state.
    pub fn new(plan: Plan) -> World {
        let seed = plan.seed;
        let mut rng = Rng::new(seed, "world");
        let record = cluster::record(&plan);
        let drift = u64::from(plan.drift_ppm);
        let directors = (1..=plan.directors).map(|id| Director {
            id,
            clock: Clock::new(
                rng.between(1_000_000, 1_000_000_000),
                rng.between(0, 2 * drift) as i64 - drift as i64,
            ),
            disks: Disks::new(DirectorId(id), &record),
            disk_us: DISK_US,
            disk_full: false,
            disk_stalls: 0,
            disk_backlog: Vec::new(),
            disk_batches: WriteBatches::default(),
            process: None,
            frozen_since: None,
            cut_since: None,
            contact_since: 0,
            contact_periods: Vec::new(),
            list: None,
            omitted_by: BTreeSet::new(),
            is_removed: false,
            dead: false,
            max_format: if id <= plan.founding { plan.format } else { Format::NEWEST },
            routes_withdrawn: false,
            boot_count: 0,
            ended_us: BTreeMap::new(),
            stored: Vec::new(),
            memory: None,
            started_us: 0,
            turn_us: u64::MAX,
        });
        let directors = directors.collect();
        let mut world = World {
            queue: Queue::default(),
            trace: Trace::default(),
            coverage: Coverage::default(),
            violations: Vec::new(),
            net: Rng::new(seed, "packets"),
            conditions: plan.conditions,
            router: Router::new(plan.resilient, rng.draw()),
            lan: Lan::default(),
            peers: Peers::new(seed, plan.peer_us, plan.peer_lost),
            datagrams: datagrams::Datagrams::new(seed),
            hosts: Hosts::new(&plan),
            directors,
            working: BTreeSet::new(),
            data_links_down: BTreeMap::new(),
            replies: BTreeMap::new(),
            reply_next_hops: cluster::reply_next_hops(&plan, &record),
            owners: cluster::lip_owners(&record),
            stored_at_join: BTreeMap::new(),
            hashes: BTreeMap::new(),
            draining: Vec::new(),
            dead_backends: Default::default(),
            revoked: BTreeSet::new(),
            healed: false,
            losses: LossTracker::default(),
            protected: protection::Connections::default(),
            reports: protection::Reports::default(),
            privacy: privacy::Privacy::default(),
            arrivals: steady::Arrivals::default(),
            oracle: Oracle::new(&plan),
            calm: Calm::new(&plan),
            promises: Promises::default(),
            paths: Paths::default(),
            attackers: Attackers::new(seed),
            cookies: Cookies::default(),
            replay_rng: Rng::new(seed, "replays"),
            sockets_used: BTreeSet::new(),
            sockets_reused: BTreeSet::new(),
            changed_us: 0,
            watched: BTreeMap::new(),
            quorum_since_us: None,
            shards: Shards::new(seed, &record.cluster),
            message_bytes: None,
            plan,
        };
        world.trace.watch(world.plan.watch);
        world
    }

    /// Starts the directors that form the initial cluster, starts the hosts, and schedules the faults.
    fn begin(&mut self) {
        for id in 1..=self.plan.founding {
            self.start(id);
        }
        self.wake_hosts();
        for (n, planned) in self.plan.faults.iter().enumerate() {
            self.queue.at(planned.at_us, Event::Fault(n));
        }
    }

    fn record_event(&mut self, flow: Option<FlowId>, trace_event: TraceEvent) {
        self.trace.note(self.queue.now_us(), flow, trace_event);
    }

    /// The current simulated time, in microseconds.
    pub fn now_us(&self) -> u64 {
        self.queue.now_us()
    }

    /// Returns the hash of all events so far and the number of those events.
    pub fn hash(&self) -> (u64, u64) {
        self.trace.hash()
    }

    /// The permitted losses.
    pub fn permitted_losses(&self) -> &LossCounts {
        &self.losses.counts
    }

    /// Formats the last events of a flow.
    pub fn format_trace(&self, flow: Option<FlowId>) -> String {
        self.trace.format(flow)
    }

    fn director(&mut self, id: u32) -> &mut Director {
        &mut self.directors[id as usize - 1]
    }

    fn is_data_link_down(&self, id: u32) -> bool {
        self.data_links_down.values().any(|director_id| *director_id == id)
    }

    /// Starts a director's process.
    fn start(&mut self, id: u32) {
        if self.director(id).is_removed {
            return;
        }
        let round_trip_us = self.plan.peer_us.0 + self.plan.peer_us.1;
        let (now_us, workers, without) =
            (self.queue.now_us(), self.plan.workers, self.plan.without);
        let seed = Rng::new(self.plan.seed, &format!("director {id}")).draw();
        let (fast_lane, greetings) = (self.plan.fast_lane, self.plan.greetings);
        let steady = self.plan.steady;
        let second_copy = self.plan.second_copy;
        let yields_traffic = self.plan.yields_traffic;
        let director = self.director(id);
        director.boot_count += 1;
        director.dead = false;
        director.frozen_since = None;
        director.routes_withdrawn = false;
        director.contact_periods.clear();
        director.stored.clear();
        let (incarnation, unclean) = {
            let mut identity = director.disks.identity.borrow_mut();
            identity.incarnation += 1;
            (identity.incarnation, !std::mem::replace(&mut identity.clean, false))
        };
        let params = StartParams {
            me: DirectorId(id),
            incarnation,
            unclean,
            workers,
            fast_lane,
            max_sessions: steady.map_or(MAX_SESSIONS, Steady::max_sessions),
            max_copies: steady.map_or(MAX_COPIES, |steady| steady.max_sessions() / 4),
            second_copy,
            yields_traffic,
            port_blocks: steady.map(|steady| steady.size),
            round_trip_us,
            assumes_heavy_flood: !losses::Cause::SilentInFlood.applies_if(greetings),
            seed: seed.wrapping_add(u64::from(director.boot_count)),
            unix_ms_at_zero: director.clock.unix_ms_at_zero(),
            disks: director.disks.clone(),
            memory: director.memory.take(),
            max_format: director.max_format,
            without,
        };
        let process = Process::start(params, director.clock.local_us(now_us));
        let taken_over = process.taken_over;
        director.process = Some(Box::new(process));
        director.turn_us = u64::MAX;
        director.started_us = now_us;
        let boot_count = director.boot_count;
        let planned = |p: &Process| p.cluster().planned.iter().any(|p| p.director.0 == id);
        let mut serving =
            self.directors.iter().filter_map(|d| d.process.as_deref()).filter(|p| p.is_serving());
        let during_change = serving.any(planned);
        self.coverage.reach(CoveragePoint::StartInPlannedChange, u64::from(during_change));
        self.coverage.reach(CoveragePoint::InheritedSessions, taken_over as u64);
        self.queue.after(STORE_CHECK_US, Event::StoreCheck(id, boot_count));
        self.record_event(None, TraceEvent::Started(id, incarnation));
        self.update_links();
        self.oracle.parked.forget(id);
        self.start_lan_thread(id);
        self.turn_at(id, now_us);
    }

    /// Processes one event. Returns false if no event is due before `until_us`.
    fn step(&mut self, until_us: u64) -> bool {
        let Some(event) = self.queue.next(until_us) else { return false };
        match event {
            Event::AtRouter(packet) => self.at_router(packet),
            Event::AtDirector(id, packet) => self.at_director(id, packet),
            Event::AtClient(n, packet) => self.at_client(n, &packet),
            Event::AtBackend(n, packet) => self.at_backend(n, &packet),
            Event::Work(id) => self.work(id),
            Event::Turn(id, at_us) => self.turn(id, at_us),
            Event::WakeClient(n, wake) => self.wake_client(n, wake),
            Event::WakeBackend(n, wake) => self.wake_backend(n, wake),
            Event::Message(from, to, message) => self.deliver(from, to, message),
            Event::Written(id, boot_count, kind) => self.complete_write(id, boot_count, kind),
            Event::Routes(id, boot_count, desired_routes) => {
                self.learn_routes(id, boot_count, desired_routes)
            }
            Event::Withdrawn(id, boot_count) => self.withdraw_routes(id, boot_count),
            Event::Announced(id, boot_count, desired_routes) => {
                let director = self.director(id);
                if director.boot_count == boot_count
                    && let Some(process) = &mut director.process
                {
                    process.announcer.set_announced(desired_routes);
                }
            }
            Event::GuardCheck(id, boot_count) => self.check_guard(id, boot_count),
            Event::StoreCheck(id, boot_count) => self.check_store(id, boot_count),
            Event::Restart(id, boot_count) => self.retry_start(id, boot_count),
            Event::Fault(n) => self.begin_fault(n),
            Event::FaultEnds(n) => self.end_fault(n),
            Event::Attack(n) => self.attack(n),
            Event::Replay(packet) => self.replay(packet),
            Event::LanStep(id) => self.step_lan_thread(id),
            Event::LanFrame(id, frame) => self.receive_lan_frame(id, frame),
        }
        true
    }

    /// Schedules a director's turn at `at_us`, unless an earlier turn is already scheduled.
    fn turn_at(&mut self, id: u32, at_us: u64) {
        let director = self.director(id);
        if at_us < director.turn_us {
            director.turn_us = at_us;
            self.queue.at(at_us, Event::Turn(id, at_us));
        }
    }

    /// Runs a director's periodic work.
    fn turn(&mut self, id: u32, at_us: u64) {
        let now_us = self.queue.now_us();
        if self.director(id).turn_us != at_us {
            return;
        }
        let is_idle = self.healed && self.hosts.all_closed();
        let cut = !self.healed && self.director(id).cut_since.is_some();
        let unhealthy = dead_backends::unhealthy_bits(&self.plan, id, now_us);
        let director = self.director(id);
        director.turn_us = u64::MAX;
        if !director.is_running() {
            return;
        }
        let local_us = director.clock.local_us(now_us);
        let Some(process) = &mut director.process else { return };
        let mut effects = Effects::default();
        process.unhealthy = unhealthy;
        process.list.clone_from(&director.list);
        process.turn(local_us, &mut effects);
        let max_us = if is_idle { 5 * TURN_US } else { TURN_US };
        let next_us = process.next_in_us(local_us, max_us);
        self.apply_effects(id, effects);
        self.note_quorum(Some(id));
        if cut && self.plan.steady.is_none() {
            self.permit_stranded(id);
        }
        self.trace_watched(id);
        self.turn_at(id, now_us + next_us);
    }

    /// Brings a director's next turn forward if the last event created urgent work.
    fn advance_turn(&mut self, id: u32) {
        let now_us = self.queue.now_us();
        let director = self.director(id);
        let local_us = director.clock.local_us(now_us);
        if let Some(process) = &director.process {
            let next_us = process.next_in_us(local_us, TURN_US);
            self.turn_at(id, now_us + next_us);
        }
    }

    /// Delivers a message to a director.
    fn deliver(&mut self, from: u32, to: u32, message: Message) {
        let now_us = self.queue.now_us();
        if let Some(name) = message.trace_name() {
            self.record_event(None, TraceEvent::Message(from, to, name));
        }
        let director = self.director(to);
        if director.dead {
            return;
        }
        if director.frozen_since.is_some() {
            // The message waits in the socket until the process resumes, which it never does with steady traffic.
            if self.plan.steady.is_none() {
                self.queue.after(50_000, Event::Message(from, to, message));
            }
            return;
        }
        let (local_us, max_format) = (director.clock.local_us(now_us), director.max_format);
        if self.refuse_removed(from, to) {
            return;
        }
        let connection = u64::from(self.director(from).boot_count) + self.peers.breaks(from, to);
        let Some(process) = &mut self.director(to).process else { return };
        if matches!(message, Message::Store(_)) {
            process.store.note_connection(DirectorId(from), connection);
        }
        if max_format < Format::NEWEST && message.required_format() > max_format {
            let description = format!(
                "director {to} reads formats up to {max_format}, but received format {} from director {from}",
                message.required_format()
            );
            return self.violate(Rule::Readable, description, None);
        }
        let mut effects = Effects::default();
        let is_probe = message.is_probe();
        process.handle_message(local_us, DirectorId(from), message, &mut effects);
        self.apply_effects(to, effects);
        if !is_probe {
            self.advance_turn(to);
        }
    }

    /// Completes the next disk write of a process.
    fn complete_write(&mut self, id: u32, boot_count: u32, kind: DriverKind) {
        let now_us = self.queue.now_us();
        let director = self.director(id);
        if director.boot_count != boot_count || director.dead {
            return;
        }
        if director.frozen_since.is_some() {
            self.queue.after(50_000, Event::Written(id, boot_count, kind));
            return;
        }
        if director.disk_stalls > 0 {
            director.disk_backlog.push((boot_count, kind));
            return;
        }
        let local_us = director.clock.local_us(now_us);
        let Some(process) = &mut director.process else { return };
        let mut effects = Effects::default();
        process.complete_write(local_us, kind, &mut effects);
        self.apply_effects(id, effects);
        self.advance_turn(id);
    }

    /// Carries out the outputs of a process, such as packets, messages, disk writes and route changes.
    fn apply_effects(&mut self, id: u32, effects: Effects) {
        let now_us = self.queue.now_us();
        for claim in effects.claims {
            self.note_claim(id, claim);
        }
        if let Some(protection) = effects.protection {
            self.note_report(id, protection);
        }
        for sent in effects.sent {
            self.handle_outcome(id, sent);
        }
        for (to, message) in effects.messages {
            if let Some(bytes) = &mut self.message_bytes {
                *bytes += message.session_bytes() as u64;
            }
            if matches!(message, Message::Datagram(_)) {
                self.send_datagram(id, to.0, message);
                continue;
            }
            let in_flight = self.peers.send(now_us, id, to.0, message);
            if let Some((at_us, from, to, message)) = in_flight {
                self.queue.at(at_us, Event::Message(from, to, message));
            }
        }
        for kind in effects.writes {
            let director = self.director(id);
            let (boot_count, max_us) = (director.boot_count, director.disk_us);
            let takes_us = self.net.between(50, max_us);
            let at_us = self.director(id).disk_batches.done_at(now_us, takes_us);
            self.queue.at(at_us, Event::Written(id, boot_count, kind));
        }
        self.coverage.reach(CoveragePoint::PlannedChange, u64::from(effects.planned_ended));
        self.note_orphans(id, &effects.orphans);
        if effects.witnesses_changed {
            self.coverage.reach(CoveragePoint::WitnessChange, 1);
        }
        if effects.stalled {
            self.coverage.reach(CoveragePoint::Stalled, 1);
            self.oracle.parked.forget(id);
            self.record_event(None, TraceEvent::Stalled(id));
        }
        if let Some(desired_routes) = effects.desired_routes {
            let boot_count = self.director(id).boot_count;
            let router_us = self.net.between(2_000, 30_000);
            let announced_us = self.net.between(1_000, 20_000);
            self.queue.after(router_us, Event::Routes(id, boot_count, desired_routes));
            self.queue.after(announced_us, Event::Announced(id, boot_count, desired_routes));
        }
        if let Some(stage) = effects.stage {
            self.record_event(None, TraceEvent::Stage(id, stage));
            self.coverage.reach(CoveragePoint::Drained, u64::from(stage == "drained"));
            self.check_readiness(id, stage);
        }
        if let Some((revision, health, hash)) = effects.tables {
            self.note_placement(id);
            let cluster = self.director(id).process.as_ref().map(|p| p.cluster());
            let key = (revision, health, cluster.map_or(0, |c| c.control.generation));
            let first = *self.hashes.entry(key).or_insert(hash);
            if first != hash {
                let description =
                    format!("director {id} has different tables for revision {revision}");
                self.violate(Rule::SameTables, description, None);
            }
        }
        for miss in effects.misses {
            let point = match miss {
                Miss::Found => CoveragePoint::MissFound,
                Miss::FoundOutsideShard => CoveragePoint::FetchedOutsideShard,
                Miss::SynFound => CoveragePoint::RetransmittedSynFound,
                Miss::Denied => CoveragePoint::MissDenied,
                Miss::Unknown => CoveragePoint::AuthorityWithheld,
                Miss::MemberDown => CoveragePoint::DownNotDenied,
            };
            self.coverage.reach(point, 1);
        }
    }

    /// Lets the router learn the routes that a process announces.
    fn learn_routes(
        &mut self,
        id: u32,
        boot_count: u32,
        desired_routes: holdfast_node_routing::announce::desired::DesiredLevels,
    ) {
        let vip = self.plan.forwarding.tcp().ip();
        let director = self.director(id);
        if director.boot_count != boot_count || director.dead {
            return;
        }
        let Some(process) = &director.process else { return };
        // Skip this update if a later update has superseded it.
        if process.announcer.desired_routes() != desired_routes {
            return;
        }
        let routes = desired_routes.routes(process.cluster(), DirectorId(id), &BTreeSet::new());
        let metric = routes.get(&vip).copied();
        let stage = process.announcer.stage().clone();
        self.router.learn(id, routes);
        self.wake_lan_thread(id, 0);
        self.check_announcement(id, metric, &stage);
        self.record_event(None, TraceEvent::Announces(id, metric));
    }

    /// Removes a director's routes from the router, because the director's process has died or its guard has withdrawn
    /// the routes.
    fn withdraw_routes(&mut self, id: u32, boot_count: u32) {
        let director = self.director(id);
        if director.boot_count != boot_count {
            return;
        }
        self.router.forget(id);
        self.send_farewell(id);
        self.record_event(None, TraceEvent::Announces(id, None));
    }
}
