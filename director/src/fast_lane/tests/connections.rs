//! Compares the BPF programs with the packet core over whole connections. Three directors receive the same packets: one
//! with a program, one with the program's model, and one without a fast lane. They must send the same packets, and end
//! with the same sessions and counts.

use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsFd, OwnedFd};

use etherparse::{PacketBuilder, TcpHeader};
use holdfast_schema::cluster::{ClusterState, DirectorId, LipAssignment, ListenerId};
use holdfast_schema::config::{BackendSpec, ClientAddress, ListenerOptions, ListenerSpec};
use holdfast_schema::flow::{FlowKey, Protocol};
use holdfast_schema::protection::{CommitTable, Mode, Plan};
use holdfast_schema::session::{ForwardingMode, SessionFlags, SessionRecord, SessionSink};

use super::flows::MACS;
use super::run::run;
use super::*;
use crate::core::{Core, CoreConfig, DropReason, Frame, HEADROOM, Verdict};
use crate::session::{SessionTable, Slot};
use crate::steering::Steering;
use crate::steering::attach::{AT_TC, AT_XDP};
use crate::steering::tests::LOOPBACK;
use crate::tables::{NextHops, fixture};
use crate::wire::proxy;
use crate::xdp::monotonic_ns;

const SESSIONS: u32 = 4_096;
const HOUR_MS: u64 = 3_600_000;
const ROUTER: [u8; 6] = [2, 0, 0, 0, 0, 1];

const FIN: u8 = 1;
const SYN: u8 = 2;
const RST: u8 = 4;
const ACK: u8 = 0x10;

/// A segment or datagram. Its numbers count from the initial ones, and exclude a PROXY header.
#[derive(Clone, Copy, Debug)]
struct Sent {
    from_backend: bool,
    flags: u8,
    seq: u32,
    ack: u32,
    len: usize,
}

const fn client(flags: u8, seq: u32, ack: u32, len: usize) -> Sent {
    Sent { from_backend: false, flags, seq, ack, len }
}

const fn backend(flags: u8, seq: u32, ack: u32, len: usize) -> Sent {
    Sent { from_backend: true, flags, seq, ack, len }
}

const EXCHANGE: [Sent; 7] = [
    client(SYN, 0, 0, 0),
    backend(SYN | ACK, 0, 1, 0),
    client(ACK, 1, 1, 0),
    client(ACK, 1, 1, 10),
    backend(ACK, 1, 11, 0),
    backend(ACK, 1, 11, 20),
    client(ACK, 11, 21, 0),
];

/// The client closes first, the backend closes first, and both close at once.
const CLOSES: [[Sent; 3]; 3] = [
    [client(FIN | ACK, 11, 21, 0), backend(FIN | ACK, 21, 12, 0), client(ACK, 12, 22, 0)],
    [backend(FIN | ACK, 21, 11, 0), client(FIN | ACK, 11, 22, 0), backend(ACK, 22, 12, 0)],
    [client(FIN | ACK, 11, 21, 0), backend(FIN | ACK, 21, 11, 0), client(ACK, 12, 22, 0)],
];

const QUERIES: [Sent; 4] =
    [client(0, 0, 0, 10), backend(0, 0, 0, 20), client(0, 0, 0, 10), backend(0, 0, 0, 20)];

/// Loses, repeats, reorders or forges some of the packets that follow the first one.
fn disturb(packets: &mut Vec<Sent>, rng: &mut SmallRng) {
    for _ in 0..rng.random_range(1..4) {
        let at = rng.random_range(0..packets.len());
        let to = rng.random_range(1..=packets.len());
        let mut copy = packets[at];
        match rng.random_range(0..7) {
            0 => {}
            1 => copy.seq = copy.seq.wrapping_add(1 << rng.random_range(0..32)),
            2 => copy.ack = copy.ack.wrapping_add(1 << rng.random_range(0..32)),
            3 if copy.flags & SYN == 0 => copy.flags |= [FIN, RST][rng.random_range(0..2)],
            4 if copy.flags & SYN == 0 => copy.len += 5,
            kind if at > 0 => {
                packets.remove(at);
                if kind == 5 {
                    continue;
                }
            }
            _ => {}
        }
        packets.insert(to.min(packets.len()), copy);
    }
}

