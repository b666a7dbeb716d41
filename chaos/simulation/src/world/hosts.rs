//! Drives the simulated client and backend hosts, and checks their events against the simulation's rules. A *flow*
//! is identified by its client's socket address.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use holdfast_schema::config::ClientAddress;
use holdfast_schema::flow::Protocol;

use super::coverage::CoveragePoint;
use super::rules::Rule;
use super::trace_event::{Location, TraceEvent};
use super::wraps::Wraps;
use super::{Event, World};
use crate::director::frame;
use crate::endpoint::dialogue::Volume;
use crate::endpoint::plan::Kind;
use crate::endpoint::segment::Flags;
use crate::endpoint::{
    self, Backend, BackendConfig, Client, ClientPlan, ConnectionId, EventKind, PlanParams, Target,
    TcpConfig, Transport,
};
use crate::plan::{Plan, cluster, forwarding};
use crate::rng::Rng;

/// A client or a backend, and its next wake-up time.
struct Host<H> {
    host: H,
    wake_us: Option<u64>,
}

/// All client and backend hosts of a run.
pub(super) struct Hosts {
    clients: Vec<Host<Client>>,
    backends: Vec<Host<Backend>>,
    /// Decides which connections get sequence numbers that wrap soon.
    pub(super) wraps: Wraps,
}

/// Returns the client's socket if the event is from a client.
fn client_socket(location: Location, event: &endpoint::Event) -> Option<SocketAddr> {
    matches!(location, Location::Client(_)).then_some(event.local)
}

fn tcp_config() -> TcpConfig {
    TcpConfig {
        retransmit_max_us: 2_000_000,
        give_up_syn_us: 30_000_000,
        give_up_us: 30_000_000,
        time_wait_us: 60_000_000,
        ..TcpConfig::default()
    }
}

fn start_backend(plan: &Plan, n: u32, seed: u64) -> Host<Backend> {
    let at = plan.forwarding.service_address(n);
    let config = BackendConfig {
        identity: n + 1,
        address: at.ip(),
        tcp_ports: vec![at.port()],
        udp_ports: vec![at.port()],
        tcp: tcp_config(),
        expects_address: plan.client_address == ClientAddress::Toa,
        greets: plan.greetings,
        keep_alive_us: plan.steady.map_or(0, |steady| steady.keep_alive_us()),
        expects_header: plan.client_address == ClientAddress::ProxyV2,
    };
    Host { host: Backend::new(config, seed), wake_us: None }
}

impl Hosts {
    pub(super) fn new(plan: &Plan) -> Hosts {
        let target = |address, transport, idle_ms: u32| Target {
            address,
            transport,
            idle_timeout_us: u64::from(idle_ms) * 1_000,
        };
        // Draw fewer UDP flows than TCP connections.
        let tcp_target = target(plan.forwarding.tcp(), Transport::Tcp, plan.idle_timeout_ms);
        let udp_target = target(plan.udp_listener(), Transport::Udp, plan.udp_idle_timeout_ms);
        let targets = vec![tcp_target, tcp_target, tcp_target, tcp_target, udp_target];
        let mut rng = Rng::new(plan.seed, "hosts");
        let clients = (0..plan.scheduling.clients).map(|n| {
            let each = plan.connections / plan.scheduling.clients;
            let params = PlanParams {
                address: plan.forwarding.client(n),
                targets: targets.clone(),
                connections: each,
                first_id: u64::from(1 + n * each),
                begin_us: (plan.clients_from_us, plan.heal_us),
                tcp: tcp_config(),
                stall_timeout_us: plan.stall_timeout_us(),
            };
            let mut drawn = ClientPlan::draw(&params, rng.draw());
            drawn.connections.retain(|connection| plan.reuses_ports || connection.after.is_none());
            if let Some(steady) = plan.steady {
                drawn.connections = steady.connections(plan, n, &mut rng);
                drawn.stall_timeout_us = steady.keep_alive_us() + super::steady::STALL_US;
            }
            for connection in &mut drawn.connections {
                if plan.idle_clients && connection.kind != Kind::Udp {
                    let pause_us = u64::from(plan.idle_timeout_ms) * 750;
                    (connection.pause_us, connection.dialogue.requests) = ((pause_us, pause_us), 1);
                }
            }
            drawn.awaits_greeting = plan.greetings;
            if plan.huge_transfers {
                let volume = [Volume::HugeUp, Volume::HugeDown, Volume::HugeBoth][n as usize % 3];
                let id = ConnectionId(u64::from(1 + plan.connections + n));
                let start_us = plan.clients_from_us + 1_000_000;
                drawn.add_huge(id, volume, plan.forwarding.tcp(), start_us, &mut rng);
            }
            Host { host: Client::new(drawn, rng.draw()), wake_us: None }
        });
        let clients = clients.collect();
        let backends = (0..plan.backends).map(|n| start_backend(plan, n, rng.draw()));
        let wraps = Wraps::new(Rng::new(plan.seed, "wraps").draw());
        Hosts { clients, backends: backends.collect(), wraps }
    }

