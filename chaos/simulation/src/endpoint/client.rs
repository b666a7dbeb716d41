//! Simulates a client host, which opens the connections that its plan lists and validates the responses.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use super::datagram::Datagram;
use super::dialogue::{Ending, GREETING};
use super::event::{ConnectionId, Event, EventKind, OpenConnection, Summary};
use super::exchange::Exchange;
use super::history::{ConnectionHistory, Sockets};
use super::log::Log;
use super::packet::{self, Damage, Packet};
use super::plan::{ClientPlan, ConnectionPlan, Kind};
use super::segment::Segment;
use super::tcp::{Signal, State, Tcp};
use super::udp::{Flow, FlowStatus};
use crate::rng::Rng;

/// A TCP connection and the state of its dialogue.
struct Connection {
    plan: ConnectionPlan,
    tcp: Tcp,
    exchange: Exchange,
    /// The time at which the next request will be sent.
    request_at_us: Option<u64>,
    /// The time at which the client will send its FIN, if the close is scheduled.
    close_at_us: Option<u64>,
    /// The time at which the connection counts as stalled unless it makes progress.
    deadline_us: u64,
    ended: bool,
    silent: bool,
}

impl Connection {
    fn next_us(&self) -> Option<u64> {
        if self.silent {
            return None;
        }
        let stalls = (!self.ended).then_some(self.deadline_us);
        [self.tcp.next_us(), self.request_at_us, self.close_at_us, stalls]
            .into_iter()
            .flatten()
            .min()
    }
}

/// How a connection ended, for the summary.
#[derive(Clone, Copy)]
enum End {
    Closed,
    Intended,
    Reset,
    TimedOut,
}

/// A client host.
pub struct Client {
    plan: ClientPlan,
    rng: Rng,
    /// Planned connections that have not been opened yet.
    waiting: Vec<ConnectionPlan>,
    connections: BTreeMap<Sockets, Connection>,
    flows: BTreeMap<Sockets, Flow>,
    history: ConnectionHistory,
    log: Log,
    summary: Summary,
    finishing: bool,
}

impl Client {
    /// Creates a host that follows `plan`. `seed` decides the choices that the plan leaves open.
    #[must_use]
    pub fn new(plan: ClientPlan, seed: u64) -> Client {
        Client {
            waiting: plan.connections.clone(),
            rng: Rng::new(seed, "client"),
            plan,
            connections: BTreeMap::new(),
            flows: BTreeMap::new(),
            history: ConnectionHistory::default(),
            log: Log::default(),
            summary: Summary::default(),
            finishing: false,
        }
    }

    /// Handles an IP packet. Call [`Client::next_us`] afterwards.
    pub fn packet(&mut self, now_us: u64, bytes: &[u8], out: &mut Vec<Vec<u8>>) {
        if let Err(damage) = self.handle_packet(now_us, bytes, out) {
            let unknown = SocketAddr::new(self.plan.address, 0);
            self.log.note(now_us, None, (unknown, unknown), EventKind::Damaged(damage));
        }
    }

    fn handle_packet(
        &mut self,
        now_us: u64,
        bytes: &[u8],
        out: &mut Vec<Vec<u8>>,
    ) -> Result<(), Damage> {
        if bytes.len() > usize::from(self.plan.tcp.mtu) {
            return Err(Damage::TooBig);
        }
        let ip = Packet::parse(bytes)?;
        match ip.protocol {
            packet::TCP => self.segment(now_us, &Segment::parse(&ip)?, out),
            packet::UDP => self.datagram(now_us, &Datagram::parse(&ip)?),
            packet::ICMP | packet::ICMP6 => {
                let [icmp_type, code, ..] = *ip.payload else { return Err(Damage::Length) };
                let sockets = (SocketAddr::new(ip.dst, 0), SocketAddr::new(ip.src, 0));
                self.log.note(now_us, None, sockets, EventKind::Icmp { icmp_type, code });
            }
            _ => return Err(Damage::Protocol),
        }
        Ok(())
    }

    fn segment(&mut self, now_us: u64, segment: &Segment<'_>, out: &mut Vec<Vec<u8>>) {
        let sockets = (segment.dst, segment.src);
        if segment.dst.ip() != self.plan.address {
            self.log.note(now_us, None, sockets, EventKind::NotMine);
            return;
        }
        let Some(connection) = self.connections.get_mut(&sockets) else {
            let (id, kind) = self.history.classify(segment);
            self.log.note(now_us, id, sockets, kind);
            out.extend(segment.reset_reply().map(|reset| reset.encode(&[])));
            return;
        };
        if !connection.silent {
            connection.tcp.receive(now_us, segment, out);
            self.process(now_us, sockets, out);
        }
    }

