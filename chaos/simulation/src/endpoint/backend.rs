//! Simulates a backend host, which accepts connections, serves them, and validates every packet that it receives.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use super::datagram::Datagram;
use super::deadlines::Deadlines;
use super::dialogue::{Ending, GREETING};
use super::event::{ConnectionId, Event, EventKind, OpenConnection, Stray, Summary};
use super::history::{ConnectionHistory, Sockets};
use super::log::Log;
use super::packet::{self, Damage, Packet};
use super::plan::draw_isn;
use super::segment::{Flags, Segment};
use super::service::Service;
use super::tcp::{Signal, State, Tcp, TcpConfig};
use super::udp::Request;
use crate::rng::Rng;

/// The configuration of a backend host.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct BackendConfig {
    /// Identifies the backend in every response. Never 0.
    pub identity: u32,
    /// The host's address.
    pub address: IpAddr,
    /// The TCP ports that the host listens on.
    pub tcp_ports: Vec<u16>,
    /// The UDP ports that the host listens on.
    pub udp_ports: Vec<u16>,
    /// TCP timeouts and sizes.
    pub tcp: TcpConfig,
    /// Whether the client's address must arrive in a TCP option, both in the segment that completes the handshake and
    /// in the first data segment.
    pub expects_address: bool,
    /// Whether the client's address must arrive in a PROXY header before the client's data.
    pub expects_header: bool,
    /// Whether the server speaks first.
    pub greets: bool,
    /// The time between the last response and the close, if the server closes first.
    pub keep_alive_us: u64,
}

/// A TCP connection with its service.
struct Connection {
    tcp: Tcp,
    service: Service,
    /// The bytes of the PROXY header received so far.
    header: Vec<u8>,
    reported_client: Option<SocketAddr>,
    address_checked: bool,
    /// The time at which the server closes, once it has answered everything.
    close_at_us: Option<u64>,
    ended: bool,
}

impl Connection {
    fn id(&self) -> Option<ConnectionId> {
        self.service.dialogue().map(|dialogue| dialogue.id)
    }

    /// Whether the connection still has work to do, not counting work that the client plans to abandon.
    fn has_outstanding_work(&self) -> bool {
        // Before the preamble arrives, the backend cannot know the client's plan.
        let Some(dialogue) = self.service.dialogue() else { return false };
        // Both ends have closed and only acknowledgements are missing. The client checks for itself that it
        // received everything.
        if matches!(self.tcp.state(), State::Closing | State::LastAck | State::TimeWait) {
            return false;
        }
        match dialogue.ending {
            Ending::Vanish => !self.service.may_have_sent_last_request(),
            Ending::Reset | Ending::ResetInResponse => !self.service.all_received(),
            _ => !(self.service.all_answered() && self.tcp.all_acknowledged()),
        }
    }

    fn next_us(&self) -> Option<u64> {
        let service = (!self.ended).then(|| self.service.next_us()).flatten();
        let close = self.close_at_us.filter(|_| self.tcp.state() == State::Established);
        self.tcp.next_us().into_iter().chain(service).chain(close).min()
    }
}

/// Moves the bytes of a PROXY header (version 2, TCP) from `bytes` to `header`. Returns the client's address once the
/// header is complete. If the bytes lack the PROXY signature, no address is returned and the stream fails validation.
fn take_header(header: &mut Vec<u8>, bytes: &mut Vec<u8>) -> Option<SocketAddr> {
    const START: &[u8] = b"\r\n\r\n\0\r\nQUIT\n\x21";
    // The address family determines the header's length.
    let is_ipv6 = |header: &[u8]| header.get(START.len()) == Some(&0x21);
    for len in [28, 52] {
        if len == 28 || is_ipv6(header) {
            header.extend(bytes.drain(..bytes.len().min(len - header.len().min(len))));
        }
    }
    let (client, port): (IpAddr, _) = match header.strip_prefix(START)? {
        [0x11, 0, 12, addresses @ ..] if addresses.len() == 12 => {
            (<[u8; 4]>::try_from(&addresses[..4]).ok()?.into(), &addresses[8..10])
        }
        [0x21, 0, 36, addresses @ ..] if addresses.len() == 36 => {
            (<[u8; 16]>::try_from(&addresses[..16]).ok()?.into(), &addresses[32..34])
        }
        _ => return None,
    };
    Some(SocketAddr::new(client, u16::from_be_bytes([port[0], port[1]])))
}

