//! Provides a small in-memory cluster for the packet core's tests, fuzz targets and benchmark. Packets are built by
//! etherparse, an encoder that shares no code with Holdfast.
//!
//! The packet core is the part of a worker that decides what happens to each frame; it performs no I/O.
#![allow(dead_code, missing_docs)] // each test uses only some of these items, and they are not an API

pub mod packet;

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::sync::Arc;

use holdfast_director::core::{
    ClaimResult, Core, CoreConfig, Count, Counters, Frame, MissAnswer, MissQuery, Resolution,
    SharedCounters, Verdict,
};
use holdfast_director::counter_slots::Totals;
use holdfast_director::fast_lane::FastLane;
use holdfast_director::session::SessionTable;
use holdfast_director::tables::{ForwardingTables, NextHop, NextHops};
use holdfast_schema::bucket::BucketKey;
use holdfast_schema::cluster::*;
use holdfast_schema::config::*;
use holdfast_schema::flow::{FlowKey, Protocol};
use holdfast_schema::session::SessionRecord;

pub const ME: DirectorId = DirectorId(1);
pub const OTHER: DirectorId = DirectorId(2);
pub const KEY: BucketKey = BucketKey(*b"holdfast-testkey");

pub const VIP: Ipv4Addr = Ipv4Addr::new(203, 0, 113, 10);
/// A VIP whose only backend is unhealthy.
pub const UNHEALTHY_VIP: Ipv4Addr = Ipv4Addr::new(203, 0, 113, 11);
pub const OWN_LIPS: [Ipv4Addr; 2] = [Ipv4Addr::new(10, 9, 0, 1), Ipv4Addr::new(10, 9, 0, 2)];
pub const FOREIGN_LIP: Ipv4Addr = Ipv4Addr::new(10, 9, 0, 3);
pub const CLIENT: Ipv4Addr = Ipv4Addr::new(198, 51, 100, 7);
pub const BACKENDS: [Ipv4Addr; 3] =
    [Ipv4Addr::new(10, 1, 0, 1), Ipv4Addr::new(10, 1, 0, 2), Ipv4Addr::new(10, 1, 0, 3)];
/// A backend whose next hop has an MTU of 1400.
pub const SMALL_MTU_BACKEND: Ipv4Addr = Ipv4Addr::new(10, 1, 9, 1);
/// A backend whose next hop is not resolved.
pub const UNRESOLVED: Ipv4Addr = Ipv4Addr::new(10, 1, 8, 1);

/// The MAC address of the director's data interface.
pub const MAC_ME: [u8; 6] = [2, 0, 0, 0, 0, 1];
/// The MAC address of the router towards clients.
pub const MAC_ROUTER: [u8; 6] = [2, 0, 0, 0, 0, 0xa];
/// The MAC address of the router towards backends.
pub const MAC_BACKENDS: [u8; 6] = [2, 0, 0, 0, 0, 0xb];

/// The port of a TCP listener that answers the packets of unknown sessions with a reset.
pub const WEB: u16 = 80;
/// The port of a TCP listener that drops the packets of unknown sessions.
pub const DROPPING_WEB: u16 = 81;
/// The port of a TCP listener whose backends are behind a next hop with a small MTU.
pub const SMALL_MTU_WEB: u16 = 82;
/// The port of a TCP listener with a backend whose next hop is not resolved.
pub const UNROUTABLE_WEB: u16 = 83;
/// The port of a UDP listener that assigns a backend to a new flow at once. Port 53 would imply `udp-replies`.
pub const DNS: u16 = 8_053;
/// The port of a UDP listener that queries the other directors about a new flow.
pub const GAME: u16 = 5000;

pub const BACKEND_PORT: u16 = 8080;

/// The start time of a test, in nanoseconds.
pub const START: u64 = 1_000_000_000_000;
pub const MS: u64 = 1_000_000;

fn listener(name: &str, vip: Ipv4Addr, port: u16, protocol: Protocol, group: &str) -> ListenerSpec {
    ListenerSpec {
        idle_timeout_ms: 900_000,
        unknown_session: if name == "quiet" { UnknownSession::Drop } else { UnknownSession::Reset },
        new_udp: if name == "game" { NewUdp::Ask } else { NewUdp::Schedule },
        ..ListenerSpec::new(name, vip.into(), port, protocol, group)
    }
}