fn write(key: &FlowKey, sent: &Sent, (seq, ack): (u32, u32)) -> Vec<u8> {
    let link = PacketBuilder::ethernet2(ROUTER, MACS[0]);
    let ip = match (key.src.to_ip(), key.dst.to_ip()) {
        (IpAddr::V4(src), IpAddr::V4(dst)) => link.ipv4(src.octets(), dst.octets(), 64),
        _ => link.ipv6(key.src.0, key.dst.0, 64),
    };
    let mut frame = Vec::new();
    let payload = vec![7; sent.len];
    if key.protocol == Protocol::Udp {
        ip.udp(key.src_port, key.dst_port).write(&mut frame, &payload).unwrap();
        return frame;
    }
    let mut tcp = TcpHeader::new(key.src_port, key.dst_port, seq, 9_000);
    [tcp.fin, tcp.syn, tcp.rst, tcp.ack] = [FIN, SYN, RST, ACK].map(|bit| sent.flags & bit != 0);
    tcp.acknowledgment_number = if tcp.ack { ack } else { 0 };
    tcp.set_options_raw(if tcp.syn { &[2, 4, 5, 0x78, 1, 1, 4, 2] } else { &[] }).unwrap();
    ip.tcp_header(tcp).write(&mut frame, &payload).unwrap();
    frame
}

struct Case {
    protocol: Protocol,
    mode: ForwardingMode,
    options: ListenerOptions,
    /// Whether the client and the backend use IPv6.
    is_v6: [bool; 2],
    /// The number of packets of an undisturbed connection that need a worker.
    visits: usize,
}

impl std::fmt::Debug for Case {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Case { protocol, mode, options, is_v6, .. } = self;
        (protocol, mode, options.client_address, options.udp_replies, is_v6).fmt(f)
    }
}

fn cases() -> Vec<Case> {
    use ForwardingMode::{Dnat, DsrL2, DsrTunnel, FullNat};
    use Protocol::{Tcp, Udp};
    let plain = ListenerOptions::default;
    let passing = |client_address| ListenerOptions { client_address, ..plain() };
    let kinds = [
        (Tcp, FullNat, plain(), 1),
        (Tcp, FullNat, ListenerOptions { mss: Some(1_200), ..plain() }, 1),
        (Tcp, FullNat, ListenerOptions { max_connections: Some(SESSIONS), ..plain() }, 2),
        (Tcp, FullNat, passing(ClientAddress::ProxyV2), 3),
        (Tcp, FullNat, passing(ClientAddress::Toa), 3),
        (Tcp, Dnat, plain(), 1),
        (Tcp, DsrL2, plain(), 1),
        (Tcp, DsrTunnel, plain(), 1),
        (Udp, FullNat, plain(), 2),
        (Udp, FullNat, ListenerOptions { udp_replies: Some(1), ..plain() }, 2),
        (
            Udp,
            FullNat,
            ListenerOptions { udp_replies: Some(1), max_connections: Some(SESSIONS), ..plain() },
            4,
        ),
        (Udp, Dnat, plain(), 2),
    ];
    let mut cases = Vec::new();
    for (protocol, mode, options, visits) in kinds {
        for is_v6 in [[false, false], [true, true], [false, true], [true, false]] {
            if is_v6[0] == is_v6[1] || matches!(mode, FullNat | DsrTunnel) {
                cases.push(Case { protocol, mode, options: options.clone(), is_v6, visits });
            }
        }
    }
    cases
}

impl Case {
    fn address(&self, side: usize, network: u8, port: u16) -> SocketAddr {
        if self.is_v6[side] {
            ([0x2001, 0xdb8, network.into(), 0, 0, 0, 0, 1], port).into()
        } else {
            ([198, 51, network, 1], port).into()
        }
    }

    fn cluster(&self) -> ClusterState {
        let mut cluster = fixture::cluster(&[1]);
        let vip = self.address(0, 1, 80);
        let mut spec = ListenerSpec::new("http", vip.ip(), 80, self.protocol, "web");
        (spec.mode, spec.options) = (self.mode, self.options.clone());
        cluster.listeners.get_mut("http").unwrap().spec = spec;
        let backend = cluster.groups.get_mut("web").unwrap().backends.get_mut("b1").unwrap();
        backend.spec = BackendSpec::new("b1", self.address(1, 2, 80)).into();
        let lip = LipAssignment { owner: Some(DirectorId(1)), quarantined: false };
        cluster.lips.insert("2001:db8:9::1".parse().unwrap(), lip);
        cluster
    }
}

/// A director whose clock stands still.
struct Director {
    core: Core,
    tables: ForwardingTables,
    now_ns: u64,
    /// The BPF program, unless the director uses its model.
    program: Option<OwnedFd>,
    is_tc: bool,
    visits: usize,
    registered: Vec<Slot>,
    /// The cells at the start of each notice ring that only take up room.
    padding: usize,
}

