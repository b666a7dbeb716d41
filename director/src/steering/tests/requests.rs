//! Runs UDP requests and their replies through the BPF programs, and compares the results with those of a worker.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;

use etherparse::icmpv4::DestUnreachableHeader;
use etherparse::{Icmpv4Type, Icmpv6Type, IpHeaders, PacketBuilder, PacketBuilderStep, icmpv6};
use holdfast_schema::cluster::{ClusterState, DirectorId};
use holdfast_schema::config::{ListenerOptions, ListenerSpec, NumberSet, Scheduler, UdpRequests};
use holdfast_schema::flow::{FlowKey, Protocol};
use holdfast_schema::prefix::Prefix;
use holdfast_test_support::privileged;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::{AT_TC, AT_XDP, MAC, TC_ACT_REDIRECT};
use crate::core::{Core, CoreConfig, Frame, HEADROOM, Inquiry, Verdict};
use crate::counter_slots::{Event, Totals};
use crate::drop_reason::DropReason;
use crate::fast_lane::requests::{AWAIT_MS, is_request_port};
use crate::fast_lane::tests::run::run;
use crate::inspect::Filter;
use crate::session::SessionTable;
use crate::steering::Steering;
use crate::tables::{ForwardingTables, NextHop, NextHops, fixture};
use crate::wire::{Ip, checksum};
use crate::xdp::monotonic_ns;

const XDP_TX: u32 = 3;
const ROUTER: [u8; 6] = [2, 1, 2, 3, 4, 5];
const MTU: u16 = 1_300;

/// The ports of a ring.
const RING_PORTS: usize = 63 * 512;

fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

/// A datagram and the link that it is on.
#[derive(Clone, PartialEq, Eq, Debug)]
struct Datagram {
    from: SocketAddr,
    to: SocketAddr,
    payload: Vec<u8>,
}

fn headers(macs: [[u8; 6]; 2], from: IpAddr, to: IpAddr, ttl: u8) -> PacketBuilderStep<IpHeaders> {
    let link = PacketBuilder::ethernet2(macs[0], macs[1]);
    match (from, to) {
        (IpAddr::V4(from), IpAddr::V4(to)) => link.ipv4(from.octets(), to.octets(), ttl),
        (IpAddr::V6(from), IpAddr::V6(to)) => link.ipv6(from.octets(), to.octets(), ttl),
        _ => unreachable!("both addresses belong to one family"),
    }
}

impl Datagram {
    fn frame(&self, macs: [[u8; 6]; 2], ttl: u8) -> Vec<u8> {
        let mut frame = Vec::new();
        let ip = headers(macs, self.from.ip(), self.to.ip(), ttl);
        ip.udp(self.from.port(), self.to.port()).write(&mut frame, &self.payload).unwrap();
        frame
    }

    fn received(&self) -> Vec<u8> {
        self.frame([ROUTER, MAC], 64)
    }

    fn sent(&self) -> Vec<u8> {
        self.frame([MAC, ROUTER], 63)
    }

    fn parse(frame: &[u8]) -> Datagram {
        let ip = Ip::in_frame(frame).unwrap();
        let (header, payload) = ip.payload().split_at(8);
        let port = |at: usize| u16::from_be_bytes([header[at], header[at + 1]]);
        let from = SocketAddr::new(ip.src().to_ip(), port(0));
        Datagram { from, to: SocketAddr::new(ip.dst().to_ip(), port(2)), payload: payload.to_vec() }
    }

    /// The reply of a server: of NTP if the request has its length, and otherwise of DNS.
    fn reply(&self) -> Datagram {
        let mut payload = self.payload.clone();
        if payload.len() == 48 {
            payload.copy_within(40..48, 24);
            payload[40..].fill(9);
        } else {
            payload[2] |= 0x80;
        }
        Datagram { from: self.to, to: self.from, payload }
    }