    /// Makes a backend forget all its connections.
    pub(super) fn wipe_backend(&mut self, plan: &Plan, n: u32) {
        self.backends[n as usize] = start_backend(plan, n, Rng::new(plan.seed, "reboot").draw());
    }

    /// Whether all client connections have ended.
    pub(super) fn all_closed(&self) -> bool {
        self.clients.iter().all(|client| client.host.all_closed())
    }

    /// The local sockets of the clients' open connections.
    pub(super) fn sockets(&self) -> BTreeSet<SocketAddr> {
        let open = self.clients.iter().flat_map(|client| client.host.open());
        open.map(|connection| connection.local).collect()
    }

    /// Returns the ID and client socket of each TCP connection that its client considers established.
    pub(super) fn established(&self) -> Vec<(ConnectionId, SocketAddr)> {
        let open = self.clients.iter().flat_map(|client| client.host.open());
        let established = open.filter(|connection| connection.state == "ESTABLISHED");
        established.filter_map(|connection| Some((connection.id?, connection.local))).collect()
    }

    /// The clients' open connections, each with a description.
    pub(super) fn open(&self) -> Vec<(SocketAddr, String)> {
        let open = self.clients.iter().flat_map(|client| client.host.open());
        open.map(|c| (c.local, format!("{} to {} is {}", c.local, c.remote, c.state))).collect()
    }

    /// Counts the data streams (one per direction of a connection) that advanced past 4 GiB and then closed cleanly.
    pub(super) fn past_4_gib(&self) -> u64 {
        self.clients.iter().map(|client| client.host.summary().past_4_gib).sum()
    }

    /// Returns the number of connections that were started and the number that were established.
    pub(super) fn counts(&self) -> (u64, u64) {
        self.clients
            .iter()
            .map(|client| client.host.summary())
            .fold((0, 0), |sum, summary| (sum.0 + summary.opened, sum.1 + summary.connected))
    }
}

impl World {
    /// Starts all clients.
    pub(super) fn wake_hosts(&mut self) {
        for n in 0..self.hosts.clients.len() as u32 {
            self.wake_client(n, 0);
        }
    }

    /// Makes all clients finish their exchanges with the backends and close their connections.
    pub(super) fn finish_clients(&mut self) {
        let now_us = self.queue.now_us();
        for n in 0..self.hosts.clients.len() {
            self.hosts.clients[n].host.finish(now_us);
            self.handle_client_output(n as u32, Vec::new(), Vec::new());
        }
    }

    pub(super) fn at_client(&mut self, n: u32, packet: &[u8]) {
        let now_us = self.queue.now_us();
        let Some(client) = self.hosts.clients.get_mut(n as usize) else { return };
        let mut out = Vec::new();
        client.host.packet(now_us, packet, &mut out);
        let events = client.host.drain_events();
        let connected = events.iter().find(|event| event.kind == EventKind::Connected);
        if let Some(flow) = connected.map(|event| forwarding::encode_socket(event.local)) {
            self.note_handshake(flow, packet);
            self.note_served();
            if !self.has_cookie(flow) {
                self.check_second_copy(flow);
            }
        }
        self.handle_client_output(n, out, events);
    }

