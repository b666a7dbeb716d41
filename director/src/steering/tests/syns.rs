//! Compares the XDP program's handling of SYNs with that of a worker, for seeded random SYNs.

use std::net::IpAddr;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;

use etherparse::{PacketBuilder, TcpHeader};
use holdfast_schema::cluster::{BackendId, ClusterState, DirectorId, ListenerId};
use holdfast_schema::config::{NumberSet, Scheduler, SynCookies, Tunnel};
use holdfast_schema::prefix::Prefix;
use holdfast_schema::session::ForwardingMode::{self, Dnat, DsrL2, DsrTunnel, FullNat};
use holdfast_test_support::privileged;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use crate::core::{Core, CoreConfig, Frame, HEADROOM, Verdict};
use crate::fast_lane::tests::run::run;
use crate::session::SessionTable;
use crate::steering::Steering;
use crate::steering::plan::{PLAN_LISTENERS, PLAN_PAGES, PLAN_SLOTS, PLAN_TARGETS};
use crate::syn_cookie::CookieKeys;
use crate::tables::{ForwardingTables, NextHop, NextHops, fixture};
use crate::xdp::monotonic_ns;

const XDP_TX: u32 = 3;
const MAC: [u8; 6] = [2, 0, 0, 0, 0, 0xd0];
const VIPS: [&str; 2] = [fixture::VIP, "2001:db8:113::10"];
const LINUX: &[u8] = &[2, 4, 5, 180, 4, 2, 8, 10, 0, 0, 0, 1, 0, 0, 0, 0, 1, 3, 3, 9];

/// Unusual source addresses for IPv4 and for IPv6: invalid addresses, a VIP, a LIP, a denied client and a backend.
const ODD_SOURCES: [[&str; 8]; 2] = [
    [
        "0.1.2.3",
        "127.0.0.1",
        "224.0.0.1",
        "255.0.0.1",
        VIPS[0],
        "192.0.2.3",
        "9.9.9.9",
        "198.51.0.1",
    ],
    [
        "::1",
        "::ffff:1.2.3.4",
        "fe80::1",
        "ff02::1",
        VIPS[1],
        "2001:db8:9::1",
        "9::9",
        "2001:db8:1::1",
    ],
];

fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

/// A listener in `mode` for the ports 200 to 600. Inside that range, port 300 has a listener without a defence, and port
/// 301 has one with cookies.
fn cluster(mode: ForwardingMode, tunnel: Tunnel, (is_v6, to_v6): (bool, bool)) -> ClusterState {
    let mut cluster = fixture::cluster(&[1, 2, 3]);
    cluster.lips.insert(ip("2001:db8:9::1"), cluster.lips[&ip("192.0.2.1")].to_owned());
    for backend in cluster.groups.get_mut("web").unwrap().backends.values_mut() {
        backend.spec.address.set_port(0);
        if to_v6 {
            backend.spec.address.set_ip(ip(&format!("2001:db8:1::{}", backend.id.0)));
        }
    }
    let mut range = cluster.listeners["http"].clone();
    range.spec.vip = ip(VIPS[usize::from(is_v6)]);
    for (port, cookies) in [(300, SynCookies::Never), (301, SynCookies::Always)] {
        let mut single = range.clone();
        (single.id, single.spec.port) = (ListenerId(port.into()), port);
        (single.spec.options.syn_cookies, single.spec.options.mss) = (cookies, Some(1_300));
        cluster.listeners.insert(port.to_string(), single);
    }
    (range.spec.mode, range.spec.port, range.spec.options.tunnel) = (mode, 200, tunnel);
    range.spec.options.ports = NumberSet::new([200..=600]);
    range.spec.options.deny = ["9.9.9.9", "9::9"].map(|a| Prefix::host(ip(a))).to_vec().into();
    cluster.listeners.insert("http".into(), range);
    cluster
}

fn frame(client: IpAddr, tcp: TcpHeader, ttl: u8, data: &[u8]) -> Vec<u8> {
    let link = PacketBuilder::ethernet2([2, 1, 2, 3, 4, 5], MAC);
    let mut frame = Vec::new();
    let packet = match (client, ip(VIPS[usize::from(client.is_ipv6())])) {
        (IpAddr::V4(from), IpAddr::V4(to)) => link.ipv4(from.octets(), to.octets(), ttl),
        (IpAddr::V6(from), IpAddr::V6(to)) => link.ipv6(from.octets(), to.octets(), ttl),
        _ => unreachable!("both addresses belong to one family"),
    };
    packet.tcp_header(tcp).write(&mut frame, data).unwrap();
    frame
}