    /// The ICMP error that this datagram's receiver, or a router before it, returns.
    fn error(&self, is_too_big: bool) -> Vec<u8> {
        let ip = headers([ROUTER, MAC], self.to.ip(), self.from.ip(), 64);
        let quote = &self.sent()[14..];
        let mut frame = Vec::new();
        let v4 = |kind| Icmpv4Type::DestinationUnreachable(kind);
        let closed = Icmpv6Type::DestinationUnreachable(icmpv6::DestUnreachableCode::Port);
        let too_big = DestUnreachableHeader::FragmentationNeeded { next_hop_mtu: 1_280 };
        match (self.from.is_ipv6(), is_too_big) {
            (true, true) => {
                ip.icmpv6(Icmpv6Type::PacketTooBig { mtu: 1_280 }).write(&mut frame, quote)
            }
            (true, false) => ip.icmpv6(closed).write(&mut frame, quote),
            (false, true) => ip.icmpv4(v4(too_big)).write(&mut frame, quote),
            (false, false) => ip.icmpv4(v4(DestUnreachableHeader::Port)).write(&mut frame, quote),
        }
        .unwrap();
        frame
    }
}

/// The fragment of a frame that has `length` bytes of its IP payload, from `offset` on. IPv4 routers may split it again.
fn fragment(frame: &[u8], offset: usize, length: usize) -> Vec<u8> {
    let is_v6 = frame[14] >> 4 == 6;
    let (header, payload) = frame.split_at(if is_v6 { 54 } else { 34 });
    let part = &payload[offset..payload.len().min(offset + length)];
    let more = u16::from(offset + part.len() < payload.len());
    let mut header = header.to_vec();
    if is_v6 {
        header[18..20].copy_from_slice(&(part.len() as u16 + 8).to_be_bytes());
        header[20] = 44;
        header.extend([[17, 0], (offset as u16 | more).to_be_bytes(), [0, 0], [0, 7]].concat());
    } else {
        header[16..18].copy_from_slice(&(part.len() as u16 + 20).to_be_bytes());
        header[20..22].copy_from_slice(&(more << 13 | (offset as u16 / 8)).to_be_bytes());
        header[24..26].fill(0);
        let sum = checksum::finish(checksum::sum(&header[14..]));
        header[24..26].copy_from_slice(&sum.to_be_bytes());
    }
    [&header, part].concat()
}

/// A query with a question that names its sender.
fn query(id: u16, name: u32) -> Vec<u8> {
    let header = [1, 0x20, 0, 1, 0, 0, 0, 0, 0, 0];
    [&id.to_be_bytes()[..], &header, &[4], &name.to_be_bytes(), &[0, 0, 1, 0, 1]].concat()
}

fn time_request(transmit: u64) -> Vec<u8> {
    [&[0x23][..], &[0; 39], &transmit.to_be_bytes()].concat()
}

/// A program and a worker, which share their memory, with a listener on the ports 53, 123 and 7000.
struct Director {
    steering: Steering,
    program: OwnedFd,
    core: Core,
    cluster: ClusterState,
    tables: Arc<ForwardingTables>,
    vip: IpAddr,
    capture: Option<Filter>,
    /// The time that the plan sees.
    now_ms: u64,
}