/// A backend host.
pub struct Backend {
    config: BackendConfig,
    rng: Rng,
    connections: BTreeMap<Sockets, Connection>,
    deadlines: Deadlines,
    history: ConnectionHistory,
    /// The source address of each UDP flow.
    sources: BTreeMap<ConnectionId, SocketAddr>,
    log: Log,
    summary: Summary,
    down: bool,
    may_wrap: bool,
    keeps_state: bool,
}

impl Backend {
    /// Creates a host whose initial sequence numbers are drawn from `seed`.
    #[must_use]
    pub fn new(config: BackendConfig, seed: u64) -> Backend {
        let rng = Rng::new(seed ^ u64::from(config.identity), "backend");
        Backend {
            config,
            rng,
            connections: BTreeMap::new(),
            deadlines: Deadlines::default(),
            history: ConnectionHistory::default(),
            sources: BTreeMap::new(),
            log: Log::default(),
            summary: Summary::default(),
            down: false,
            may_wrap: true,
            keeps_state: true,
        }
    }

    /// Handles an IP packet. Call [`Backend::next_us`] afterwards.
    pub fn packet(&mut self, now_us: u64, bytes: &[u8], out: &mut Vec<Vec<u8>>) {
        if self.down {
            return;
        }
        if let Err(damage) = self.handle_packet(now_us, bytes, out) {
            let unknown = SocketAddr::new(self.config.address, 0);
            self.log.note(now_us, None, (unknown, unknown), EventKind::Damaged(damage));
        }
    }

