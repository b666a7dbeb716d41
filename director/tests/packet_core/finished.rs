//! Tests that closed connections and flows that `udp-replies` has ended yield their local ports and slots.

use std::collections::BTreeSet;
use std::net::SocketAddrV4;
use std::sync::Arc;

use holdfast_director::core::{CoreConfig, DropReason, Verdict};
use holdfast_director::session::{SessionTable, SweepPolicy, Sweeper};
use holdfast_director::tables::PortGrant;
use holdfast_schema::bucket::ShardSet;
use holdfast_schema::cluster::ClusterState;
use holdfast_schema::config::NumberSet;
use holdfast_schema::flow::{Addr, Protocol};
use holdfast_schema::session::{SessionChange, SessionFlags, SessionRecord, SessionSink};

use super::forged_misses::forged;
use super::support::packet::*;
use super::support::*;

type Endpoints = (SocketAddrV4, SocketAddrV4);

/// The number of granted ports in each class.
pub const PORTS: usize = 64;

/// A director with one LIP and one backend, and a store that expires nothing.
pub struct Director {
    pub lab: Lab,
    sweeper: Sweeper,
    quorum: ShardSet,
    creates: usize,
    udp_port: u16,
    /// The clients whose sessions were reported as ended, to the store or to the witnesses.
    ended: BTreeSet<std::net::SocketAddr>,
}

impl Director {
    fn new(capacity: u32) -> Director {
        Director::with_udp_port(capacity, 53)
    }

    fn with_udp_port(capacity: u32, udp_port: u16) -> Director {
        Director::with(capacity, |cluster| {
            cluster.listeners.get_mut("dns").unwrap().spec.port = udp_port
        })
    }

    pub fn with(capacity: u32, adjust: impl Fn(&mut ClusterState)) -> Director {
        let mut cluster = cluster();
        cluster.lips.remove(&OWN_LIPS[1].into());
        cluster.listeners.get_mut("dns").unwrap().spec.group = "narrow".into();
        adjust(&mut cluster);
        let udp_port = cluster.listeners["dns"].spec.port;
        let table = Arc::new(SessionTable::seeded(capacity, capacity / 4, ME, 1, 1));
        let sweeper = Sweeper::new(&table);
        let mut lab =
            Lab::with_table(table, tables_of(&cluster), CoreConfig::for_workers(capacity, 1));
        lab.skip_counter_slot_checks();
        for protocol in [Protocol::Tcp, Protocol::Udp] {
            lab.tables.ports().set_grant(protocol, PortGrant { usable: 0xf0, confined: false });
        }
        Director {
            lab,
            sweeper,
            quorum: ShardSet::ALL,
            creates: 0,
            udp_port,
            ended: BTreeSet::new(),
        }
    }

    pub fn wait(&mut self, ms: u64) {
        self.lab.advance_ms(ms);
        let table = &self.lab.table;
        let now_ms = self.lab.now_ns / MS;
        let policy = SweepPolicy { quorum: self.quorum, ..SweepPolicy::STEADY };
        let mut changes = Vec::new();
        self.sweeper.step(table, &self.lab.tables, now_ms, &policy, 10_000, &mut changes);
        let mut reports = Vec::new();
        for (_, change) in changes {
            if let SessionChange::Create(record) = &change {
                self.creates += 1;
                table.created(record);
            } else if let SessionChange::Update(update) = &change {
                reports.push((update.key, update.flags));
                table.updated(update);
            }
        }
        self.lab.core.take_young(|slot| {
            reports
                .extend(table.registrations().young_record(slot, now_ms).map(|r| (r.key, r.flags)));
            true
        });
        let ends = reports.iter().filter(|(_, flags)| flags.has(SessionFlags::RESET));
        self.ended.extend(ends.map(|(key, _)| key.source()));
    }

    /// Forwards a datagram for each `q` in `script`, and a reply for each `r`.
    fn exchange(&mut self, client: SocketAddrV4, script: &str) -> Endpoints {
        let query = Packet::udp(client, at(VIP, self.udp_port)).bytes();
        let (local, backend) = verified_endpoints(&self.lab.sent(&query));
        for step in script.chars().skip(1) {
            let reply = Packet::udp(backend, local).bytes();
            let (packet, to) = if step == 'q' { (&query, backend) } else { (&reply, client) };
            assert_eq!(verified_endpoints(&self.lab.sent(packet)).1, to);
        }
        (local, backend)
    }

    fn connect(&mut self, client: SocketAddrV4) -> Endpoints {
        let segment =
            |flags, seq, ack| Packet::tcp(client, at(VIP, SMALL_MTU_WEB), flags, seq, ack).bytes();
        let (local, backend) = verified_endpoints(&self.lab.sent(&segment(SYN, 100, 0)));
        let answer = self.lab.sent(&Packet::tcp(backend, local, SYN | ACK, 900, 101).bytes());
        assert_eq!(verified_endpoints(&answer).1, client);
        self.lab.sent(&segment(ACK, 101, 901));
        (local, backend)
    }

    fn close(&mut self, client: SocketAddrV4, (local, backend): Endpoints) {
        self.lab.sent(&Packet::tcp(backend, local, FIN | ACK, 901, 101).bytes());
        self.lab.sent(&Packet::tcp(client, at(VIP, SMALL_MTU_WEB), FIN | ACK, 101, 902).bytes());
    }
}

/// Clients whose sessions share one port class, enough for three laps.
pub fn clients(protocol: Protocol) -> Vec<SocketAddrV4> {
    let address = Addr::from_v4_octets(CLIENT.octets());
    let ports = (1..u16::MAX).filter(|port| KEY.bucket(protocol, &address, *port).index() == 0);
    ports.map(|port| at(CLIENT, port)).take(3 * PORTS).collect()
}