impl Director {
    fn load(program: &str, frame_bytes: u32, is_v6: bool, weights: &[u16]) -> Option<Director> {
        (privileged() && crate::steering::missing_barriers().is_none()).then_some(())?;
        let steering = Steering::for_test(4_096, frame_bytes);
        assert_eq!(steering.fast_lane().closed_reason(), None);
        steering.fast_lane().set_lease(Some(std::time::Duration::from_hours(1)));
        steering.fast_lane().renew_lease(monotonic_ns() / 1_000_000);
        let table = Arc::new(SessionTable::seeded(4_096, 1_024, DirectorId(1), 1, 1));
        table.flow_entries().set_fast_lane(steering.fast_lane().clone());
        let worker = table.register_worker();
        let core = Core::new(table, worker, CoreConfig::for_workers(4_096, 1), 1, Arc::default());

        let vip = ip(if is_v6 { "2001:db8:113::10" } else { fixture::VIP });
        let mut cluster = fixture::cluster(weights);
        cluster.members.remove(&DirectorId(2));
        cluster.lips.insert(ip("2001:db8:9::1"), cluster.lips[&ip("192.0.2.1")].to_owned());
        for backend in cluster.groups.get_mut("web").unwrap().backends.values_mut() {
            backend.spec.address.set_port(0);
            if is_v6 {
                backend.spec.address.set_ip(ip(&format!("2001:db8:1::{}", backend.id.0)));
            }
        }
        let spec = &mut cluster.listeners.get_mut("http").unwrap().spec;
        *spec = ListenerSpec::new("http", vip, 53, Protocol::Udp, "web");
        spec.options.ports = NumberSet::new([53..=53, 123..=123, 7_000..=7_000]);
        let tables = Arc::new(fixture::tables(&cluster, 1));
        let program = steering.program_fd(program);
        let mut director =
            Director { steering, program, core, cluster, tables, vip, capture: None, now_ms: 1 };
        director.configure(|_| {});
        Some(director)
    }

    /// Both families with every program.
    fn all() -> impl Iterator<Item = Director> {
        let programs = [(AT_XDP, 4_096), (AT_XDP, 9_274), (AT_TC, 4_096)].into_iter();
        let cases = programs.flat_map(|program| [(program, false), (program, true)]);
        cases.filter_map(|((name, bytes), is_v6)| Director::load(name, bytes, is_v6, &[1, 2, 3]))
    }

    fn both_families() -> impl Iterator<Item = Director> {
        [false, true].into_iter().filter_map(|is_v6| Director::load(AT_TC, 4_096, is_v6, &[1]))
    }

    fn set_tables(&mut self, change: impl FnOnce(&mut ListenerOptions)) {
        change(&mut self.cluster.listeners.get_mut("http").unwrap().spec.options);
        let hop = Some(NextHop { src_mac: MAC, dst_mac: ROUTER, mtu: MTU });
        let routes = ["0.0.0.0/0", "::/0"].map(|prefix| (prefix.parse().unwrap(), hop));
        let hops = Arc::new(NextHops::new(routes.into()));
        let previous = Some(&*self.tables);
        let tables =
            ForwardingTables::build(&self.cluster, DirectorId(1), &|_| true, hops, previous);
        self.tables = Arc::new(tables);
        self.update();
    }

    fn configure(&mut self, change: impl FnOnce(&mut ListenerOptions)) {
        self.set_tables(change);
        self.steering.set_addresses(self.tables.vips(), self.tables.lips()).unwrap();
        let maps = self.steering.access().clone();
        maps.install(self.tables.access(), |filters| self.steering.set_filters(&filters)).unwrap();
        self.update();
    }

    fn update(&self) {
        let slots = self.core.table().counters().slots();
        let is_captured = |id| self.capture.as_ref().is_some_and(|f| f.may_match_datagrams(id));
        let mut requests = self.steering.requests().lock();
        requests.update(self.tables.clone(), slots, is_captured, self.now_ms).unwrap();
    }

    /// A datagram of the client with this number.
    fn request(&self, client: u32, port: u16, payload: Vec<u8>) -> Datagram {
        let address = if self.vip.is_ipv6() {
            IpAddr::from(((1 << 125) + u128::from(client) * 0x1_0000_0001_0000_0001).to_be_bytes())
        } else {
            IpAddr::from((1 << 30 | client >> 3).to_be_bytes())
        };
        let from = SocketAddr::new(address, client as u16 | 1);
        Datagram { from, to: SocketAddr::new(self.vip, port), payload }
    }

    fn query(&self, client: u32, id: u16) -> Datagram {
        self.request(client, 53, query(id, client))
    }

    fn by_program(&self, frame: &[u8]) -> Option<Vec<u8>> {
        let result = run(self.program.as_fd(), frame, 1);
        let is_changed = result.frame[14..] != frame[14..];
        assert!(!is_changed || [XDP_TX, TC_ACT_REDIRECT].contains(&result.verdict));
        is_changed.then_some(result.frame)
    }