    pub(super) fn wake_client(&mut self, n: u32, wake_us: u64) {
        let now_us = self.queue.now_us();
        let client = &mut self.hosts.clients[n as usize];
        if client.wake_us.is_some_and(|at| at != wake_us) {
            return; // A packet has since changed the wake-up time.
        }
        client.wake_us = None;
        let mut out = Vec::new();
        client.host.tick(now_us, &mut out);
        let events = client.host.drain_events();
        self.handle_client_output(n, out, events);
    }

    fn handle_client_output(&mut self, n: u32, out: Vec<Vec<u8>>, events: Vec<endpoint::Event>) {
        let client = &mut self.hosts.clients[n as usize];
        let next_us = client.host.next_us();
        if let Some(at_us) = next_us.filter(|at| client.wake_us.is_none_or(|wake| *at < wake)) {
            client.wake_us = Some(at_us);
            self.queue.at(at_us, Event::WakeClient(n, at_us));
        }
        for packet in out.iter() {
            self.plan_replay(packet);
        }
        self.send_from_host(out);
        for event in events {
            self.note_steady(forwarding::encode_socket(event.local), &event.kind);
            self.check_host_event(Location::Client(n), event);
        }
    }

    pub(super) fn at_backend(&mut self, n: u32, packet: &[u8]) {
        let now_us = self.queue.now_us();
        let is_flood = |flow| {
            cluster::is_attacker(forwarding::canonical_ip(
                self.plan.forwarding.client_socket(flow).ip(),
            ))
        };
        if frame::flags(packet).is_none() && self.flow_of(packet).is_some_and(is_flood) {
            return; // The service ignores a flood's datagrams.
        }
        if self.dead_backends.off.contains(&n) {
            return;
        }
        let may_wrap = self.may_wrap(n, packet);
        let attacker =
            frame::tuple(packet).is_some_and(|(src, ..)| cluster::is_attacker(*src.ip()));
        let Some(backend) = self.hosts.backends.get_mut(n as usize) else { return };
        backend.host.set_may_wrap(may_wrap);
        backend.host.set_keeps_state(!attacker);
        let mut out = Vec::new();
        let connected = backend.host.summary().connected;
        backend.host.packet(now_us, packet, &mut out);
        if backend.host.summary().connected > connected {
            self.check_backend_connection(n, packet);
            self.note_accepted_client(n, packet);
            self.losses.accepted.extend(self.flow_of(packet));
            // The client of a SYN cookie connects before any session exists.
            if let Some(flow) = self.flow_of(packet).filter(|flow| self.has_cookie(*flow)) {
                self.check_second_copy(flow);
            }
        }
        self.handle_backend_output(n, out);
    }

    pub(super) fn wake_backend(&mut self, n: u32, wake_us: u64) {
        let now_us = self.queue.now_us();
        let backend = &mut self.hosts.backends[n as usize];
        if backend.wake_us.is_some_and(|at| at != wake_us) {
            return;
        }
        backend.wake_us = None;
        let mut out = Vec::new();
        backend.host.tick(now_us, &mut out);
        self.handle_backend_output(n, out);
    }

    fn handle_backend_output(&mut self, n: u32, out: Vec<Vec<u8>>) {
        let backend = &mut self.hosts.backends[n as usize];
        let events = backend.host.drain_events();
        let next_us = backend.host.next_us();
        if let Some(at_us) = next_us.filter(|at| backend.wake_us.is_none_or(|wake| *at < wake)) {
            backend.wake_us = Some(at_us);
            self.queue.at(at_us, Event::WakeBackend(n, at_us));
        }
        for packet in out.iter() {
            self.note_backend_packet(n, packet);
        }
        for packet in out.iter() {
            self.note_intended_client(n, packet);
        }
        self.send_from_host(out);
        for event in events {
            self.check_host_event(Location::Backend(n), event);
        }
    }