#[test]
fn replicated_closed_connections_yield_ports_in_turn() {
    for keeps_quorum in [true, false] {
        let mut director = Director::new(1_000);
        let clients = clients(Protocol::Tcp);
        let mut used = Vec::new();
        for (n, client) in clients.iter().enumerate() {
            if n == PORTS / 2 && !keeps_quorum {
                director.quorum = ShardSet::NONE;
            }
            used.push(director.connect(*client));
            if let Some(old) = n.checked_sub(16) {
                director.close(clients[old], used[old]);
            }
            if let Some(old) = n.checked_sub(PORTS) {
                assert_eq!(used[n], used[old]);
                assert!(!keeps_quorum || director.ended.contains(&clients[old].into()));
            }
            director.wait(250);
        }
        assert!(director.creates > 16);
    }
}

#[test]
fn answered_dns_and_ntp_flows_yield_ports() {
    for (port, quorum) in [(53, ShardSet::ALL), (123, ShardSet::NONE)] {
        let mut director = Director { quorum, ..Director::with_udp_port(1_000, port) };
        let scripts = ["qr", "qqrr", "q", "qqr"];
        let clients = clients(Protocol::Udp);
        let mut used = Vec::new();
        for (client, script) in
            clients.iter().zip(scripts.into_iter().chain(std::iter::repeat("qr")))
        {
            used.push(director.exchange(*client, script));
            director.wait(100);
        }
        for (n, script) in scripts.iter().enumerate() {
            assert_eq!(used[n + 1..].contains(&used[n]), n < 2, "{script}");
        }
    }
}

#[test]
fn only_port_53_of_a_list_ends_its_flows() {
    let mut director = Director::with(1_000, |cluster| {
        cluster.listeners.get_mut("dns").unwrap().spec.options.ports =
            NumberSet::new([53..=53, 853..=853]);
    });
    for (port, ends) in [(53, true), (853, false)] {
        director.udp_port = port;
        let client = at(CLIENT, 40_000 + port);
        director.exchange(client, "qr");
        assert_eq!(director.lab.table.session_of(client, at(VIP, port)).flags.closing(), ends);
    }
}

#[test]
fn late_message_reaches_its_client_although_ports_ran_out() {
    // The burst exceeds the limit on young sessions that applies during a shortage of slots.
    for pause_ms in [100, 1] {
        let mut director = Director::with_udp_port(4_000, 5_683);
        let clients = clients(Protocol::Udp);
        let mut used = Vec::new();
        for client in &clients[..PORTS] {
            used.push(director.exchange(*client, "qr"));
            director.wait(pause_ms);
        }
        director.wait(2_000);
        for client in &clients[PORTS..] {
            let query = Packet::udp(*client, at(VIP, 5_683)).bytes();
            assert_eq!(director.lab.process_one(&query).0, Verdict::Drop(DropReason::NoFreePort));
        }
        for (client, (local, backend)) in clients.iter().zip(used) {
            let message = director.lab.sent(&Packet::udp(backend, local).bytes());
            assert_eq!(verified_endpoints(&message).1, *client);
        }
    }
}

#[test]
fn steady_queries_are_neither_flood_nor_replicated() {
    let mut director = Director::new(1_000);
    for n in 0..4_000 {
        director.exchange(forged(n), "qr");
        director.wait(33);
        assert_eq!(director.lab.table.stats().half_open, 0);
    }
    assert_eq!(director.creates, 0);
}

#[test]
fn registration_displaces_earlier_flow_of_its_port() {
    let mut director = Director::new(1_000);
    let client = at(CLIENT, 40_000);
    director.exchange(client, "qr");
    let table = &director.lab.table;
    let mut record = table.session_of(client, at(VIP, 53));
    for remaining in [1, 0] {
        table.registered(std::slice::from_ref(&record));
        assert_eq!(table.sessions(), remaining);
        record.key.src_port += 1;
        record.incarnation.stamp += 1;
    }
}

#[test]
fn stale_copy_never_forwards_data_of_next_client() {
    let mut owner = Director::new(1_000);
    let client = at(CLIENT, 40_000);
    let endpoints = owner.connect(client);
    owner.close(client, endpoints);
    owner.exchange(client, "qr");
    for (port, flag) in [
        (SMALL_MTU_WEB, SessionFlags::default()),
        (53, SessionFlags::RESET),
        (53, SessionFlags::default()),
    ] {
        let mut copy =
            SessionRecord { owner: OTHER, ..owner.lab.table.session_of(client, at(VIP, port)) };
        (copy.flags, copy.reply.dst) =
            (copy.flags.with(flag), Addr::from_v4_octets(FOREIGN_LIP.octets()));
        copy.incarnation.creator = OTHER;
        let mut other = Director::new(1_000);
        other.lab.table.remote().install(&copy, START / MS).unwrap();
        other.wait(2_000);
        let backend = endpoints.1;
        let local = at(FOREIGN_LIP, copy.reply.dst_port);
        let packet = match port {
            53 => Packet::udp(backend, local),
            _ => Packet::tcp(backend, local, ACK, 0x4000_0000, 0x7000_0000),
        };
        assert_eq!(other.lab.process_one(&packet.payload(b"secret").bytes()).0, Verdict::Parked);
        let query = other.lab.take_queries()[0];
        assert!(matches!(other.lab.answer(unopposed(&query))[..], [(Verdict::Drop(_), _)]));
    }
}