    /// Returns the datagram that the program sends instead, after checking all bytes of its frame.
    fn forward(&self, datagram: &Datagram) -> Option<Datagram> {
        let frame = self.by_program(&datagram.received())?;
        let forwarded = Datagram::parse(&frame);
        assert_eq!(frame, forwarded.sent());
        assert_eq!(forwarded.payload, datagram.payload);
        Some(forwarded)
    }

    fn by_worker(&mut self, frame: &[u8]) -> Result<Vec<u8>, Verdict> {
        let mut chunk = [&[0; HEADROOM], frame, &[0; 100]].concat();
        let mut frames = [Frame::new(&mut chunk, HEADROOM, frame.len())];
        let mut verdicts = [Verdict::Parked];
        self.core.process(&self.tables, monotonic_ns(), &mut frames, &mut verdicts);
        match verdicts {
            [Verdict::Transmit] => Ok(frames[0].packet().to_vec()),
            [other] => Err(other),
        }
    }

    /// Checks that neither the program nor the worker forwards a reply.
    fn assert_unmatched(&mut self, reply: &Datagram) {
        assert_eq!(self.forward(reply), None);
        assert_eq!(self.by_worker(&reply.received()), Err(Verdict::Drop(DropReason::RequestEnded)));
    }

    fn totals(&self) -> Totals {
        let mut sum = Totals::default();
        for pair in self.core.table().counters().values().0 {
            sum += &pair.totals;
        }
        sum
    }
}

#[test]
fn programs_forward_requests_and_replies_like_a_worker() {
    let rng = &mut SmallRng::seed_from_u64(53);
    for mut director in Director::all() {
        for scheduler in [Scheduler::Maglev, Scheduler::SourceHash] {
            director.configure(|options| options.scheduler = scheduler);
            for _ in 0..100 {
                let request = if rng.random() {
                    director.query(rng.random(), rng.random())
                } else {
                    director.request(rng.random(), 123, time_request(rng.random()))
                };
                let at_backend = director.forward(&request).unwrap();
                let by_session = Datagram::parse(&director.by_worker(&request.received()).unwrap());
                assert_eq!(at_backend.to, by_session.to);
                assert!(director.tables.own_lips().contains(&at_backend.from.ip().into()));
                assert!(is_request_port(at_backend.from.port()));
                assert!(!is_request_port(by_session.from.port()));

                let mut stray = at_backend.reply();
                stray.payload[if request.to.port() == 53 { 1 } else { 31 }] ^= 1;
                director.assert_unmatched(&stray);
                stray = at_backend.reply();
                stray.from.set_ip(request.from.ip());
                director.assert_unmatched(&stray);
                // The second reply is a duplicate.
                let reply = at_backend.reply();
                assert_eq!(director.forward(&reply), Some(request.reply()));
                assert_eq!(director.by_worker(&reply.received()), Ok(request.reply().sent()));
            }
        }
    }
}

#[test]
fn programs_forward_no_damaged_datagram_that_a_worker_would_treat_differently() {
    let rng = &mut SmallRng::seed_from_u64(54);
    for mut director in Director::all() {
        let headers = if director.vip.is_ipv6() { 54 } else { 34 };
        let mut declined = 0;
        for _ in 0..600 {
            let request = director.query(rng.random(), rng.random());
            let mut frame = director.forward(&request).unwrap().reply().received();
            match rng.random_range(0..6) {
                0 => frame.truncate(rng.random_range(headers..frame.len())),
                1 => frame.extend([0xaa; 7]),
                _ => frame[rng.random_range(14..headers + 10)] ^= 1 << rng.random_range(0..8),
            }
            match director.by_program(&frame) {
                Some(sent) => assert_eq!(director.by_worker(&frame), Ok(sent), "{frame:02x?}"),
                None => declined += 1,
            }
        }
        assert!((300..550).contains(&declined), "{declined}");
    }
}

