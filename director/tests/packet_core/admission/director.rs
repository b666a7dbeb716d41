//! Provides a director with one listener and one group. Backends are numbered from 1. Each has its own MAC address, so
//! a frame shows its backend in every forwarding mode.
//!
//! Every call into the packet core also asserts that the core allocates no memory.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::sync::Arc;

use holdfast_director::core::{Core, Frame, Release, Resolution};
pub use holdfast_director::core::{
    CoreConfig, Count, DropReason, MissAnswer, MissKind, MissQuery, Verdict,
};
use holdfast_director::load::LoadExchange;
use holdfast_director::persistence::BindingClaim;
use holdfast_director::session::{SessionTable, Slot, SweepPolicy, Sweeper};
use holdfast_director::tables::{ForwardingTables, Leases, NextHop, NextHops, Route, TableInputs};
use holdfast_schema::availability::Transitions;
pub use holdfast_schema::cluster::*;
pub use holdfast_schema::config::*;
use holdfast_schema::flow::FlowKey;
pub use holdfast_schema::flow::Protocol::{self, Tcp, Udp};
use holdfast_schema::persistence::Binding;
pub use holdfast_schema::session::ForwardingMode::{self, Dnat, DsrL2, DsrTunnel, FullNat};
pub use holdfast_schema::session::{SessionRecord, SessionSink};

use crate::no_allocation::counting;
pub use crate::support::packet::*;
pub use crate::support::*;

pub const MODES: [ForwardingMode; 4] = [FullNat, Dnat, DsrL2, DsrTunnel];
/// The initial sequence number of every client.
pub const ISN: u32 = 100;
/// The initial sequence number of every backend.
pub const BACKEND_ISN: u32 = 900;

/// Every combination of forwarding mode and protocol.
pub fn all_kinds() -> impl Iterator<Item = (ForwardingMode, Protocol)> {
    MODES.into_iter().flat_map(|mode| [(mode, Tcp), (mode, Udp)])
}

/// A port of the client with number `host`. Clients 0 to 255 share a /24.
pub fn client(host: u32, port: u16) -> SocketAddrV4 {
    at(Ipv4Addr::from(u32::from(Ipv4Addr::new(198, 18, 0, 0)) + host), port)
}

pub fn backend_id(number: u8) -> BackendId {
    BackendId(number.into())
}

fn backend_ip(number: u8) -> Ipv4Addr {
    Ipv4Addr::new(10, 1, 0, number)
}

pub fn v4(address: SocketAddr) -> SocketAddrV4 {
    let SocketAddr::V4(address) = address else { panic!("{address} is not an IPv4 address") };
    address
}

/// A packet's verdict and the resulting frame.
pub type Output = (Verdict, Vec<u8>);

/// The number of the backend that receives a packet, or the reason why the packet was dropped.
#[track_caller]
pub fn destination((verdict, frame): &Output) -> Result<u8, DropReason> {
    match (verdict, &frame[..6]) {
        (Verdict::Transmit, [2, 0, 0, 0, 1, number]) => Ok(*number),
        (Verdict::Drop(reason), _) => Err(*reason),
        other => panic!("the packet went to no backend: {other:?}"),
    }
}

pub struct Director {
    /// The session that the core has last queued for registration with its witnesses.
    pub registered: Option<Slot>,
    pub lab: Lab,
    pub cluster: ClusterState,
    pub unhealthy: BTreeSet<u8>,
    /// The backends without a next hop.
    pub unresolved: BTreeSet<u8>,
    /// The backends whose next hop is a router. That router has the backend's MAC address.
    pub behind_router: BTreeSet<u8>,
    pub transitions: Transitions,
    pub leases: Leases,
    /// The destination and the protocol of the clients' packets.
    pub vip: SocketAddrV4,
    pub protocol: Protocol,
    id: DirectorId,
    exchange: LoadExchange,
    next_host: u32,
}

impl Director {
    /// The number of persistence bindings for which a director has room.
    pub const BINDINGS: u32 = 64;

    pub fn new(
        kind: (ForwardingMode, Protocol),
        weights: &[u16],
        set: impl FnOnce(&mut ListenerOptions),
    ) -> Director {
        let mut spec = ListenerSpec::new("main", VIP.into(), WEB, kind.1, "main");
        spec.mode = kind.0;
        set(&mut spec.options);
        let group = Group { id: GroupId(1), spec: GroupSpec::new("main"), backends: [].into() };
        let cluster = ClusterState {
            listeners: [("main".into(), Listener { id: ListenerId(1), spec })].into(),
            groups: [("main".into(), group)].into(),
            next: NextIds { listener: 2, group: 2, backend: 1, ..NextIds::default() },
            ..cluster()
        };
        let mut director = Director::of(ME, cluster, kind.1);
        for weight in weights.iter() {
            director.add_backend(*weight);
        }
        director
    }