impl Director {
    fn new(case: &Case, fast_lane: Option<Arc<FastLane>>, now_ns: u64, is_tc: bool) -> Director {
        let hop = NextHop { src_mac: crate::port::alias(0), dst_mac: ROUTER, mtu: 1_500 };
        let hops = ["0.0.0.0/0", "::/0", "198.51.2.1/32", "2001:db8:2::1/128"]
            .map(|to| (to.parse().unwrap(), Some(hop)));
        let hops = Arc::new(NextHops::new(hops.into()));
        let tables = ForwardingTables::build(&case.cluster(), DirectorId(1), &|_| true, hops, None);
        let table = Arc::new(SessionTable::seeded(SESSIONS, SESSIONS, DirectorId(1), 1, 1));
        table.removal().configure(tables.configured());
        table.set_plan(&Plan { mode: Mode::Forward, ..Plan::OFF });
        if let Some(fast_lane) = fast_lane {
            fast_lane.prepare(&tables);
            fast_lane.activate(&tables);
            fast_lane.set_port(0, PortEntry { index: LOOPBACK, mac: MACS[0], accepts_xdp: false });
            fast_lane.set_lease(Some(std::time::Duration::from_millis(HOUR_MS)));
            table.flow_entries().set_fast_lane(fast_lane);
        }
        let worker = table.register_worker();
        let config = CoreConfig::for_workers(SESSIONS, 1);
        let core = Core::new(table, worker, config, 1, Arc::default());
        let registered = Vec::new();
        Director { core, tables, now_ns, program: None, is_tc, visits: 0, registered, padding: 0 }
    }

    /// Reads all notices, and then leaves room for `room` further ones in each ring.
    fn read_notices(&mut self, room: usize) {
        for ring in self.core.table().fast_lane().iter().flat_map(|lane| lane.notice_rings(0)) {
            ring.skip(self.padding);
        }
        self.padding = NOTICES - room;
        while self.core.collect_notices(&self.tables, self.now_ns, 0) {}
        self.core.take_young(|slot| {
            self.registered.push(slot);
            true
        });
        for ring in self.core.table().fast_lane().iter().flat_map(|lane| lane.notice_rings(0)) {
            ring.accept(self.now_ns / 1_000_000 + HOUR_MS);
            ring.pad(self.padding);
        }
    }

    fn run_fast_lane(&self, packet: &[u8]) -> Option<Vec<u8>> {
        let fast_lane = self.core.table().fast_lane()?;
        let bucket = |headers: ParsedHeaders| fast_lane.hash(&headers.key) % layout::BUCKETS;
        let bucket = ParsedHeaders::parse(packet).map(bucket).filter(|_| self.is_tc);
        let queue = bucket.map_or(0, |bucket| layout::CARD_QUEUES + bucket);
        let before = fast_lane.forwarded();
        let mut frame = packet.to_vec();
        match &self.program {
            Some(program) => frame = run(program.as_fd(), packet, 1).frame,
            None => _ = fast_lane.run_model(queue, &mut frame, self.now_ns / 1_000_000),
        }
        let sent = &fast_lane.memory.queues.get()[queue as usize * QUEUE_WORDS];
        fast_lane.report_done(queue, sent.load(Ordering::Relaxed) as u32, false);
        (fast_lane.forwarded() != before).then_some(frame)
    }

    /// Returns the packet that the director sends in response, without its MAC addresses.
    fn receive(&mut self, packet: &[u8]) -> Result<Vec<u8>, Verdict> {
        if let Some(frame) = self.run_fast_lane(packet) {
            return Ok(frame[12..].to_vec());
        }
        self.visits += 1;
        let mut chunk = [&[0; HEADROOM], packet, &[0; 256]].concat();
        let mut verdicts = [Verdict::Parked];
        let mut frames = [Frame::new(&mut chunk, HEADROOM, packet.len())];
        self.core.process(&self.tables, self.now_ns, &mut frames, &mut verdicts);
        self.core.discard_waiting(DropReason::Stale);
        match verdicts[0] {
            Verdict::Transmit => Ok(frames[0].packet()[12..].to_vec()),
            verdict => Err(verdict),
        }
    }

    fn session(&self, key: &FlowKey) -> Option<SessionRecord> {
        let mut session = self.core.table().find(key).session()?;
        // Only a worker notices data after both FINs. It receives the retransmissions, for which the flag exists.
        session.flags.0 &= !SessionFlags::LATE_DATA.0;
        Some(session)
    }

    fn flood_counts(&self) -> String {
        format!("{:?}", self.tables.listener_by_id(ListenerId(1)).unwrap().flood)
    }

    fn handshakes(&self) -> u64 {
        self.core.table().counters().values().0.iter().map(|row| row.totals.handshakes()).sum()
    }
}