#[test]
fn other_protocols_on_the_ports_of_dns_and_ntp_get_sessions() {
    let wireguard = [&[4, 0, 0, 0, 0x5a, 1, 2, 3][..], &[0; 56]].concat();
    let openvpn = [&[0x23][..], &[0x9c; 63]].concat();
    let update = [&[0, 7, 0x28][..], &query(7, 7)[3..]].concat();
    let ntp_control = [&[0x26][..], &[0; 47]].concat();
    for mut director in Director::both_families() {
        let payloads = [&wireguard, &openvpn, &update, &ntp_control, &query(1, 1)[..11].to_vec()];
        let cases = payloads
            .into_iter()
            .flat_map(|payload| [(53, payload.clone()), (123, payload.clone())]);
        for (client, (port, payload)) in (1..).zip(cases.chain([(7_000, query(1, 1))])) {
            let request = director.request(client << 8, port, payload);
            assert_eq!(director.forward(&request), None, "{request:?}");
            let at_backend = Datagram::parse(&director.by_worker(&request.received()).unwrap());
            let reply = Datagram { payload: vec![1; 20], ..at_backend.reply() };
            assert_eq!(
                Datagram::parse(&director.by_worker(&reply.received()).unwrap()).to,
                request.from
            );
        }
    }
}

#[test]
fn interleaved_ntp_reply_repeats_the_receive_timestamp() {
    for director in Director::both_families() {
        let mut request = director.request(8, 123, time_request(5));
        request.payload[32..40].fill(6);
        let mut reply = director.forward(&request).unwrap().reply();
        reply.payload[24..32].fill(6);
        assert_eq!(director.forward(&reply).unwrap().to, request.from);
    }
}

#[test]
fn junk_and_late_replies_neither_block_ports_nor_reach_other_clients() {
    let Some(director) = Director::load(AT_TC, 4_096, false, &[1]) else { return };
    let rng = &mut SmallRng::seed_from_u64(55);
    let mut prompt = VecDeque::new();
    let mut late = VecDeque::new();
    let mut lost = 0;
    for turn in 0..4 * RING_PORTS as u32 {
        // Few different IDs make coincidences common.
        let request = director.query(turn << 3, rng.random_range(1..=256));
        let Some(at_backend) = director.forward(&request) else {
            lost += 1;
            continue;
        };
        if turn % 3 == 0 {
            prompt.push_back((at_backend.reply(), request.reply()));
        }
        if prompt.len() > 500 {
            let (reply, expected) = prompt.pop_front().unwrap();
            match director.forward(&reply) {
                Some(forwarded) => assert_eq!(forwarded, expected),
                None => lost += 1,
            }
            late.push_back((reply, expected));
        }
        // These duplicates arrive after their ports have been reused.
        if late.len() > 4_000 {
            let (reply, expected) = late.pop_front().unwrap();
            assert!(director.forward(&reply).is_none_or(|forwarded| forwarded == expected));
        }
    }
    assert!(
        lost < RING_PORTS / 100,
        "{lost} requests got no port, or lost it before their prompt reply"
    );
}

#[test]
fn requests_without_identifiers_never_share_a_port() {
    let Some(mut director) = Director::load(AT_TC, 4_096, false, &[1]) else { return };
    director.configure(|options| options.udp_requests = Some(UdpRequests::Any));
    let request = director.request(8, 7_000, vec![1; 5]);
    assert_eq!(director.forward(&request), None, "sessions may still await replies on any port");
    director.now_ms += u64::from(AWAIT_MS);
    director.update();
    let at_backend = director.forward(&request).unwrap();
    let reply = Datagram { payload: vec![2], ..at_backend.reply() };
    assert_eq!(director.forward(&reply).unwrap().to, request.from);

    // A port is reserved by the kernel's clock, so only ports that were used recently must differ.
    let mut used = BTreeMap::new();
    for _ in 0..RING_PORTS + 100 {
        let now_ms = monotonic_ns() / 1_000_000;
        if let Some(at_backend) = director.forward(&request)
            && let Some(before_ms) = used.insert(at_backend.from, now_ms)
        {
            assert!(monotonic_ns() / 1_000_000 + 100 >= before_ms + u64::from(AWAIT_MS));
        }
    }
    assert!(used.len() > RING_PORTS / 2, "{}", used.len());
}