    fn of(id: DirectorId, cluster: ClusterState, protocol: Protocol) -> Director {
        let table = Arc::new(SessionTable::seeded(4_000, 2_000, id, 1, 1));
        let config = CoreConfig {
            waiting_packets: 256,
            query_burst: 400,
            prefix_query_burst: 200,
            ..CoreConfig::for_workers(4_000, 1)
        };
        let mut lab = Lab::with_table(table, tables_of(&crate::support::cluster()), config);
        lab.skip_counter_slot_checks();
        let mut director = Director {
            lab,
            cluster,
            unhealthy: BTreeSet::new(),
            unresolved: BTreeSet::new(),
            behind_router: BTreeSet::new(),
            transitions: Transitions::default(),
            leases: Leases::new(),
            vip: at(VIP, WEB),
            protocol,
            id,
            exchange: LoadExchange::default(),
            registered: None,
            next_host: id.0 << 16,
        };
        director.install_over(false);
        director
    }

    /// Another director with the same configuration.
    pub fn peer(&self) -> Director {
        Director::of(OTHER, self.cluster.clone(), self.protocol)
    }

    /// Rebuilds the tables after a change of the configuration, the health or the transitions.
    pub fn install(&mut self) {
        self.install_over(true);
    }

    fn install_over(&mut self, has_previous: bool) {
        let hop = |dst_mac| NextHop { src_mac: MAC_ME, dst_mac, mtu: 1_500 };
        let neighbour = |number| {
            let prefix = format!("{}/32", backend_ip(number)).parse().unwrap();
            let hop = hop([2, 0, 0, 0, 1, number]);
            if self.unresolved.contains(&number) {
                (prefix, Route::Unusable)
            } else if self.behind_router.contains(&number) {
                (prefix, Route::Gateway([hop].into()))
            } else {
                (prefix, Route::Neighbour(hop))
            }
        };
        let default = ("0.0.0.0/0".parse().unwrap(), Route::Gateway([hop(MAC_ROUTER)].into()));
        let inputs = TableInputs {
            own_id: self.id,
            health: &|id| !self.unhealthy.contains(&(id.0 as u8)),
            transitions: &self.transitions,
            leases: &self.leases,
            next_hops: Arc::new(NextHops::from_routes(
                (1..10).map(neighbour).chain([default]),
                None,
            )),
            max_bindings: Director::BINDINGS,
        };
        let previous = has_previous.then_some(&self.lab.tables);
        let tables = ForwardingTables::build_from(&self.cluster, inputs, previous);
        self.lab.tables = tables.with_dead_since(self.now_ms(), |_| true, previous);
        self.lab.table.removal().configure(self.lab.tables.configured());
        self.lab.table.fast_lane().unwrap().prepare(&self.lab.tables);
        self.lab.table.flow_entries().revalidate(&self.lab.tables);
    }

    /// Runs one pass of the sweep.
    pub fn sweep(&mut self) {
        let lab = &self.lab;
        let policy = SweepPolicy::STEADY;
        Sweeper::new(&lab.table).step(
            &lab.table,
            &lab.tables,
            self.now_ms(),
            &policy,
            64,
            &mut Vec::new(),
        );
    }

    pub fn listener(&mut self) -> &mut ListenerSpec {
        &mut self.cluster.listeners.get_mut("main").unwrap().spec
    }

    pub fn group(&mut self) -> &mut Group {
        self.cluster.groups.get_mut("main").unwrap()
    }

    /// Adds a backend that uses the listener's port.
    pub fn add_backend(&mut self, weight: u16) {
        let number = self.cluster.next.backend as u8;
        self.cluster.next.backend += 1;
        let spec = BackendSpec::new(number.to_string(), at(backend_ip(number), WEB).into());
        let backend =
            Backend { id: backend_id(number), spec: BackendSpec { weight, ..spec }.into() };
        self.group().backends.insert(number.to_string(), backend);
        self.install();
    }

    pub fn set_backend(&mut self, number: u8, set: impl FnOnce(&mut BackendSpec)) {
        set(&mut self.group().backends.get_mut(&number.to_string()).unwrap().spec);
        self.install();
    }

