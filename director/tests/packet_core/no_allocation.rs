//! Tests that the packet path does not allocate after startup. This covers known sessions, new sessions, parked
//! packets, dropped packets, and the probes and resets of expired sessions.
//!
//! A packet of an unknown session is parked (held in memory) while the director queries other directors for the
//! session. A denial is the answer that no such session exists. A probe is an ACK that the director sends to make an
//! endpoint reply. A duplicate is a second session for one connection, opened when a retransmitted SYN reaches another
//! director.

pub(super) mod counting {
    #![allow(unsafe_code)] // a global allocator cannot be written without `unsafe`

    use std::alloc::{GlobalAlloc, Layout, System};
    use std::cell::Cell;

    thread_local! {
        static COUNT: Cell<u64> = const { Cell::new(0) };
    }

    /// The number of allocations by this thread so far.
    pub fn count() -> u64 {
        COUNT.with(Cell::get)
    }

    struct Counting;

    // SAFETY: every call is passed unchanged to the system allocator.
    unsafe impl GlobalAlloc for Counting {
        unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
            // The counter may already be destroyed while its thread exits. Nothing reads it then.
            let _ = COUNT.try_with(|count| count.set(count.get() + 1));
            // SAFETY: the caller keeps GlobalAlloc's contract, which is System's as well.
            unsafe { System.alloc(layout) }
        }

        // The default method would write to every page of each test's large, mostly unused tables.
        unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
            let _ = COUNT.try_with(|count| count.set(count.get() + 1));
            // SAFETY: as above.
            unsafe { System.alloc_zeroed(layout) }
        }

        unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
            // SAFETY: as above.
            unsafe { System.dealloc(pointer, layout) }
        }
    }

    #[global_allocator]
    static COUNTING: Counting = Counting;
}

use std::sync::Arc;

use crate::support::packet::*;
use crate::support::*;
use holdfast_director::core::{CoreConfig, Count, Frame, MissAnswer, MissQuery, Verdict};
use holdfast_director::session::{SessionTable, Slot, SweepPolicy, Sweeper};
use holdfast_schema::session::{SessionFlags, SessionRecord, SessionSink};

const CHUNK: usize = 2048;
const FLOWS: u16 = 400;

/// Returns sessions that another director opened. The director under test learns some of them through queries, and
/// opens duplicates of the others.
fn remote_sessions() -> Vec<SessionRecord> {
    let mut other = Lab::new();
    let mut cluster = cluster();
    for (ip, lip) in &mut cluster.lips {
        lip.owner = Some(if *ip == std::net::IpAddr::V4(FOREIGN_LIP) { ME } else { OTHER });
    }
    other.tables = tables_of(&cluster);
    let syn = |port| Packet::tcp(at(CLIENT, port), at(VIP, WEB), SYN, 100, 0).bytes();
    let ports = (0..FLOWS).flat_map(|n| [30_000 + n, 40_000 + n]);
    ports.for_each(|port| drop(other.sent(&syn(port))));
    let mut all = Vec::new();
    other.table.inspection().for_each(other.now_ns / MS, |record, _| {
        let mut record = record.clone();
        (record.incarnation.creator, record.owner) = (OTHER, OTHER);
        if record.key.src_port < 40_000 {
            let answered = record.flags.with(SessionFlags::BACKEND_ANSWERED);
            record.flags = answered.with(SessionFlags::ESTABLISHED);
        } else {
            // A duplicate whose backend answered with the sequence number that the client will acknowledge.
            record.flags = record.flags.with(SessionFlags::BACKEND_ANSWERED);
            (record.backend_seen.seq, record.backend_seen.ack) = (1 << 30, 101);
        }
        all.push(record);
    });
    all
}

#[test]
fn access_lists_do_not_allocate() {
    let mut bench = Bench::new();
    let mut cluster = cluster();
    let deny = vec!["198.51.100.8/29".parse().unwrap()].into();
    cluster.listeners.get_mut("web").unwrap().spec.options.deny = deny;
    bench.lab.install(&cluster);
    let syn =
        |host| Packet::tcp(at([198, 51, 100, host].into(), 999), at(VIP, WEB), SYN, 1, 0).bytes();
    let sent = bench.process(&(1..=100).map(syn).collect::<Vec<_>>());
    assert_eq!((sent.iter().flatten().count(), bench.allocated), (92, 0));
}