    fn datagram(&mut self, now_us: u64, datagram: &Datagram<'_>) {
        let sockets = (datagram.dst, datagram.src);
        let Some(flow) = self.flows.get_mut(&sockets) else {
            // Ended flows stay in the map, so this client never had this flow.
            self.log.note(now_us, None, sockets, EventKind::NotMine);
            return;
        };
        let id = flow.id();
        if flow.finished {
            return;
        }
        let pause_us = if self.finishing {
            0
        } else {
            self.rng.between(flow.plan.pause_us.0, flow.plan.pause_us.1)
        };
        let (log, summary) = (&mut self.log, &mut self.summary);
        let first = !flow.answered();
        let status = flow.receive(now_us, datagram.payload, pause_us, &mut |kind| {
            summary.delivered += u64::from(matches!(kind, EventKind::Delivered { .. }));
            log.note(now_us, Some(id), sockets, kind);
        });
        if first && flow.answered() {
            summary.connected += 1;
            log.note(now_us, Some(id), sockets, EventKind::Connected);
        }
        self.end_flow(now_us, sockets, status);
    }

    fn end_flow(&mut self, now_us: u64, sockets: Sockets, status: FlowStatus) {
        let Some(flow) = self.flows.get_mut(&sockets) else { return };
        let (count, kind) = match status {
            FlowStatus::Active => return,
            FlowStatus::Closed => (&mut self.summary.closed, EventKind::Closed),
            FlowStatus::TimedOut => {
                (&mut self.summary.timed_out, EventKind::TimedOut { living: true })
            }
        };
        *count += 1;
        flow.finished = true;
        self.log.note(now_us, Some(flow.id()), sockets, kind);
    }

    /// Runs the timers that are due and returns the time of the next one.
    pub fn tick(&mut self, now_us: u64, out: &mut Vec<Vec<u8>>) -> Option<u64> {
        self.open_due(now_us, out);
        let due: Vec<Sockets> = self
            .connections
            .iter()
            .filter(|(_, connection)| connection.next_us().is_some_and(|at_us| at_us <= now_us))
            .map(|(sockets, _)| *sockets)
            .collect();
        for sockets in due {
            self.connection_due(now_us, sockets, out);
        }
        let mut statuses = Vec::new();
        for (sockets, flow) in &mut self.flows {
            if flow.next_us().is_some_and(|at_us| at_us <= now_us) {
                let (log, id) = (&mut self.log, flow.id());
                let mut note = |kind| log.note(now_us, Some(id), *sockets, kind);
                statuses.push((*sockets, flow.tick(now_us, out, &mut note)));
            }
        }
        for (sockets, status) in statuses {
            self.end_flow(now_us, sockets, status);
        }
        self.next_us()
    }

    /// The time at which [`Client::tick`] must be called next.
    #[must_use]
    pub fn next_us(&self) -> Option<u64> {
        let waiting =
            self.waiting.iter().filter(|plan| plan.after.is_none()).map(|plan| plan.start_us);
        let connections = self.connections.values().filter_map(Connection::next_us);
        let flows = self.flows.values().filter_map(Flow::next_us);
        waiting.chain(connections).chain(flows).min()
    }

    fn open_due(&mut self, now_us: u64, out: &mut Vec<Vec<u8>>) {
        let due = |plan: &mut ConnectionPlan| plan.after.is_none() && plan.start_us <= now_us;
        let due: Vec<ConnectionPlan> = self.waiting.extract_if(.., due).collect();
        for plan in due {
            let (id, sockets) = (plan.dialogue.id, (plan.dialogue.client, plan.target));
            self.summary.opened += 1;
            self.log.note(now_us, Some(id), sockets, EventKind::Opened);
            if plan.kind == Kind::Udp {
                let mut flow = Flow::new(plan, &self.plan.tcp, now_us);
                let _ = flow.tick(now_us, out, &mut |_| {});
                self.flows.insert(sockets, flow);
                continue;
            }
            let mut tcp = Tcp::connect(&self.plan.tcp, sockets, plan.isn, now_us, out);
            let (up, down) = plan.dialogue.volume.strides();
            tcp.set_strides(up, down);
            for _ in 1..plan.syn_copies {
                tcp.repeat_syn(out);
            }
            if plan.forges_address {
                tcp.forge(SocketAddr::new(self.plan.address, plan.dialogue.client.port() ^ 1));
            }
            let greeting = if self.plan.awaits_greeting { GREETING } else { &[] };
            let half_open = plan.kind == Kind::HalfOpen;
            let connection = Connection {
                exchange: Exchange::new(plan.dialogue).expecting(greeting),
                tcp,
                request_at_us: None,
                close_at_us: None,
                deadline_us: now_us + self.plan.stall_timeout_us + self.plan.tcp.give_up_syn_us,
                ended: half_open,
                silent: half_open,
                plan,
            };
            self.connections.insert(sockets, connection);
            if half_open {
                self.summary.intended += 1;
                self.log.note(now_us, Some(id), sockets, EventKind::Vanished);
            }
        }
    }