fn usual_syn(rng: &mut SmallRng, is_v6: bool, port: u16) -> (IpAddr, TcpHeader) {
    let mut tcp = TcpHeader::new(rng.random(), port, rng.random(), rng.random());
    (tcp.syn, tcp.ece, tcp.acknowledgment_number) = (true, rng.random(), rng.random());
    tcp.set_options_raw(LINUX).unwrap();
    if is_v6 {
        ((rng.random::<u128>() >> 4 | 1 << 125).to_be_bytes().into(), tcp)
    } else {
        ((rng.random::<u32>() >> 3 | 1 << 30).to_be_bytes().into(), tcp)
    }
}

fn random_option(rng: &mut SmallRng) -> Vec<u8> {
    let size =
        [1, 536, 1_200, 1_220, 1_340, 1_380, 1_420, 1_440, 1_460, u16::MAX].choose(rng).unwrap();
    match rng.random_range(0..9) {
        0..3 => [[2, 4], (size - rng.random_range(0..2)).to_be_bytes()].concat(),
        3 | 4 => vec![3, 3, rng.random_range(0..20)],
        5 => vec![4, 2],
        6 => vec![1],
        _ => vec![rng.random_range(0..6), rng.random_range(0..7)],
    }
}

/// Returns a random SYN frame, and whether the BPF program must handle that frame.
fn random_syn(rng: &mut SmallRng, is_v6: bool, ports: &[u16]) -> (Vec<u8>, bool) {
    let port = *ports.choose(rng).unwrap();
    let (mut client, mut tcp) = usual_syn(rng, is_v6, port);
    let options: Vec<u8> = (0..rng.random_range(0..6)).flat_map(|_| random_option(rng)).collect();
    tcp.set_options_raw(&options).unwrap();
    let oddity = rng.random_range(0..24);
    let mut ttl = 64;
    let mut data = &[][..];
    match oddity {
        0 | 1 => client = ip(ODD_SOURCES[usize::from(is_v6)].choose(rng).unwrap()),
        2 => tcp.destination_port = *[0, 199, 300, 601].choose(rng).unwrap(),
        3 => (tcp.ack, tcp.rst, tcp.fin, tcp.urg) = rng.random(),
        4 => ttl = rng.random_range(0..3),
        5 => data = &[0; 4],
        6 => tcp.set_options_raw(&[&[1; 20][rng.random_range(0..20)..], LINUX].concat()).unwrap(),
        7 => tcp.source_port = 0,
        _ => {}
    }
    let mut frame = frame(client, tcp, ttl, data);
    let len = frame.len();
    let at = rng.random_range(14..frame.len());
    match oddity {
        8 | 9 => frame[at] ^= 1 << rng.random_range(0..8),
        10 => frame.truncate(at),
        11 => frame.resize(len + rng.random_range(1..30), 0xaa),
        12..18 => frame.resize(len.max(rng.random_range(55..=64)), 0xaa),
        _ => {}
    }
    (frame, oddity >= 12)
}

/// The XDP program and a worker, which share the fast lane's memory.
struct Pair {
    steering: Steering,
    program: OwnedFd,
    core: Core,
    tables: Arc<ForwardingTables>,
    now_ns: u64,
}

impl Pair {
    fn load(frame_bytes: u32) -> Option<Pair> {
        (privileged() && crate::steering::missing_barriers().is_none()).then_some(())?;
        let steering = Steering::for_test(1_024, frame_bytes);
        assert_eq!(steering.fast_lane().closed_reason(), None);
        let table = Arc::new(SessionTable::seeded(1_024, 256, DirectorId(1), 1, 1));
        table.flow_entries().set_fast_lane(steering.fast_lane().clone());
        // Set the worker's clock an hour ahead, so that the fast lane's lease does not expire during the test.
        let now_ns = monotonic_ns() + 3_600_000_000_000;
        steering.fast_lane().renew_lease(now_ns / 1_000_000);
        let worker = table.register_worker();
        let config = CoreConfig::for_workers(1_024, 1);
        let core = Core::new(table, worker, config, 1, Arc::default());
        let tables = Arc::new(fixture::tables(&fixture::cluster(&[1]), 1));
        Some(Pair { program: steering.program_fd(super::AT_XDP), steering, core, tables, now_ns })
    }