#[test]
fn access_log_does_not_allocate() {
    let mut bench = Bench::new();
    bench.lab.install(&crate::access_log::logging_cluster());
    let from_client = |port, flags, seq, ack| {
        Packet::tcp(at(CLIENT, port), at(VIP, WEB), flags, seq, ack).bytes()
    };
    let syns = bench.process(&Vec::from_iter((1..=50).map(|port| from_client(port, SYN, 1, 0))));
    let answers = syns.iter().flatten().map(|syn| {
        let (local, backend) = verified_endpoints(syn);
        Packet::tcp(backend, local, SYN | ACK, 9, 2).bytes()
    });
    bench.process(&Vec::from_iter(answers));
    for flags in [ACK, RST] {
        bench.process(&Vec::from_iter((1..=50).map(|port| from_client(port, flags, 2, 10))));
    }
    let reports = std::iter::from_fn(|| bench.lab.table.access_log().next());
    assert_eq!((reports.count(), bench.allocated), (50, 0));
}

struct Bench {
    lab: Lab,
    chunks: Vec<Vec<u8>>,
    verdicts: Vec<Verdict>,
    queries: Vec<MissQuery>,
    /// The number of allocations that the packet core has made so far.
    allocated: u64,
}

impl Bench {
    fn new() -> Bench {
        let table = Arc::new(SessionTable::seeded(4_000, 1_000, ME, 1, 1));
        let lab = Lab::with_table(table, tables_of(&cluster()), CoreConfig::for_workers(2_000, 1));
        Bench {
            lab,
            chunks: Vec::new(),
            verdicts: Vec::new(),
            queries: Vec::with_capacity(4_096),
            allocated: 0,
        }
    }

    /// Processes packets and returns the frames that were sent. Only the core's allocations are counted.
    fn process(&mut self, packets: &[Vec<u8>]) -> Vec<Option<Vec<u8>>> {
        self.chunks = packets
            .iter()
            .map(|packet| {
                let mut chunk = vec![0; CHUNK];
                chunk[..packet.len()].copy_from_slice(packet);
                chunk
            })
            .collect();
        self.verdicts = vec![Verdict::Parked; packets.len()];
        let mut frames: Vec<Frame<'_>> = self
            .chunks
            .iter_mut()
            .zip(packets)
            .map(|(chunk, packet)| Frame::new(chunk, 0, packet.len()))
            .collect();
        let before = counting::count();
        let Lab { core, tables, now_ns, .. } = &mut self.lab;
        core.process(tables, *now_ns, &mut frames, &mut self.verdicts);
        self.allocated += counting::count() - before;
        frames
            .iter()
            .zip(&self.verdicts)
            .map(|(frame, v)| (*v == Verdict::Transmit).then(|| frame.packet().to_vec()))
            .collect()
    }

    fn take_queries(&mut self) -> usize {
        self.queries.clear();
        let before = counting::count();
        self.lab.core.take_queries(self.lab.now_ns, &mut self.queries);
        self.allocated += counting::count() - before;
        self.queries.len()
    }

    /// Answers every query with the record of its flow.
    fn answer_all(&mut self, known: &[SessionRecord]) -> usize {
        let answers: Vec<MissAnswer> = self
            .queries
            .iter()
            .map(|query| {
                let record =
                    known.iter().find(|r| r.key == query.key).expect("a record exists for the key");
                MissAnswer::Found { id: query.id, record: record.clone() }
            })
            .collect();
        let mut released = 0;
        let before = counting::count();
        let Lab { core, tables, now_ns, .. } = &mut self.lab;
        // Take the answers by value, as a worker takes them from its queue.
        for answer in answers {
            core.answer(tables, *now_ns, &answer.into(), &mut |_, _| released += 1);
        }
        // The vector was allocated by the test and is not counted.
        self.allocated += counting::count() - before;
        released
    }

    /// Queues the new sessions for registration, which sends a copy of each session to other directors.
    fn queue_registrations(&mut self, opened: &mut rtrb::Producer<Slot>) {
        let before = counting::count();
        self.lab.core.take_young(|slot| opened.push(slot).is_ok());
        self.allocated += counting::count() - before;
    }