    fn handle_packet(
        &mut self,
        now_us: u64,
        bytes: &[u8],
        out: &mut Vec<Vec<u8>>,
    ) -> Result<(), Damage> {
        if bytes.len() > usize::from(self.config.tcp.mtu) {
            return Err(Damage::TooBig);
        }
        let ip = Packet::parse(bytes)?;
        match ip.protocol {
            packet::TCP => self.segment(now_us, &Segment::parse(&ip)?, out),
            packet::UDP => self.datagram(now_us, &Datagram::parse(&ip)?, out),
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
        let listens = self.config.tcp_ports.contains(&segment.dst.port());
        if segment.dst.ip() != self.config.address || !listens {
            self.log.note(now_us, None, sockets, EventKind::NotMine);
            out.extend(segment.reset_reply().map(|reset| reset.encode(&[])));
            return;
        }
        if let Some(connection) = self.connections.get(&sockets)
            && connection.tcp.reopens(segment)
        {
            self.log.note(now_us, connection.id(), sockets, EventKind::TimeWaitReused);
            self.forget(sockets);
        }
        let Some(connection) = self.connections.get_mut(&sockets) else {
            if Flags(segment.flags.0 & 0x17) == Flags::SYN {
                self.accept(now_us, segment, out);
            } else {
                let (id, kind) = self.history.classify(segment);
                self.log.note(now_us, id, sockets, kind);
                out.extend(segment.reset_reply().map(|reset| reset.encode(&[])));
            }
            return;
        };
        let half_open = connection.tcp.state() == State::SynReceived;
        let had_outstanding_work = connection.has_outstanding_work();
        let brings_data =
            !segment.payload.is_empty() && segment.seq == connection.tcp.sequence_expected();
        connection.tcp.receive(now_us, segment, out);
        let completes = half_open && connection.tcp.state() != State::SynReceived;
        if self.config.expects_address && (completes || brings_data) {
            self.check_address(now_us, segment);
        }
        self.process(now_us, sockets, had_outstanding_work, out);
    }

    fn accept(&mut self, now_us: u64, syn: &Segment<'_>, out: &mut Vec<Vec<u8>>) {
        let sockets = (syn.dst, syn.src);
        // Like Linux, start beyond the previous connection's sequence numbers, so that its late segments fall
        // outside the window.
        let isn = match self.history.sequence_end(&sockets) {
            Some(end) => end.wrapping_add(self.rng.between(100_000, 400_000) as u32),
            None => self.draw_isn(syn),
        };
        let tcp = Tcp::accept(&self.config.tcp, syn, isn, now_us, out);
        if !self.keeps_state {
            return;
        }
        let connection = Connection {
            tcp,
            service: Service::new(self.config.identity),
            header: Vec::new(),
            reported_client: None,
            address_checked: false,
            close_at_us: None,
            ended: false,
        };
        self.deadlines.set(sockets, connection.next_us());
        self.connections.insert(sockets, connection);
        self.summary.opened += 1;
        self.log.note(now_us, None, sockets, EventKind::Opened);
    }

    /// Draws an initial sequence number. If `may_wrap` is set, the number is usually so close to 2^32 that the
    /// connection's sequence numbers wrap. Otherwise it resembles the hash of the addresses that real stacks use
    /// (RFC 6528).
    fn draw_isn(&mut self, syn: &Segment<'_>) -> u32 {
        let host_index = |address: SocketAddr| match address.ip() {
            IpAddr::V4(ip) => u32::from(ip.octets()[3]),
            IpAddr::V6(ip) => u32::from(ip.octets()[15]),
        };
        let (host_index, drawn) =
            (host_index(syn.dst) % 8 + 8 * host_index(syn.src), draw_isn(&mut self.rng));
        if self.may_wrap {
            // Avoid a next sequence number of 0 in both directions, which would look to a director as if it had seen
            // neither direction.
            return if (syn.seq, drawn) == (u32::MAX, u32::MAX) { drawn - 1 } else { drawn };
        }
        let opening_hash = syn.seq.wrapping_add(host_index.wrapping_mul(0x51ed_270b));
        drawn.wrapping_mul(0x9e37_79b1) ^ opening_hash.wrapping_mul(0x85eb_ca6b)
    }

    /// Sets whether new connections may start with sequence numbers that wrap soon. Directors distinguish connections
    /// by their sequence numbers, so if two connections must be distinguished, only one of them may start near 2^32.
    pub fn set_may_wrap(&mut self, may_wrap: bool) {
        self.may_wrap = may_wrap;
    }

    /// Sets whether the backend keeps state for new connections or answers with a SYN cookie (RFC 4987 section 3.6).
    /// Use cookies only for senders that never complete the handshake, because this TCP cannot validate a cookie.
    pub fn set_keeps_state(&mut self, keeps_state: bool) {
        self.keeps_state = keeps_state;
    }

    /// Checks that the client's address is present in the segment that completes the handshake and in the first data
    /// segment. The address may be absent from later segments, even if they arrive before those two segments. It may
    /// also be absent from retransmissions of data that has already arrived.
    fn check_address(&mut self, now_us: u64, segment: &Segment<'_>) {
        let sockets = (segment.dst, segment.src);
        let Some(connection) = self.connections.get_mut(&sockets) else { return };
        let required = segment.seq == connection.tcp.peer_isn().wrapping_add(1)
            && segment.flags.has(Flags::ACK)
            && !segment.flags.has(Flags::SYN.with(Flags::RST));
        let differs =
            |reported_client: SocketAddr| segment.toa.is_some_and(|toa| toa != reported_client);
        if required
            && segment.toa.or(connection.reported_client).is_none()
            && !connection.address_checked
        {
            connection.address_checked = true;
            self.log.note(now_us, connection.id(), sockets, EventKind::AddressMissing);
        } else if required
            && connection.reported_client.is_some_and(differs)
            && !connection.address_checked
            && let (Some(first), Some(reported_client)) = (connection.reported_client, segment.toa)
        {
            connection.address_checked = true;
            let kind = EventKind::AddressWrong { reported: reported_client, actual: first };
            self.log.note(now_us, connection.id(), sockets, kind);
        }
        connection.reported_client = connection.reported_client.or(segment.toa);
    }

    fn datagram(&mut self, now_us: u64, datagram: &Datagram<'_>, out: &mut Vec<Vec<u8>>) {
        let sockets = (datagram.dst, datagram.src);
        let listens = self.config.udp_ports.contains(&datagram.dst.port());
        if datagram.dst.ip() != self.config.address || !listens {
            self.log.note(now_us, None, sockets, EventKind::NotMine);
            return;
        }
        let request = match Request::parse(datagram.payload) {
            Ok(request) => request,
            Err(kind) => return self.log.note(now_us, None, sockets, kind),
        };
        let id = request.dialogue.id;
        if request.served_by != 0 && request.served_by != self.config.identity {
            let (flags, data) = (Flags::default(), datagram.payload.len() as u32);
            let stray = Stray { flags, seq: request.number, ack: 0, data };
            self.log.note(now_us, Some(id), sockets, EventKind::Misrouted(stray));
        }
        match self.sources.insert(id, datagram.src) {
            None => self.log.note(now_us, Some(id), sockets, EventKind::Opened),
            Some(before) if before != datagram.src => {
                self.log.note(now_us, Some(id), sockets, EventKind::SourceChanged);
            }
            Some(_) => {}
        }
        let payload = request.response(self.config.identity);
        out.push(Datagram { src: datagram.dst, dst: datagram.src, payload: &payload }.encode());
    }

    /// Runs the timers that are due and returns the time of the next one.
    pub fn tick(&mut self, now_us: u64, out: &mut Vec<Vec<u8>>) -> Option<u64> {
        if self.down {
            return None;
        }
        for sockets in self.deadlines.due(now_us) {
            let Some(connection) = self.connections.get_mut(&sockets) else { continue };
            let had_outstanding_work = connection.has_outstanding_work();
            connection.tcp.tick(now_us, out);
            self.process(now_us, sockets, had_outstanding_work, out);
        }
        self.next_us()
    }

    /// The time at which [`Backend::tick`] must be called next.
    #[must_use]
    pub fn next_us(&self) -> Option<u64> {
        self.deadlines.next_us()
    }

    /// Handles a connection's TCP signals and continues to serve the connection. `had_outstanding_work` is the result
    /// of `Connection::has_outstanding_work` before the current event.
    fn process(
        &mut self,
        now_us: u64,
        sockets: Sockets,
        had_outstanding_work: bool,
        out: &mut Vec<Vec<u8>>,
    ) {
        let Some(connection) = self.connections.get_mut(&sockets) else { return };
        let (log, summary) = (&mut self.log, &mut self.summary);
        let known = connection.id();
        let mut bytes = connection.tcp.read();
        if self.config.expects_header {
            connection.reported_client = connection
                .reported_client
                .or_else(|| take_header(&mut connection.header, &mut bytes));
        }
        let mut kinds = Vec::new();
        if !connection.ended
            && !connection.service.consume(now_us, &bytes, &mut |kind| kinds.push(kind))
        {
            connection.tcp.abort(out);
            connection.ended = true;
            summary.intended += 1;
        }
        if let Some(dialogue) = connection.service.dialogue() {
            let (up, down) = dialogue.volume.strides();
            connection.tcp.set_strides(down, up);
        }
        let id = connection.id();
        let mut note = |kind| log.note(now_us, id, sockets, kind);
        if known.is_none()
            && (self.config.expects_address || self.config.expects_header)
            && let Some(dialogue) = connection.service.dialogue()
            && !std::mem::replace(&mut connection.address_checked, true)
        {
            match connection.reported_client {
                None => note(EventKind::AddressMissing),
                Some(reported_client) if reported_client != dialogue.client => {
                    note(EventKind::AddressWrong {
                        reported: reported_client,
                        actual: dialogue.client,
                    });
                }
                Some(_) => connection.address_checked = false,
            }
        }
        for kind in kinds {
            summary.delivered += u64::from(matches!(kind, EventKind::Delivered { .. }));
            note(kind);
        }
        while let Some(signal) = connection.tcp.signal() {
            let counted = std::mem::replace(&mut connection.ended, true);
            let count = match signal {
                Signal::Connected => {
                    note(EventKind::Connected);
                    summary.connected += 1;
                    if self.config.greets && !counted {
                        connection.tcp.write(GREETING);
                    }
                    None
                }
                Signal::PeerClosed => {
                    // A correct client closes only after its last request, or without sending any.
                    if connection.service.dialogue().is_some() && !connection.service.all_received()
                    {
                        note(EventKind::Stalled);
                    }
                    None
                }
                Signal::Closed => {
                    note(EventKind::Closed);
                    Some(&mut summary.closed)
                }
                Signal::Reset | Signal::Refused if counted => None, // The connection was in TIME_WAIT.
                Signal::Reset | Signal::Refused => {
                    note(if id.is_none() {
                        EventKind::HalfOpenEnded
                    } else {
                        EventKind::Reset { living: had_outstanding_work }
                    });
                    Some(if had_outstanding_work {
                        &mut summary.reset
                    } else {
                        &mut summary.intended
                    })
                }
                Signal::TimedOut(State::SynReceived) => {
                    note(EventKind::HalfOpenEnded);
                    Some(&mut summary.intended)
                }
                Signal::TimedOut(_) => {
                    note(EventKind::TimedOut { living: had_outstanding_work });
                    Some(if had_outstanding_work {
                        &mut summary.timed_out
                    } else {
                        &mut summary.intended
                    })
                }
                Signal::ResetIgnored => {
                    note(EventKind::ResetIgnored);
                    None
                }
                Signal::WrongAck(seq, ack) => {
                    let stray = Stray { flags: Flags::ACK, seq, ack, data: 0 };
                    note(if self.history.is_near(&sockets, &stray) {
                        EventKind::Late(stray)
                    } else {
                        EventKind::Misrouted(stray)
                    });
                    None
                }
                Signal::SynOnLiving(seq) => {
                    // This may be a delayed SYN of the previous connection.
                    let living =
                        had_outstanding_work && !self.history.is_previous_syn(&sockets, seq);
                    note(EventKind::SynOnLiving { living });
                    None
                }
            };
            match count {
                Some(count) => *count += u64::from(!counted),
                None => connection.ended = counted,
            }
        }
        self.serve(now_us, sockets, out);
    }

    fn serve(&mut self, now_us: u64, sockets: Sockets, out: &mut Vec<Vec<u8>>) {
        let Some(connection) = self.connections.get_mut(&sockets) else { return };
        if !connection.ended {
            while let Some(response) = connection.service.respond(now_us) {
                connection.tcp.write(&response);
            }
            let closes = connection
                .service
                .dialogue()
                .is_some_and(|dialogue| dialogue.ending.backend_closes());
            let peer_closed = connection.tcp.peer_closed();
            if closes
                && connection.service.all_answered()
                && now_us
                    >= *connection.close_at_us.get_or_insert(now_us + self.config.keep_alive_us)
                || peer_closed && connection.service.idle()
            {
                connection.tcp.close();
            }
        }
        connection.tcp.flush(now_us, out);
        self.deadlines.set(sockets, connection.next_us());
        if connection.tcp.state() == State::Closed {
            self.forget(sockets);
        }
    }

    fn forget(&mut self, sockets: Sockets) {
        self.deadlines.set(sockets, None);
        if let Some(connection) = self.connections.remove(&sockets) {
            self.history.add(connection.id(), &connection.tcp);
        }
    }

    /// Simulates a power loss: the host stops receiving and sending, and loses all connections.
    pub fn shut_down(&mut self) {
        self.down = true;
        for sockets in self.connections.keys().copied().collect::<Vec<_>>() {
            let counts = self.connections.get(&sockets).is_some_and(|connection| !connection.ended);
            self.summary.forgotten += u64::from(counts);
            self.forget(sockets);
        }
        self.sources.clear();
    }

    /// Restarts the host.
    pub fn start(&mut self) {
        self.down = false;
    }

    /// Removes and returns the events recorded since the last call.
    pub fn drain_events(&mut self) -> Vec<Event> {
        self.log.drain()
    }

    /// The outcomes of all TCP connections.
    #[must_use]
    pub fn summary(&self) -> Summary {
        self.summary
    }

    /// The open connections. Excludes connections in TIME_WAIT. Also excludes UDP flows, because a backend cannot tell
    /// when a flow has ended.
    #[must_use]
    pub fn open(&self) -> Vec<OpenConnection> {
        let open = self.connections.iter().filter(|(_, connection)| !connection.ended);
        open.map(|(sockets, connection)| OpenConnection {
            id: connection.id(),
            local: sockets.0,
            remote: sockets.1,
            state: connection.tcp.state().name(),
        })
        .collect()
    }

    /// Connections in TIME_WAIT.
    #[must_use]
    pub fn time_waits(&self) -> usize {
        self.connections
            .values()
            .filter(|connection| connection.tcp.state() == State::TimeWait)
            .count()
    }
}