#[test]
fn worker_forwards_fragments_of_replies() {
    for mut director in Director::both_families() {
        let request = director.query(8, 9);
        let mut reply = director.forward(&request).unwrap().reply();
        reply.payload.resize(2_000, 3);
        let expected = Datagram { payload: reply.payload.clone(), ..request.reply() };
        let mut received = Vec::new();
        for offset in [0, 1_200] {
            let frame = fragment(&reply.received(), offset, 1_200);
            assert_eq!(director.by_program(&frame), None);
            let sent = director.by_worker(&frame).unwrap();
            let ip = Ip::in_frame(&sent).unwrap();
            assert_eq!((ip.src().to_ip(), ip.dst().to_ip()), (director.vip, request.from.ip()));
            received.extend_from_slice(ip.payload());
        }
        assert_eq!(received, Ip::in_frame(&expected.sent()).unwrap().payload());
    }
}

#[test]
fn reply_that_exceeds_the_mtu_is_split_or_reported() {
    for mut director in Director::both_families() {
        let request = director.query(8, 9);
        let mut reply = director.forward(&request).unwrap().reply();
        reply.payload.resize(1_400, 3);
        assert_eq!(director.forward(&reply), None);
        let error = director.by_worker(&reply.received()).unwrap();
        assert_eq!(Ip::in_frame(&error).unwrap().dst().to_ip(), reply.from.ip());
        if director.vip.is_ipv6() {
            continue;
        }
        let mut sent = vec![director.by_worker(&fragment(&reply.received(), 0, 2_000)).unwrap()];
        director.core.poll(&director.tables, monotonic_ns(), &mut |frame, verdict| {
            assert_eq!(verdict, Verdict::Transmit);
            sent.push(frame.packet().to_vec());
        });
        let payloads = sent.iter().map(|frame| Ip::in_frame(frame).unwrap().payload());
        let expected = Datagram { payload: reply.payload, ..request.reply() }.sent();
        assert_eq!((sent.len(), &Vec::from_iter(payloads).concat()[..]), (2, &expected[34..]));
    }
}

#[test]
fn icmp_errors_reach_the_client_and_the_backend() {
    for mut director in Director::both_families() {
        let request = director.query(8, 9);
        let mut at_backend = director.forward(&request).unwrap();
        let error = director.by_worker(&at_backend.error(false)).unwrap();
        assert_eq!(Ip::in_frame(&error).unwrap().dst().to_ip(), request.from.ip());
        assert!(error.ends_with(Ip::in_frame(&request.sent()).unwrap().payload()));

        let error = director.by_worker(&request.reply().error(true)).unwrap();
        let ip = Ip::in_frame(&error).unwrap();
        assert!(ip.dst().to_ip() == at_backend.to.ip() && director.tables.is_lip(&ip.src()));

        at_backend.payload[0] ^= 1;
        for useless in [at_backend.error(false), request.reply().error(false)] {
            assert_eq!(director.by_worker(&useless), Err(Verdict::Drop(DropReason::RequestEnded)));
        }
    }
}

#[test]
fn rotation_follows_weights_and_drains() {
    let Some(mut director) = Director::load(AT_XDP, 4_096, false, &[1, 2, 3]) else { return };
    director.configure(|options| options.scheduler = Scheduler::RoundRobin);
    let mut shares = BTreeMap::<_, i32>::new();
    let mut last = None;
    for id in 0..6_000 {
        let at_backend = director.forward(&director.query(8, id)).unwrap();
        *shares.entry(at_backend.to).or_default() += 1;
        last = Some(at_backend);
    }
    // Each processor has its own turn.
    let is_fair =
        shares.values().zip(1..).all(|(share, weight)| (share - weight * 1_000).abs() < 100);
    assert!(is_fair && shares.len() == 3, "{shares:?}");

    let last = last.unwrap();
    for backend in director.cluster.groups.get_mut("web").unwrap().backends.values_mut() {
        backend.spec.draining = backend.spec.address.ip() == last.to.ip();
    }
    director.configure(|_| {});
    assert!(director.forward(&last.reply()).is_some());
    let used = (0..100).map(|id| director.forward(&director.query(8, id)).unwrap().to);
    let used = BTreeSet::from_iter(used);
    assert!(used.len() == 2 && !used.contains(&last.to));
}