/// The cluster that all tests use: this director and another one.
pub fn cluster() -> ClusterState {
    let mut backends = 0;
    let mut group = |id: u32, name: &str, addresses: &[Ipv4Addr]| {
        let specs: Vec<BackendSpec> = addresses
            .iter()
            .map(|address| BackendSpec {
                name: address.to_string(),
                address: (*address, BACKEND_PORT).into(),
                weight: 1,
                draining: false,
                ..Default::default()
            })
            .collect();
        let numbered = specs
            .iter()
            .map(|spec| {
                backends += 1;
                (spec.name.clone(), Backend { id: BackendId(backends), spec: spec.clone().into() })
            })
            .collect();
        let spec = GroupSpec {
            name: name.into(),
            health: HealthSpec::default(),
            backends: specs.into(),
            ..Default::default()
        };
        (name.to_owned(), Group { id: GroupId(id), spec, backends: numbered })
    };
    let groups: BTreeMap<String, Group> = [
        group(1, "web", &BACKENDS),
        group(2, "narrow", &[SMALL_MTU_BACKEND]),
        group(3, "lost", &[UNRESOLVED]),
        group(4, "dark", &[Ipv4Addr::new(10, 1, 0, 66)]),
    ]
    .into();
    let next = NextIds { listener: 8, group: 5, backend: backends + 1, ..NextIds::default() };
    let tcp = Protocol::Tcp;
    let udp = Protocol::Udp;
    let specs = [
        listener("web", VIP, WEB, tcp, "web"),
        listener("quiet", VIP, DROPPING_WEB, tcp, "web"),
        listener("narrow", VIP, SMALL_MTU_WEB, tcp, "narrow"),
        listener("lost", VIP, UNROUTABLE_WEB, tcp, "lost"),
        listener("dns", VIP, DNS, udp, "web"),
        listener("game", VIP, GAME, udp, "web"),
        listener("dark", UNHEALTHY_VIP, WEB, tcp, "dark"),
    ];
    let lip = |owner| LipAssignment { owner: Some(owner), quarantined: false };
    ClusterState {
        lips: OWN_LIPS
            .iter()
            .map(|ip| ((*ip).into(), lip(ME)))
            .chain([(FOREIGN_LIP.into(), lip(OTHER))])
            .collect(),
        listeners: specs
            .into_iter()
            .zip(1..)
            .map(|(spec, id)| (spec.name.clone(), Listener { id: ListenerId(id), spec }))
            .collect(),
        groups,
        next,
        ..ClusterState::empty("0".repeat(32), KEY, 16)
    }
}

/// Builds the next hops. `backends` is the MAC address of the router towards backends.
pub fn next_hops_with(backends: [u8; 6]) -> Arc<NextHops> {
    let hop = |dst_mac, mtu| Some(NextHop { src_mac: MAC_ME, dst_mac, mtu });
    Arc::new(NextHops::new(vec![
        ("0.0.0.0/0".parse().unwrap(), hop(MAC_ROUTER, 1500)),
        ("10.1.0.0/24".parse().unwrap(), hop(backends, 1500)),
        ("10.1.9.0/24".parse().unwrap(), hop(backends, 1400)),
        ("10.1.8.0/24".parse().unwrap(), None),
        ("192.0.2.0/24".parse().unwrap(), None),
        ("10.1.0.1/32".parse().unwrap(), hop(backends, 1500)),
        ("2001:db8:1::1/128".parse().unwrap(), hop(backends, 1500)),
        ("::/0".parse().unwrap(), hop(MAC_ROUTER, 1500)),
        ("2001:db8:1::/64".parse().unwrap(), hop(backends, 1500)),
    ]))
}

pub fn next_hops() -> Arc<NextHops> {
    next_hops_with(MAC_BACKENDS)
}

/// Builds tables in which all backends are healthy except backend 6, the only backend of the group `dark`.
pub fn tables_of(cluster: &ClusterState) -> ForwardingTables {
    ForwardingTables::build(cluster, ME, &|id| id != BackendId(6), next_hops(), None)
}

/// Looks up a session by its addresses and ports, as an operator would.
pub trait SessionOf {
    fn session_of(&self, src: SocketAddrV4, dst: SocketAddrV4) -> SessionRecord;
}