    /// Installs tables in which all listeners are flooded.
    fn install(&mut self, cluster: &ClusterState) {
        let hop =
            |id: BackendId| Some(NextHop { src_mac: MAC, dst_mac: [id.0 as u8; 6], mtu: 1_500 });
        let backends = cluster.groups["web"].backends.values();
        let routes = backends.map(|b| (Prefix::host(b.spec.address.ip()), hop(b.id)));
        let hops = Arc::new(NextHops::new(routes.collect()));
        let tables =
            Arc::new(ForwardingTables::build(cluster, DirectorId(1), &|_| true, hops, None));
        tables.listeners().iter().for_each(|listener| _ = listener.flood.count_begun(10_000));
        tables.review_defences(1, &[].into(), true);
        self.steering.set_addresses(tables.vips(), tables.lips()).unwrap();
        let maps = self.steering.access().clone();
        maps.install(tables.access(), |filters| self.steering.set_filters(&filters)).unwrap();
        self.tables = tables;
        self.update();
    }

    fn update(&self) {
        self.steering
            .syns()
            .lock()
            .update(
                self.tables.clone(),
                self.core.table().cookie_keys.get(),
                self.core.table().counters().slots(),
            )
            .unwrap();
    }

    fn rotate_keys(&self, rng: &mut SmallRng) {
        self.core
            .table()
            .cookie_keys
            .set(&CookieKeys { keys: rng.random(), issues_second: rng.random() });
        self.update();
    }

    fn by_program(&self, frame: &[u8]) -> Option<Vec<u8>> {
        let result = run(self.program.as_fd(), frame, 1);
        assert!(result.verdict == XDP_TX || result.frame == frame, "{frame:02x?} was damaged");
        (result.verdict == XDP_TX).then_some(result.frame)
    }

    fn by_worker(&mut self, frame: &[u8]) -> Option<Vec<u8>> {
        let mut chunk = [&[0; HEADROOM], frame, &[0; 100]].concat();
        let mut frames = [Frame::new(&mut chunk, HEADROOM, frame.len())];
        let mut verdicts = [Verdict::Parked];
        self.core.process(&self.tables, self.now_ns, &mut frames, &mut verdicts);
        (verdicts == [Verdict::Transmit]).then(|| frames[0].packet().to_vec())
    }

    fn compare(&mut self, rng: &mut SmallRng, is_v6: bool, ports: &[u16], syns: u32) {
        self.rotate_keys(rng);
        let before = self.steering.fast_lane().sent_by(0);
        let mut sent = 0;
        for _ in 0..syns {
            let (frame, is_usual) = random_syn(rng, is_v6, ports);
            let Some(mut got) = self.by_program(&frame) else {
                assert!(!is_usual, "the program did not handle {frame:02x?}");
                continue;
            };
            let expected = self.by_worker(&frame).unwrap_or_default();
            // Ignore trailing padding in the comparison. The worker removes it from a frame that enters a tunnel, but
            // the XDP program does not.
            if got.len() > expected.len() && got.ends_with(&frame[34..]) {
                got.truncate(expected.len().max(54));
            }
            assert_eq!(got, expected, "{frame:02x?}");
            sent += 1;
        }
        assert_eq!(self.steering.fast_lane().sent_by(0) - before, sent);
        let counts = || self.tables.listeners().iter().map(|l| l.flood.counts().stateless);
        let twice: Vec<_> = counts().map(|by_worker| 2 * by_worker).collect();
        self.steering.syns().lock().report_counts();
        assert_eq!((counts().collect::<Vec<_>>(), counts().sum::<u64>()), (twice, 2 * sent));
    }
}

#[test]
fn both_programs_handle_syns_like_a_worker() {
    let rng = &mut SmallRng::seed_from_u64(47);
    let plain = [FullNat, Dnat, DsrL2].map(|mode| (mode, Tunnel::Ipip));
    let tunnels = [Tunnel::Ipip, Tunnel::Gre, Tunnel::Gue].map(|tunnel| (DsrTunnel, tunnel));
    for mut pair in [4_096, 9_274].into_iter().filter_map(Pair::load) {
        for (mode, tunnel) in [plain, tunnels].concat() {
            for (is_v6, to_v6) in [(false, false), (true, true), (false, true), (true, false)] {
                let mut cluster =
                    cluster(mode, tunnel, (is_v6, if mode == Dnat { is_v6 } else { to_v6 }));
                let options = &mut cluster.listeners.get_mut("http").unwrap().spec.options;
                options.scheduler =
                    *[Scheduler::Maglev, Scheduler::SourceHash].choose(rng).unwrap();
                let mut ports = &[200, 301, 255, 256, 299, 600][..];
                if mode == Dnat && is_v6 != to_v6 {
                    (options.ports, options.backend_port, ports) = (None, Some(8_080), &ports[..2]);
                }
                pair.install(&cluster);
                pair.compare(rng, is_v6, ports, if mode == FullNat { 2_000 } else { 400 });
            }
        }
    }
}