    /// Resets the backend connections of sessions that were replaced by duplicates, and returns their number.
    fn reset_half_open(&mut self) -> usize {
        let mut sent = 0;
        let before = counting::count();
        let Lab { core, tables, now_ns, .. } = &mut self.lab;
        for _ in 0..FLOWS {
            core.reset_half_open(tables, *now_ns, &mut |_, _| sent += 1);
        }
        self.allocated += counting::count() - before;
        sent
    }

    fn deny_all(&mut self) -> usize {
        let mut released = 0;
        let before = counting::count();
        let Lab { core, tables, now_ns, .. } = &mut self.lab;
        for query in &self.queries {
            let answer = MissAnswer::Denied { id: query.id };
            core.answer(tables, *now_ns, &answer.into(), &mut |_, _| released += 1);
        }
        self.allocated += counting::count() - before;
        released
    }

    fn poll(&mut self) -> usize {
        let mut released = 0;
        let before = counting::count();
        let Lab { core, tables, now_ns, .. } = &mut self.lab;
        core.poll(tables, *now_ns, &mut |_, _| released += 1);
        self.allocated += counting::count() - before;
        released
    }
}

/// Invariant: The packet path does not allocate. Also checked by every test in `director/tests/packet_core/admission`.
#[test]
fn the_packet_path_allocates_nothing() {
    let mut bench = Bench::new();
    let (mut opened_ring, mut witness_ring) = rtrb::RingBuffer::new(600);
    let known = remote_sessions();
    let flows = |make: &dyn Fn(u16) -> Packet| -> Vec<Vec<u8>> {
        (0..FLOWS).map(|n| make(20_000 + n).bytes()).collect()
    };
    for round in 0..3u32 {
        // Advance the clock to refill the token bucket that limits unsuccessful queries.
        bench.lab.advance_ms(8_000);
        let isn = round * 1_000;
        // Open sessions, establish them and reset them. The next round opens them again.
        let syn = |port| Packet::tcp(at(CLIENT, port), at(VIP, WEB), SYN, isn, 0);
        let opened = bench.process(&flows(&syn));
        let replies: Vec<Vec<u8>> = opened
            .iter()
            .map(|sent| {
                let (local, backend) = verified_endpoints(sent.as_ref().expect("the SYN is sent"));
                Packet::tcp(backend, local, SYN | ACK, 9, isn + 1).bytes()
            })
            .collect();
        assert!(bench.process(&replies).iter().all(Option::is_some));
        for flags in [ACK, RST] {
            let next = |port| Packet::tcp(at(CLIENT, port), at(VIP, WEB), flags, isn + 1, 10);
            assert!(bench.process(&flows(&next)).iter().all(Option::is_some));
        }
        bench.queue_registrations(&mut opened_ring);
        // Sessions of another director: their packets are parked, cause queries, and are forwarded after the answer.
        let moved = |port| Packet::tcp(at(CLIENT, port + 10_000), at(VIP, WEB), ACK, 1, 1);
        if round == 0 {
            bench.process(&flows(&moved));
            assert_eq!(bench.take_queries(), usize::from(FLOWS));
            assert_eq!(bench.answer_all(&known), usize::from(FLOWS));
        }
        assert!(bench.process(&flows(&moved)).iter().all(Option::is_some));
        // Packets of unknown sessions are parked and cause queries. The connections are reset after a second denial. If
        // no answer arrives in time, the packets are dropped.
        let denied = |port| Packet::tcp(at(CLIENT, port + 30_000), at(VIP, WEB), ACK, 1, 1);
        for _ in 0..2 {
            bench.process(&flows(&denied));
            assert_eq!(bench.take_queries(), usize::from(FLOWS));
            assert_eq!(bench.deny_all(), usize::from(FLOWS));
            bench.lab.advance_ms(200);
        }
        assert!(bench.lab.counters().count(Count::AnsweredReset) > 0);
        let unknown = |port| Packet::tcp(at(CLIENT, port), at(VIP, DROPPING_WEB), ACK, 1, 1);
        bench.process(&flows(&unknown));
        assert_eq!(bench.take_queries(), usize::from(FLOWS));
        assert_eq!(bench.deny_all(), usize::from(FLOWS));
        bench.lab.advance_ms(200);
        bench.process(&flows(&unknown));
        bench.lab.advance_ms(2_000);
        assert_eq!(bench.poll(), usize::from(FLOWS));
        // Send packets for which there is no listener, and garbage frames.
        let nowhere = |port| Packet::tcp(at(CLIENT, port), at(VIP, 9), SYN, 1, 0);
        assert!(bench.process(&flows(&nowhere)).iter().all(Option::is_none));
        assert!(bench.process(&[vec![], vec![0; 60], vec![0xff; 200]]).iter().all(Option::is_none));
    }
    // Packets whose sequence numbers do not match their session are parked and cause queries. Each is then either
    // forwarded or replaced by a probe of the backend. A SYN-ACK starts a new connection with the same ports.
    let known_segment =
        |port, ack| Packet::tcp(at(CLIENT, port + 10_000), at(VIP, WEB), ACK, 1 << 30, ack);
    let far = |port| known_segment(port, 1);
    let refuted = |port| known_segment(port, 1 << 30).payload(b"data");
    let new_syn_acks: Vec<Vec<u8>> = known
        .iter()
        .filter(|record| record.key.src_port < 40_000)
        .map(|record| {
            let v4 = |address| match address {
                std::net::SocketAddr::V4(address) => address,
                other => panic!("{other} is not IPv4"),
            };
            let from = v4(record.reply.source());
            let to = v4(record.reply.destination());
            Packet::tcp(from, to, SYN | ACK, 9, 1 << 20).bytes()
        })
        .collect();
    for packets in [flows(&refuted), flows(&far), new_syn_acks] {
        bench.lab.advance_ms(1_000);
        bench.poll();
        assert!(bench.process(&packets).iter().all(Option::is_none));
        assert_eq!(bench.take_queries(), usize::from(FLOWS));
        assert_eq!(bench.deny_all(), usize::from(FLOWS));
    }
    assert_eq!(bench.lab.counters().count(Count::AnsweredProbe), u64::from(FLOWS));
    bench.queue_registrations(&mut opened_ring);
    // Each of these sessions is replaced by a duplicate once the client's ACK selects the duplicate.
    let duplicate = |port| Packet::tcp(at(CLIENT, port + 20_000), at(VIP, WEB), SYN, 100, 0);
    let opened = bench.process(&flows(&duplicate));
    bench.queue_registrations(&mut opened_ring);
    let replies: Vec<Vec<u8>> = opened
        .iter()
        .map(|sent| {
            let (local, backend) = verified_endpoints(sent.as_ref().expect("the SYN is sent"));
            Packet::tcp(backend, local, SYN | ACK, 9, 101).bytes()
        })
        .collect();
    bench.process(&replies);
    bench.queue_registrations(&mut opened_ring);
    // The director is notified of half of the duplicates in advance. It learns of the others only through a query.
    known.iter().skip(known.len() / 2).for_each(|first| bench.lab.table.duplicate_found(first));
    let acked = |port| Packet::tcp(at(CLIENT, port + 20_000), at(VIP, WEB), ACK, 101, 1 << 30);
    let half = usize::from(FLOWS / 2);
    assert_eq!(bench.process(&flows(&acked)).iter().flatten().count(), half);
    assert_eq!(bench.take_queries(), half);
    assert_eq!(bench.answer_all(&known), half);
    assert_eq!(bench.lab.table.stats().duplicates_adopted, u64::from(FLOWS));
    assert_eq!(bench.reset_half_open(), usize::from(FLOWS));
    let mut registered = 0;
    while witness_ring.pop().is_ok() {
        registered += 1;
    }
    assert_eq!(registered, 600, "the ring is full");
    let lost = bench.lab.counters().count(Count::RegistrationsDropped);
    // Each flow opened and closed three connections, which cause four registrations each. It also left two handshakes
    // incomplete, which cause two registrations each.
    assert_eq!(lost, u64::from(FLOWS) * (3 * 4 + 2 * 2) - 600);
    assert_eq!(bench.lab.table.stats().opened, u64::from(FLOWS) * 5);
    assert_eq!(bench.allocated, 0);
    assert!(counting::count() > 0, "the counting allocator is in use");
}