    pub fn set_unhealthy(&mut self, numbers: &[u8]) {
        self.unhealthy = numbers.iter().copied().collect();
        self.install();
    }

    pub fn set_options(&mut self, set: impl FnOnce(&mut ListenerOptions)) {
        set(&mut self.listener().options);
        self.install();
    }

    /// Adds a changed copy of the first listener on another port.
    pub fn add_listener(&mut self, port: u16, set: impl FnOnce(&mut ListenerSpec)) {
        let mut spec = self.cluster.listeners["main"].spec.clone();
        (spec.name, spec.port, spec.options.ports) = (format!("port-{port}"), port, None);
        set(&mut spec);
        let id = ListenerId(self.cluster.next.listener);
        self.cluster.next.listener += 1;
        self.cluster.listeners.insert(spec.name.clone(), Listener { id, spec });
        self.install();
    }

    pub fn now_ms(&self) -> u64 {
        self.lab.now_ns / MS
    }

    pub fn count(&self, count: Count) -> u64 {
        self.lab.counters().count(count)
    }

    /// Processes one packet, which may stay in the waiting room.
    pub fn receive(&mut self, packet: &Packet) -> Output {
        let bytes = packet.bytes();
        let mut chunk = [&[0; 100][..], &bytes, &[0; 700]].concat();
        let mut frames = [Frame::new(&mut chunk, 100, bytes.len())];
        let mut verdicts = [Verdict::Parked];
        let before = counting::count();
        self.lab.core.process(&self.lab.tables, self.lab.now_ns, &mut frames, &mut verdicts);
        self.lab.core.take_young(|slot| {
            self.registered = Some(slot);
            true
        });
        assert_eq!(counting::count(), before, "the packet core allocated memory");
        self.lab.check_counters();
        (verdicts[0], frames[0].packet().to_vec())
    }

    /// The only query that is due.
    #[track_caller]
    pub fn query(&mut self) -> MissQuery {
        let queries = self.lab.take_queries();
        assert_eq!(queries.len(), 1, "{queries:?}");
        queries[0]
    }

    /// Passes an answer to the core, and returns the packets that it releases.
    pub fn answer(&mut self, answer: impl Into<Resolution>) -> Vec<Output> {
        let answer = answer.into();
        self.released_by(|core, tables, now_ns, release| {
            core.answer(tables, now_ns, &answer, release)
        })
    }

    /// Lets time pass, and returns the packets that the core then releases.
    pub fn wait_ms(&mut self, ms: u64) -> Vec<Output> {
        self.lab.advance_ms(ms);
        self.released_by(Core::poll)
    }