#[test]
fn denied_and_impossible_clients_are_not_forwarded() {
    for mut director in Director::both_families() {
        let [denied, admitted] = [8, 80].map(|client| director.query(client, 1));
        director.set_tables(|options| options.deny = vec![Prefix::host(denied.from.ip())].into());
        assert_eq!(director.forward(&denied), None, "the program does not have the list yet");
        director.configure(|_| {});
        assert_eq!(director.forward(&denied), None);
        assert_eq!(director.steering.counters().unwrap().dropped_denied, 1);
        assert!(director.forward(&admitted).is_some());
        assert_eq!(director.forward(&Datagram { from: admitted.to, ..admitted.clone() }), None);
        assert_eq!(director.by_program(&admitted.frame([ROUTER, MAC], 1)), None);
        assert_eq!(director.by_program(&admitted.frame([ROUTER, ROUTER], 64)), None);
        assert_eq!(director.by_program(&admitted.frame([MAC, MAC], 64)), None);
    }
}

#[test]
fn requests_get_sessions_while_something_needs_them() {
    let Some(mut director) = Director::load(AT_XDP, 4_096, false, &[1]) else { return };
    let request = director.query(8, 1);
    let settings: [fn(&mut ListenerOptions); 5] = [
        |options| options.fast_lane = false,
        |options| options.udp_replies = Some(2),
        |options| options.persistence_ms = Some(1_000),
        |options| options.max_new_connections_per_client = Some(5),
        |options| options.scheduler = Scheduler::LeastConnections,
    ];
    let plain = director.cluster.listeners["http"].spec.options.clone();
    for setting in settings {
        director.configure(setting);
        assert_eq!(director.forward(&request), None);
        director.configure(|options| *options = plain.clone());
        assert!(director.forward(&request).is_some());
    }
    for (text, pauses) in
        [("tcp or icmp", false), ("udp and port 5", true), ("not listener http", false)]
    {
        director.capture = Some(Filter::parse(text, &director.tables).unwrap());
        director.update();
        assert_eq!(director.forward(&request).is_none(), pauses, "{text}");
    }
    director.steering.requests().lock().is_bypassed = true;
    director.update();
    assert_eq!(director.forward(&request), None);
}

#[test]
fn only_clients_that_were_served_count_as_failing() {
    let Some(mut director) = Director::load(AT_XDP, 4_096, false, &[1]) else { return };
    for id in 0..10 {
        director.forward(&director.query(80, id)).unwrap();
        let reply = director.forward(&director.query(8, id)).unwrap().reply();
        match id {
            0..5 => drop([director.forward(&reply).unwrap(), director.forward(&reply).unwrap()]),
            5 => drop(director.by_worker(&reply.received()).unwrap()),
            _ => {}
        }
    }
    let totals = director.totals();
    assert_eq!((totals.opened(), totals.sessions()), (20, 0));
    assert_eq!([Event::Expected, Event::Replied].map(|event| totals.count(event)), [8, 4]);
    assert_eq!([false, true].map(|from_backend| totals.forwarded(from_backend).0), [20, 11]);
    assert_eq!(director.steering.fast_lane().forwarded().requests, 20);

    let request = director.query(8, 0);
    let inquiry = Inquiry {
        tables: &director.tables,
        sessions: director.core.table(),
        listener: &director.tables.listeners()[0],
        key: FlowKey::new(Protocol::Udp, request.from, request.to),
        now_ns: monotonic_ns(),
    };
    let listed = inquiry.requests();
    let answered = listed.iter().filter(|(_, is_answered)| *is_answered).count();
    assert_eq!((listed.len(), answered), (10, 6));
}