impl SessionOf for SessionTable {
    #[track_caller]
    fn session_of(&self, src: SocketAddrV4, dst: SocketAddrV4) -> SessionRecord {
        use holdfast_schema::session::SessionSink;
        let key = |protocol| FlowKey::new(protocol, src.into(), dst.into());
        let found = self
            .find(&key(Protocol::Tcp))
            .session()
            .or_else(|| self.find(&key(Protocol::Udp)).session());
        found.expect("the session is known")
    }
}

/// A director's packet core and tables, without I/O.
pub struct Lab {
    pub core: Core,
    pub table: Arc<SessionTable>,
    pub tables: ForwardingTables,
    pub shared: Arc<SharedCounters>,
    pub now_ns: u64,
    /// Whether to check the session table's counters per listener and backend. The check is valid only if no other
    /// worker updates those counters.
    pub check_counter_slots: bool,
    /// The queries that have no result yet.
    pub unresolved: std::collections::BTreeMap<u64, MissQuery>,
}

/// The result of a query when no other director knows the connection: a claim is granted, and a lookup confirms that no
/// session exists.
pub fn unopposed(query: &MissQuery) -> Resolution {
    match Resolution::unanswered(query) {
        Resolution::Claim(id, _) => Resolution::Claim(id, ClaimResult::Granted),
        Resolution::Lookup(_) => MissAnswer::Denied { id: query.id }.into(),
    }
}

/// Returns a negative result for `query`: `Refused` for a claim, or `Unknown` for a lookup.
pub fn unsuccessful(query: &MissQuery) -> Resolution {
    match Resolution::unanswered(query) {
        Resolution::Claim(id, _) => Resolution::Claim(id, ClaimResult::Refused),
        Resolution::Lookup(_) => MissAnswer::Unknown { id: query.id }.into(),
    }
}

impl Lab {
    pub fn new() -> Lab {
        // The buffer for packets that wait for a reply from other directors is smaller than in production, because the
        // buffer is allocated again for each of many test cases.
        let config = CoreConfig { waiting_packets: 256, ..CoreConfig::for_workers(10_000, 1) };
        Lab::with_config(10_000, config)
    }

    /// A director that passes the refusal of a SYN on to the client.
    pub fn without_retries() -> Lab {
        let mut cluster = cluster();
        for listener in cluster.listeners.values_mut() {
            listener.spec.options.retries = Some(0);
        }
        let mut lab = Lab::new();
        lab.install(&cluster);
        lab
    }

    pub fn with_config(max_sessions: u32, config: CoreConfig) -> Lab {
        let table = Arc::new(SessionTable::seeded(max_sessions, max_sessions / 2, ME, 1, 1));
        Lab::with_table(table, tables_of(&cluster()), config)
    }

    pub fn with_table(
        table: Arc<SessionTable>,
        tables: ForwardingTables,
        config: CoreConfig,
    ) -> Lab {
        let shared = Arc::new(SharedCounters::default());
        let worker = table.register_worker();
        let fast_lane = FastLane::without_program_for(
            table.stats().capacity,
            [0x9e37_79b9, 0x7f4a_7c15, 0x85eb_ca6b, 1],
        );
        fast_lane.prepare(&tables);
        table.flow_entries().set_fast_lane(Arc::new(fast_lane));
        let core = Core::new(table.clone(), worker, config, 0x5eed, shared.clone());
        Lab {
            core,
            table,
            tables,
            shared,
            now_ns: START,
            check_counter_slots: true,
            unresolved: Default::default(),
        }
    }

    /// Processes one packet, and returns its verdict and the resulting frame.
    pub fn process_one(&mut self, packet: &[u8]) -> (Verdict, Vec<u8>) {
        let mut all = self.batch(&[packet.to_vec()]);
        all.remove(0)
    }

    /// Processes one packet, asserts that a frame is sent, and returns that frame.
    #[track_caller]
    pub fn sent(&mut self, packet: &[u8]) -> Vec<u8> {
        let (verdict, bytes) = self.process_one(packet);
        assert_eq!(verdict, Verdict::Transmit);
        bytes
    }