    fn connection_due(&mut self, now_us: u64, sockets: Sockets, out: &mut Vec<Vec<u8>>) {
        let Some(connection) = self.connections.get_mut(&sockets) else { return };
        connection.tcp.tick(now_us, out);
        if connection.request_at_us.is_some_and(|at_us| at_us <= now_us) {
            connection.request_at_us = None;
            connection.deadline_us = now_us + self.plan.stall_timeout_us;
            let request = connection.exchange.next_request();
            connection.tcp.write(&request);
            if connection.exchange.all_sent() {
                match connection.plan.dialogue.ending {
                    Ending::HalfClose => connection.close_at_us = Some(now_us),
                    Ending::Simultaneous => {
                        connection.close_at_us = Some(now_us + self.rng.below(3_000));
                    }
                    _ => {}
                }
            }
        }
        if connection.close_at_us.is_some_and(|at_us| at_us <= now_us) {
            connection.close_at_us = None;
            connection.tcp.close();
        }
        if connection.deadline_us <= now_us && !connection.ended {
            let id = connection.plan.dialogue.id;
            self.log.note(now_us, Some(id), sockets, EventKind::Stalled);
            connection.tcp.abort(out);
            self.end(now_us, sockets, End::TimedOut);
        }
        self.process(now_us, sockets, out);
    }

    /// Handles a connection's TCP signals and continues its dialogue.
    fn process(&mut self, now_us: u64, sockets: Sockets, out: &mut Vec<Vec<u8>>) {
        let Some(connection) = self.connections.get_mut(&sockets) else { return };
        let id = connection.plan.dialogue.id;
        let dialogue = connection.plan.dialogue;
        let (log, summary) = (&mut self.log, &mut self.summary);
        let mut note = |kind| {
            summary.delivered += u64::from(matches!(kind, EventKind::Delivered { .. }));
            summary.connected += u64::from(kind == EventKind::Connected);
            log.note(now_us, Some(id), sockets, kind);
        };
        let mut end = None;
        let before = connection.exchange.answered();
        let was_greeted = connection.exchange.greeting.is_empty();
        let bytes = connection.tcp.read();
        if !bytes.is_empty() {
            connection.deadline_us = now_us + self.plan.stall_timeout_us;
            if !connection.exchange.consume(&bytes, &mut note) {
                connection.tcp.abort(out);
                end = Some(End::Intended);
            }
        }
        let answered = connection.exchange.answered() > before;
        let complete = connection.exchange.complete();
        let mut next =
            answered && !complete || !was_greeted && connection.exchange.greeting.is_empty();
        let mut peer_closed = false;
        while let Some(signal) = connection.tcp.signal() {
            match signal {
                Signal::Connected => {
                    note(EventKind::Connected);
                    next |= was_greeted;
                    connection.deadline_us = now_us + self.plan.stall_timeout_us;
                }
                Signal::PeerClosed => peer_closed = true,
                Signal::Closed => {
                    if complete {
                        note(EventKind::Closed);
                        end = end.or(Some(End::Closed));
                    }
                }
                Signal::Refused => {
                    note(EventKind::Refused);
                    end = Some(End::Reset);
                }
                Signal::Reset if connection.ended => {} // The connection was in TIME_WAIT.
                Signal::Reset => {
                    note(EventKind::Reset { living: !complete });
                    end = Some(if complete { End::Closed } else { End::Reset });
                }
                Signal::TimedOut(_) => {
                    note(EventKind::TimedOut { living: true });
                    end = Some(End::TimedOut);
                }
                Signal::ResetIgnored => note(EventKind::ResetIgnored),
                Signal::WrongAck(..) => {} // A client is never in the state SYN-RECEIVED.
                Signal::SynOnLiving(_) => note(EventKind::SynOnLiving { living: !complete }),
            }
        }
        if end.is_none() && !connection.ended {
            let resets = match dialogue.ending {
                Ending::Reset => complete,
                Ending::ResetInResponse => connection.exchange.is_in_last_response(),
                _ => false,
            };
            if resets {
                connection.tcp.abort(out);
                note(EventKind::Aborted);
                end = Some(End::Intended);
            } else if peer_closed && !complete {
                note(EventKind::Stalled); // The backend closed before its last response.
                connection.tcp.abort(out);
                end = Some(End::TimedOut);
            } else if peer_closed || answered && complete && !dialogue.ending.backend_closes() {
                connection.tcp.close();
            } else if next {
                let (low, high) = connection.plan.pause_us;
                let pause_us = if self.finishing { 0 } else { self.rng.between(low, high) };
                connection.request_at_us = Some(now_us + pause_us);
                connection.deadline_us = now_us + pause_us + self.plan.stall_timeout_us;
            }
        }
        connection.tcp.flush(now_us, out);
        let vanishes = dialogue.ending == Ending::Vanish && connection.exchange.all_sent();
        if end.is_none() && vanishes && !connection.ended {
            self.log.note(now_us, Some(id), sockets, EventKind::Vanished);
            connection.silent = true;
            end = Some(End::Intended);
        }
        if let Some(end) = end {
            self.end(now_us, sockets, end);
        }
        self.forget_closed(sockets);
    }