#[test]
fn syn_that_the_program_forwarded_admits_its_ack() {
    let Some(mut pair) = Pair::load(4_096) else { return };
    let rng = &mut SmallRng::seed_from_u64(1);
    pair.rotate_keys(rng);
    for is_v6 in [false, true].repeat(4) {
        pair.install(&cluster(DsrL2, Tunnel::Ipip, (is_v6, is_v6)));
        let (client, mut tcp) = usual_syn(rng, is_v6, 200);
        let syn = frame(client, tcp.clone(), 64, &[]);
        let forwarded = pair.by_program(&syn).unwrap();
        (tcp.syn, tcp.ack, tcp.sequence_number) = (false, true, tcp.sequence_number + 1);
        for _ in 0..20 {
            assert_eq!(
                pair.by_worker(&frame(client, tcp.clone(), 64, &[])).unwrap()[..6],
                forwarded[..6]
            );
        }
        assert_eq!(pair.by_program(&syn), None, "the worker must see the SYN of an open session");
    }
}

#[test]
fn program_needs_keys_a_flood_and_a_lease() {
    let Some(mut pair) = Pair::load(4_096) else { return };
    let rng = &mut SmallRng::seed_from_u64(2);
    let syns = [200, 301].map(|port| usual_syn(rng, false, port)).map(|s| frame(s.0, s.1, 64, &[]));
    let answers = |pair: &Pair| syns.each_ref().map(|syn| pair.by_program(syn).is_some());
    pair.install(&cluster(FullNat, Tunnel::Ipip, (false, false)));
    assert_eq!(answers(&pair), [false, false]);
    pair.rotate_keys(rng);
    assert_eq!(answers(&pair), [true, true]);
    (1..20).for_each(|second| pair.tables.listeners()[0].flood.review(second * 1_000));
    pair.update();
    assert_eq!(answers(&pair), [false, true]);
    pair.steering.fast_lane().renew_lease(0);
    assert_eq!(answers(&pair), [false, false]);
}

#[test]
fn known_client_reaches_the_worker_until_its_credits_are_spent() {
    let Some(mut pair) = Pair::load(4_096) else { return };
    let rng = &mut SmallRng::seed_from_u64(3);
    pair.rotate_keys(rng);
    for is_v6 in [false, true] {
        pair.install(&cluster(FullNat, Tunnel::Ipip, (is_v6, is_v6)));
        let (client, tcp) = usual_syn(rng, is_v6, 200);
        pair.steering.fast_lane().set_note(pair.tables.source_hash(&client.into()), Some(2));
        let syn = frame(client, tcp, 64, &[]);
        for _ in 0..2 {
            assert!(pair.by_program(&syn).is_none() && pair.by_worker(&syn).is_some());
        }
        assert!(pair.by_program(&syn).is_some());
    }
}

#[test]
fn limits_of_the_plan_match_the_bpf_source() {
    let limits = format!(
        "PLAN_LISTENERS {PLAN_LISTENERS}\n#define PLAN_TARGETS {PLAN_TARGETS}\n#define PLAN_SLOTS {PLAN_SLOTS}\n\
         #define PLAN_PAGES {PLAN_PAGES}\n"
    );
    assert!(include_str!("../../../bpf/plan.h").contains(&limits));
}

#[test]
fn syns_get_cookies_while_the_worker_is_behind() {
    let Some(mut pair) = Pair::load(4_096) else { return };
    let rng = &mut SmallRng::seed_from_u64(2);
    let _socket = pair.steering.add_idle_socket();
    pair.install(&cluster(FullNat, Tunnel::Ipip, (false, false)));
    pair.rotate_keys(rng);
    let [at_tc, behind_pair] = [super::AT_TC, crate::steering::attach::BEHIND_PAIR]
        .map(|name| pair.steering.program_fd(name));
    for socket in [0, super::CARD_QUEUES] {
        pair.steering.fast_lane().shed_from(socket, 1);
    }
    for (port, verdicts) in [
        (300, [super::XDP_REDIRECT; 2]),
        (300, [super::XDP_DROP; 2]),
        (200, [XDP_TX, super::XDP_PASS]),
    ] {
        let (client, tcp) = usual_syn(rng, false, port);
        let syn = frame(client, tcp, 64, &[]);
        let stamped = run(at_tc.as_fd(), &syn, 1);
        assert_eq!(stamped.verdict, super::TC_ACT_REDIRECT);
        let results =
            [run(pair.program.as_fd(), &syn, 1), run(behind_pair.as_fd(), &stamped.frame, 1)];
        assert_eq!(results.map(|result| result.verdict), verdicts);
    }
}