    /// Processes packets in one batch. Each packet is placed in a buffer with headroom and tailroom.
    pub fn batch(&mut self, packets: &[Vec<u8>]) -> Vec<(Verdict, Vec<u8>)> {
        use holdfast_director::core::HEADROOM;
        // A test may have replaced the tables.
        if let Some(fast_lane) = self.table.fast_lane() {
            fast_lane.prepare(&self.tables);
        }
        let mut chunks: Vec<Vec<u8>> = packets
            .iter()
            .map(|packet| {
                let mut chunk = vec![0xee; HEADROOM + packet.len() + 700];
                chunk[HEADROOM..HEADROOM + packet.len()].copy_from_slice(packet);
                chunk
            })
            .collect();
        let mut frames: Vec<Frame<'_>> = chunks
            .iter_mut()
            .zip(packets)
            .map(|(chunk, packet)| Frame::new(chunk, HEADROOM, packet.len()))
            .collect();
        let mut verdicts = vec![Verdict::Parked; frames.len()];
        self.core.process(&self.tables, self.now_ns, &mut frames, &mut verdicts);
        self.check_counters();
        verdicts.into_iter().zip(frames.iter().map(|frame| frame.packet().to_vec())).collect()
    }

    /// Installs new tables, as the director does.
    pub fn install(&mut self, cluster: &ClusterState) {
        self.tables = tables_of(cluster);
        self.table.removal().configure(self.tables.configured());
    }

    pub fn take_queries(&mut self) -> Vec<MissQuery> {
        let mut out = Vec::new();
        self.core.take_queries(self.now_ns, &mut out);
        self.unresolved.extend(out.iter().map(|query| (query.id, *query)));
        out
    }

    /// Polls, and then reports all queries as unanswered.
    pub fn time_out(&mut self) -> Vec<(Verdict, Vec<u8>)> {
        let mut released = self.poll();
        self.take_queries();
        for query in std::mem::take(&mut self.unresolved).values() {
            released.extend(self.answer(Resolution::unanswered(query)));
        }
        released
    }

    pub fn answer(&mut self, answer: impl Into<Resolution>) -> Vec<(Verdict, Vec<u8>)> {
        let answer = answer.into();
        let mut released = Vec::new();
        self.unresolved.remove(&answer.id());
        self.core.answer(&self.tables, self.now_ns, &answer, &mut |frame, verdict| {
            released.push((verdict, frame.packet().to_vec()));
        });
        self.check_counters();
        released
    }

    pub fn poll(&mut self) -> Vec<(Verdict, Vec<u8>)> {
        let mut released = Vec::new();
        self.core.poll(&self.tables, self.now_ns, &mut |frame, verdict| {
            released.push((verdict, frame.packet().to_vec()));
        });
        self.check_counters();
        released
    }

    /// Disables the check of the counters per listener and backend. In tests with many packets, summing those counters
    /// after every batch would take most of the time.
    pub fn skip_counter_slot_checks(&mut self) {
        self.check_counter_slots = false;
    }

    pub fn advance_ms(&mut self, ms: u64) {
        self.now_ns += ms * MS;
    }

    pub fn counters(&self) -> &Counters {
        self.core.counters()
    }

    /// The sum of the counters of all listeners and backends.
    pub fn sums(&self) -> Totals {
        let (counted, mut sums) = self.table.counters().values();
        for counted in counted.iter() {
            sums += &counted.totals;
        }
        sums
    }

    /// Asserts that every packet is counted, both in total and per listener and backend, and that the shared copy of
    /// the counters equals the core's own counters.
    ///
    /// Invariant: A packet is counted for one listener and one backend, whether the fast lane or a worker forwards it.
    /// Also checked by `xdp_program_matches_its_model`.
    #[track_caller]
    pub fn check_counters(&self) {
        let counters = self.core.counters();
        assert_eq!(counters.unaccounted(), 0, "{counters:?}");
        assert_eq!(counters.parked(), u64::from(self.core.parked() + self.core.held()));
        assert_eq!(self.shared.read(), *counters);
        if !self.check_counter_slots {
            return;
        }
        let sums = self.sums();
        let forwarded = [false, true].map(|from_backend| sums.forwarded(from_backend));
        let by_worker = sums.established(holdfast_director::counter_slots::Path::Worker);
        assert_eq!(by_worker, counters.count(Count::EstablishedByWorker));
        let count = |packets, bytes| (counters.count(packets), counters.count(bytes));
        assert_eq!(forwarded[0], count(Count::ToBackendPackets, Count::ToBackendBytes));
        assert_eq!(forwarded[1], count(Count::ToClientPackets, Count::ToClientBytes));
    }
}