    pub fn released_by(
        &mut self,
        call: impl FnOnce(&mut Core, &ForwardingTables, u64, &mut Release<'_>),
    ) -> Vec<Output> {
        let mut released = Vec::new();
        let mut by_test = 0;
        let before = counting::count();
        call(&mut self.lab.core, &self.lab.tables, self.lab.now_ns, &mut |frame, verdict| {
            let before = counting::count();
            released.push((verdict, frame.packet().to_vec()));
            by_test += counting::count() - before;
        });
        assert_eq!(counting::count(), before + by_test, "the packet core allocated memory");
        self.lab.check_counters();
        released
    }

    /// Decides a claim as the client's arbiter.
    pub fn grant(&self, query: &MissQuery) -> Option<Binding> {
        let MissKind::Claim(backend) = query.kind else { return None };
        let key = query.key;
        let listener = self.lab.tables.listener(&key.dst, key.dst_port, key.protocol)?;
        let claim =
            BindingClaim { key: listener.affinity?.key(&key.src), backend, stamp: self.now_ms() };
        self.lab.tables.grant_claim(listener, &claim, self.now_ms())
    }

    /// Processes one packet as in a cluster of one director: every query is answered with "no such session", and every
    /// persistence claim is granted. If a connection limit holds the packet, the clock advances until the packet is
    /// released.
    pub fn send(&mut self, packet: &Packet) -> Output {
        let output = self.receive(packet);
        self.settle(output)
    }

    /// Like [`Director::send`], for a packet that was already processed once.
    pub fn settle(&mut self, mut output: Output) -> Output {
        while output.0 == Verdict::Parked {
            let mut released = match self.lab.take_queries()[..] {
                [] => self.wait_ms(50),
                [query] => {
                    self.grant(&query);
                    self.answer(unopposed(&query))
                }
                ref queries => panic!("{queries:?}"),
            };
            output = released.pop().unwrap_or(output);
        }
        output
    }

    /// Processes one packet. If it causes a query, `other` answers from its sessions.
    pub fn send_asking(&mut self, other: &Director, packet: &Packet) -> Output {
        let output = self.receive(packet);
        if output.0 != Verdict::Parked {
            return output;
        }
        let MissQuery { id, key, .. } = self.query();
        let answer = match other.lab.table.find(&key).session() {
            Some(record) => MissAnswer::Found { id, record },
            None => MissAnswer::Denied { id },
        };
        self.answer(answer).pop().expect("the answer releases the packet")
    }

    /// A segment of a client. For UDP, the result is a datagram.
    pub fn packet(&self, from: SocketAddrV4, flags: u8, seq: u32, ack: u32) -> Packet {
        match self.protocol {
            Tcp => Packet::tcp(from, self.vip, flags, seq, ack),
            Udp => Packet::udp(from, self.vip),
        }
    }

    pub fn syn(&self, from: SocketAddrV4) -> Packet {
        self.packet(from, SYN, ISN, 0)
    }

    pub fn ack(&self, from: SocketAddrV4) -> Packet {
        self.packet(from, ACK, ISN + 1, BACKEND_ISN + 1)
    }

    #[track_caller]
    pub fn session(&self, from: SocketAddrV4) -> SessionRecord {
        let key = FlowKey::new(self.protocol, from.into(), self.vip.into());
        self.lab.table.find(&key).session().expect("the client has a session")
    }

    /// The backend's answer to a client's first packet.
    pub fn reply(&self, from: SocketAddrV4, flags: u8) -> Packet {
        let reply = self.session(from).reply;
        let src = v4(SocketAddr::new(reply.src.to_ip(), reply.src_port));
        let dst = v4(SocketAddr::new(reply.dst.to_ip(), reply.dst_port));
        match self.protocol {
            Tcp => Packet::tcp(
                src,
                dst,
                flags,
                if flags & SYN == 0 { 0 } else { BACKEND_ISN },
                ISN + 1,
            ),
            Udp => Packet::udp(src, dst),
        }
    }

    /// Sends a client's first packet.
    pub fn open(&mut self, from: SocketAddrV4) -> Result<u8, DropReason> {
        destination(&self.send(&self.syn(from)))
    }

    /// Sends the backend's answer and the client's next packet.
    pub fn complete(&mut self, from: SocketAddrV4) -> Result<u8, DropReason> {
        if !self.session(from).mode.is_direct() {
            let (verdict, frame) = self.send(&self.reply(from, SYN | ACK));
            assert_eq!(
                (verdict, verified_endpoints(&frame)),
                (Verdict::Transmit, (self.vip, from))
            );
        }
        self.lab.advance_ms(1);
        self.resume(from)
    }

    /// Sends a packet of an established session.
    pub fn resume(&mut self, from: SocketAddrV4) -> Result<u8, DropReason> {
        destination(&self.send(&self.ack(from)))
    }

    /// Establishes a session, and confirms its client's binding.
    pub fn connect(&mut self, from: SocketAddrV4) -> Result<u8, DropReason> {
        let backend = self.open(from)?;
        assert_eq!(self.complete(from), Ok(backend));
        self.lab.tables.confirm_bindings(self.now_ms(), usize::MAX, drop);
        Ok(backend)
    }

    /// Closes a TCP connection with a reset from the client.
    pub fn close(&mut self, from: SocketAddrV4) {
        destination(&self.send(&self.packet(from, RST, ISN + 1, 0))).unwrap();
        assert!(self.session(from).flags.closing());
    }

    /// Sends the client's FIN.
    pub fn finish(&mut self, from: SocketAddrV4) {
        let ack = self.session(from).client.ack;
        destination(&self.send(&self.packet(from, FIN | ACK, ISN + 1, ack))).unwrap();
    }

    /// Connects new clients, and returns how many of them each backend received.
    pub fn shares(&mut self, clients: u32) -> Vec<u32> {
        let mut shares = vec![0; self.cluster.next.backend as usize - 1];
        for _ in 0..clients {
            self.next_host += 1;
            shares[usize::from(self.connect(client(self.next_host, 2_000)).unwrap()) - 1] += 1;
        }
        shares
    }

    /// Sends this director's session counts to `other`.
    pub fn report_to(&mut self, other: &mut Director) {
        let now_ms = self.now_ms();
        if let Some(report) = self.exchange.report(self.lab.table.load(), &self.lab.tables, now_ms)
        {
            other.exchange.apply(other.lab.table.load(), self.id, &report, other.lab.now_ns);
        }
    }
}