    /// Checks an event from a host against the rules.
    fn check_host_event(&mut self, location: Location, event: endpoint::Event) {
        let flow = match client_socket(location, &event) {
            Some(client) => Some(forwarding::encode_socket(client)),
            // The backend may see a director's local IP (LIP) and port as its peer. Directors reuse these sockets, so
            // such a socket identifies only its latest client. Prefer the connection ID that the backend has read.
            None => event.connection.and_then(|id| self.losses.flow_of(id)).or_else(|| {
                let (remote, local) = (
                    forwarding::encode_socket(event.remote),
                    forwarding::encode_socket(event.local),
                );
                if cluster::is_client(forwarding::canonical_ip(event.remote.ip())) {
                    Some(remote)
                } else {
                    self.replies.get(&(remote, local, Protocol::Tcp.number())).copied()
                }
            }),
        };
        if !matches!(event.kind, EventKind::Delivered { .. }) {
            self.record_event(flow, TraceEvent::Endpoint(location, format!("{:?}", event.kind)));
        }
        // Ignore an attacker's packets that reach a backend. During a SYN flood, all modes except full NAT forward ACKs
        // by hash, including the attacker's ACKs.
        let is_stray = matches!(event.kind, EventKind::Misrouted(_))
            && cluster::is_attacker(forwarding::canonical_ip(event.remote.ip()));
        if is_stray || self.attackers.caused(&event.kind, self.plan.forwarding.mode) {
            return;
        }
        // A SYN on an existing connection is harmless and has two possible causes. If two directors saw the client's
        // SYN, two backends send a SYN-ACK and the client keeps the first one. If a backend missed the end of an
        // earlier connection, the backend replies to the new SYN with a challenge ACK.
        if matches!(event.kind, EventKind::SynOnLiving { .. }) {
            return;
        }
        if event.kind == EventKind::Opened
            && let (Location::Client(_), Some(flow)) = (location, flow)
        {
            self.losses.begin(flow, event.connection);
            self.dead_backends.begin(flow);
            self.paths.begin(flow);
            self.protected.begin(flow);
            if !self.sockets_used.insert(flow) {
                self.sockets_reused.insert(flow);
                let lingers = self.has_lingering_session(flow);
                self.coverage.reach(CoveragePoint::KeyReused, u64::from(lingers));
            }
        }
        // A late segment of this socket's earlier connection reached an endpoint of the next connection. TCP tolerates
        // such segments. If the segment does harm, the endpoint reports the harm as another event.
        let reused = flow.is_some_and(|flow| self.sockets_reused.contains(&flow));
        if reused && matches!(event.kind, EventKind::Misrouted(_)) {
            return;
        }
        // A director sent a bare ACK to learn a backend's sequence number, but the backend has no such connection
        // because the SYN was lost.
        if let (EventKind::Misrouted(stray), Some(flow)) = (&event.kind, flow)
            && (stray.flags, stray.data) == (Flags::ACK, 0)
            && let Location::Backend(backend) = location
            && self.oracle.was_offered(flow, backend, stray.seq)
        {
            return;
        }
        // A UDP flow may change its backend if no director had its session. The flow is then treated as new and is
        // assigned a backend again.
        let moves = match event.kind {
            EventKind::BackendChanged { .. } => true,
            EventKind::Misrouted(stray) => stray.flags.0 == 0,
            _ => false,
        };
        if moves && flow.is_some_and(|flow| self.oracle.has_moved(flow)) {
            return;
        }
        let ends = event.kind.loss().is_some() || matches!(event.kind, EventKind::Misrouted(_));
        if ends && flow.is_some_and(|flow| self.dead_backends.is_doomed(flow)) {
            return;
        }
        if !event.kind.is_fault() {
            // A reset does not harm a client that has the whole response. Record it anyway, because the backend may
            // still await an ACK and report a loss later.
            if let (Location::Client(_), EventKind::Reset { .. }, Some(flow)) =
                (location, &event.kind, flow)
            {
                self.losses.note_late_reset(flow, event.connection, self.is_known(flow));
            }
            return;
        }
        if let (Some(flow), Some(loss)) = (flow, event.kind.loss())
            && self.permits_loss(location, flow, event.connection, loss)
        {
            return;
        }
        let rule = match event.kind {
            EventKind::Reset { .. } | EventKind::Refused => Rule::NoReset,
            EventKind::TimedOut { living: true } | EventKind::Stalled => Rule::WithoutLeader,
            EventKind::TimedOut { living: false } => Rule::Liveness,
            EventKind::CrossTalk { .. } => Rule::OwnData,
            _ => Rule::OneBackend,
        };
        self.violate(rule, format!("{location}: {event}"), flow);
    }
}