/// A datagram's second fragment is parked, its first fragment opens a session, and both are forwarded.
#[test]
fn fragments_allocate_nothing() {
    let mut bench = Bench::new();
    let half = |client: u16, first: bool| {
        let address = std::net::Ipv4Addr::new(198, 51, 100, client as u8);
        let datagram = Packet::udp(at(address, 20_000 + client), at(VIP, DNS));
        let mut frame = datagram.payload(&[7; 1_592]).bytes();
        let end = frame.len();
        frame.drain(if first { 834..end } else { 34..834 });
        let (mut header, _) = etherparse::Ipv4Header::from_slice(&frame[14..]).unwrap();
        (header.identification, header.dont_fragment) = (client, false);
        header.more_fragments = first;
        let offset = if first { 0 } else { 100 };
        header.fragment_offset = etherparse::IpFragOffset::try_new(offset).unwrap();
        header.set_payload_len(800).unwrap();
        header.header_checksum = header.calc_header_checksum();
        frame[14..34].copy_from_slice(&header.to_bytes());
        frame
    };
    let halves = |first| -> Vec<Vec<u8>> { (0..FLOWS).map(|n| half(n, first)).collect() };
    assert!(bench.process(&halves(false)).iter().all(Option::is_none));
    assert_eq!(bench.take_queries(), usize::from(FLOWS));
    assert!(bench.process(&halves(true)).iter().all(Option::is_some));
    assert_eq!(bench.poll(), usize::from(FLOWS));
    let forwarded = bench.lab.counters().count(Count::FragmentsForwarded);
    assert_eq!((forwarded, bench.allocated), (2 * u64::from(FLOWS), 0));
}