/// Sends one connection's packets to all directors, and compares the results. `reads` decides before each packet
/// whether the notices are read, and how much room their rings then have.
fn connect(
    directors: &mut [Director; 3],
    (case, key): (&Case, &FlowKey),
    packets: &[Sent],
    isns: [u32; 2],
    mut reads: impl FnMut() -> Option<usize>,
) {
    let mut first: Option<SessionRecord> = None;
    for director in directors.iter_mut() {
        director.registered.clear();
    }
    for (index, sent) in packets.iter().enumerate() {
        if let Some(room) = reads() {
            for director in directors.iter_mut() {
                director.read_notices(room);
            }
        }
        let [own, other] = if sent.from_backend { [isns[1], isns[0]] } else { isns };
        let seq = own.wrapping_add(sent.seq);
        let ack = other.wrapping_add(sent.ack);
        let packet = match first.as_ref().filter(|_| sent.from_backend) {
            Some(_) if case.mode.is_direct() => continue,
            Some(first) => {
                let has_header =
                    first.flags.has(SessionFlags::PROXY_HEADER) && sent.flags & SYN == 0;
                let header = if has_header { proxy::header_len(key, first.flags) } else { 0 };
                write(&first.reply, sent, (seq, ack.wrapping_add(header.into())))
            }
            None => write(key, sent, (seq, ack)),
        };
        let [mut real, model, core] =
            directors.each_mut().map(|director| director.receive(&packet));
        // At tc, a packet that is translated to IPv4 gets a random IP ID.
        if let (Ok(real), Ok(model)) = (&mut real, &model)
            && directors[0].is_tc
            && model.len() + 12 < packet.len()
        {
            for at in [6, 7, 12, 13] {
                real[at] = model[at];
            }
        }
        // After a late or forged segment of the backend, a worker adds TOA options although the backend has the address.
        let has_address = packets[..index].iter().any(|sent| sent.from_backend && sent.ack > 1);
        let is_longer = matches!((&real, &core), (Ok(real), Ok(core)) if core.len() > real.len());
        let is_needless =
            case.options.client_address == ClientAddress::Toa && has_address && is_longer;
        let expected = if is_needless { &real } else { &core };
        assert_eq!([&real, &model], [expected; 2], "{case:?}: packet {index} of {packets:?}");
        first = first.or_else(|| directors[2].session(key));
    }
    for director in directors.iter_mut() {
        director.read_notices(NOTICES);
    }
    let results = directors.each_ref().map(|director| {
        let session = director.session(key);
        let flags = session.as_ref().map(|session| session.flags.0);
        let is_advanced = session.as_ref().is_some_and(|session| session.flags.established());
        (flags, is_advanced && director.registered.len() < 2, session, director.flood_counts())
    });
    for result in results.iter() {
        assert_eq!(result, &results[2], "{case:?}: {packets:?}");
    }
}

fn compare(hook: &str) {
    let is_tc = hook == AT_TC;
    let now_ns = monotonic_ns();
    let mut rng = SmallRng::seed_from_u64(1);
    let steering = Steering::for_test(SESSIONS, 4_096);
    let real = steering.fast_lane();
    let program = steering.program_fd(hook);
    for case in cases() {
        let model = Arc::new(FastLane::simulated_as(real));
        let mut directors = [Some(real.clone()), Some(model), None]
            .map(|lane| Director::new(&case, lane, now_ns, is_tc));
        directors[0].program = program.try_clone().ok();
        for number in 0..400 {
            let key = FlowKey::new(
                case.protocol,
                case.address(0, 3, 1_000 + number),
                case.address(0, 1, 80),
            );
            let mut packets = match case.protocol {
                Protocol::Tcp => [&EXCHANGE[..], &CLOSES[usize::from(number) % 3]].concat(),
                Protocol::Udp => QUERIES.to_vec(),
            };
            let isns = rng.random();
            let mut is_first = true;
            if usize::from(number) < CLOSES.len() {
                for director in directors.iter_mut() {
                    director.visits = 0;
                }
                let once = || std::mem::take(&mut is_first).then_some(NOTICES);
                connect(&mut directors, (&case, &key), &packets, isns, once);
                assert_eq!(
                    [directors[0].visits, directors[1].visits],
                    [case.visits; 2],
                    "{case:?}"
                );
                continue;
            }
            if rng.random_ratio(3, 4) {
                disturb(&mut packets, &mut rng);
            }
            let reads = || [0, 1, NOTICES, NOTICES].get(rng.random_range(0..24)).copied();
            connect(&mut directors, (&case, &key), &packets, isns, reads);
        }
        let [real, model, core] = directors.each_ref().map(Director::handshakes);
        assert_eq!([real, model], [core; 2], "{case:?}");
        directors[0].core.table().flow_entries().pause_where(|_, _| true);
    }
}

/// Invariant: A connection has the same packets, session and counts with and without the fast lane.
#[test]
fn xdp_program_forwards_connections_like_the_packet_core() {
    if privileged() {
        compare(AT_XDP);
    }
}

#[test]
fn tc_program_forwards_connections_like_the_packet_core() {
    if privileged() {
        compare(AT_TC);
    }
}