    /// Counts how a connection ended, at most once, and schedules the next connection that is planned on the same port.
    fn end(&mut self, now_us: u64, sockets: Sockets, end: End) {
        let Some(connection) = self.connections.get_mut(&sockets) else { return };
        if std::mem::replace(&mut connection.ended, true) {
            return;
        }
        connection.request_at_us = None;
        connection.close_at_us = None;
        match end {
            End::Closed => self.summary.closed += 1,
            End::Intended => self.summary.intended += 1,
            End::Reset => self.summary.reset += 1,
            End::TimedOut => self.summary.timed_out += 1,
        }
        if matches!(end, End::Closed) {
            let (sent, received) = connection.tcp.progress();
            self.summary.past_4_gib += u64::from(sent >> 32 > 0) + u64::from(received >> 32 > 0);
        }
        let id = connection.plan.dialogue.id;
        let sequence_end = connection.tcp.sequence_end();
        for plan in self.waiting.iter_mut().filter(|plan| plan.after == Some(id)) {
            plan.after = None;
            plan.start_us = plan.start_us.saturating_add(now_us);
            plan.isn = plan.isn.wrapping_add(sequence_end);
        }
    }

    fn forget_closed(&mut self, sockets: Sockets) {
        let closed = |connection: &Connection| {
            connection.ended && !connection.silent && connection.tcp.state() == State::Closed
        };
        if self.connections.get(&sockets).is_some_and(closed)
            && let Some(connection) = self.connections.remove(&sockets)
        {
            self.history.add(Some(connection.plan.dialogue.id), &connection.tcp);
        }
    }

    /// Stops opening connections and ends all pauses, so that the open connections finish their dialogues.
    pub fn finish(&mut self, now_us: u64) {
        self.finishing = true;
        self.waiting.clear();
        for connection in self.connections.values_mut() {
            connection.request_at_us = connection.request_at_us.map(|at_us| at_us.min(now_us));
        }
        self.flows.values_mut().for_each(|flow| flow.end_pause(now_us));
    }

    /// Removes and returns the events recorded since the last call.
    pub fn drain_events(&mut self) -> Vec<Event> {
        self.log.drain()
    }

    /// The outcomes of all connections and flows.
    #[must_use]
    pub fn summary(&self) -> Summary {
        self.summary
    }

    /// The open connections and flows, excluding TIME_WAIT.
    #[must_use]
    pub fn open(&self) -> Vec<OpenConnection> {
        let open = |id: ConnectionId, sockets: &Sockets, state| OpenConnection {
            id: Some(id),
            local: sockets.0,
            remote: sockets.1,
            state,
        };
        let connections = self
            .connections
            .iter()
            .filter(|(_, c)| !c.ended)
            .map(|(sockets, c)| open(c.plan.dialogue.id, sockets, c.tcp.state().name()));
        let flows = self.flows.iter().filter(|(_, flow)| !flow.finished);
        connections.chain(flows.map(|(sockets, flow)| open(flow.id(), sockets, "UDP"))).collect()
    }

    /// Whether [`Client::open`] would return no connection.
    #[must_use]
    pub fn all_closed(&self) -> bool {
        self.connections.values().all(|c| c.ended) && self.flows.values().all(|flow| flow.finished)
    }
}