#[test]
fn probing_and_resetting_expired_sessions_allocates_nothing() {
    let mut bench = Bench::new();
    let client = |n: usize| at(CLIENT, 20_000 + n as u16);
    let vip = at(VIP, WEB);
    let mut ends = Vec::new();
    for n in 0..usize::from(FLOWS) {
        let syn = Packet::tcp(client(n), vip, SYN, 1, 0).bytes();
        let sent = bench.process(&[syn]).remove(0).expect("the SYN is sent");
        let (local, backend) = verified_endpoints(&sent);
        bench.process(&[Packet::tcp(backend, local, SYN | ACK, 9, 2).bytes()]);
        bench.process(&[Packet::tcp(client(n), vip, ACK, 2, 10).bytes()]);
        ends.push((local, backend));
    }
    let mut sweeper = Sweeper::new(&bench.lab.table);
    let policy = SweepPolicy::STEADY;
    let mut probed = 0;
    // The backends are silent for 13 rounds. The last round probes both ends, whose replies then cause resets.
    for wait_ms in [900_000, 2_000].into_iter().chain([5_000; 13]) {
        bench.lab.advance_ms(wait_ms);
        let Lab { core, table, tables, now_ns, .. } = &mut bench.lab;
        sweeper.step(table, tables, *now_ns / MS, &policy, 10_000, &mut Vec::new());
        for probe in sweeper.take_probes() {
            let before = counting::count();
            core.probe(tables, *now_ns, &probe, &mut |_, _| probed += 1);
            bench.allocated += counting::count() - before;
        }
    }
    assert_eq!(probed, 2 * 15 * FLOWS);
    let backends = ends.iter().map(|&(local, backend)| Packet::tcp(backend, local, ACK, 10, 2));
    let backends: Vec<_> = backends.map(|answer| answer.bytes()).collect();
    let clients = (0..ends.len()).map(|n| Packet::tcp(client(n), vip, ACK, 2, 10).bytes());
    bench.process(&backends);
    bench.process(&clients.collect::<Vec<_>>());
    let reset = |count| bench.lab.counters().count(count);
    let resets = (reset(Count::ExpiredClientsReset), reset(Count::ExpiredBackendsReset));
    assert_eq!(resets, (u64::from(FLOWS), u64::from(FLOWS)));
    assert_eq!(bench.allocated, 0);
}
