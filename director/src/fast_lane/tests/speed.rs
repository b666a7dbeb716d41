//! Measures the XDP program's time per packet. `tests/bench.sh` runs this measurement.
//!
//! The program runs under `BPF_PROG_TEST_RUN`, with sessions in random order. The time to generate a packet is
//! excluded.

use std::os::fd::{AsFd, OwnedFd};

use aya::programs::Xdp;
use aya::{Ebpf, EbpfLoader};
use holdfast_schema::config::Tunnel;
use holdfast_schema::flow::{Addr, FlowKey, Protocol};
use holdfast_test_support::rounds::Summary;

use super::flows::MACS;
use super::run::run;
use super::*;
use crate::counter_slots::CounterSlot;
use crate::rewrite::{Rewrite, Splice};
use crate::steering::map_shared_array;
use crate::xdp::monotonic_ns;

static PROGRAM: &[u8] =
    aya::include_bytes_aligned!(concat!(env!("OUT_DIR"), "/fast_lane_bench.bpf.o"));

/// The number of repetitions averaged for one measurement.
const REPETITIONS: u32 = 500_000;

/// The number of alternating measurements of each mode.
const ROUNDS: usize = 41;

/// An arbitrary hash key.
const KEY: [u32; 4] = [0x9e37_79b9, 0x7f4a_7c15, 0x85eb_ca6b, 0xc2b2_ae35];

/// Returns the flow key of direction `side` of session `n`. The key must match `build_packet` in
/// `bpf/fast_lane_bench.bpf.c`.
fn packet_key(n: u32, side: usize) -> FlowKey {
    let (source, destination) = [(0x0a00_0000, 0xcb00_710a), (0x0b00_0000, 0xc633_6401)][side];
    let address = |number: u32| Addr::from_v4_octets(number.to_be_bytes());
    FlowKey {
        src: address(source + (n >> 14)),
        dst: address(destination),
        src_port: 1_024 + (n & 0x3fff) as u16,
        dst_port: 443,
        protocol: Protocol::Tcp,
    }
}

fn load(ebpf: &mut Ebpf, name: &str) -> OwnedFd {
    let program: &mut Xdp = ebpf.program_mut(name).unwrap().try_into().unwrap();
    program.load().unwrap();
    program.fd().unwrap().as_fd().try_clone_to_owned().unwrap()
}

#[derive(Clone, Copy)]
enum Mode {
    Nat,
    Cookie,
    Ipip,
}

impl Mode {
    fn rewrite(self, n: u32, side: usize, hop: NextHop) -> Rewrite {
        let (key, other) = (packet_key(n, side), packet_key(n, 1 - side));
        let nat = Rewrite { from_backend: side == 1, ..Rewrite::translating(&key, &other, hop) };
        // Model a backend whose window scale differs from the cookie's, so that the benchmark includes converting its
        // windows.
        let splice = Some(Splice { delta: 1_000, window_shift: [0, 2][side] });
        match self {
            Mode::Nat => nat,
            Mode::Cookie => Rewrite { splice, ..nat },
            Mode::Ipip => Rewrite::encapsulating(&key, Tunnel::Ipip, other.dst, other.src, hop),
        }
    }
}

/// A loaded program with the flow entries of its sessions.
struct Bench {
    fast_lane: FastLane,
    /// The program that only generates packets.
    made: OwnedFd,
    /// The program that generates packets and forwards them.
    forwarded: OwnedFd,
    packet: Vec<u8>,
}

impl Bench {
    fn new(sessions: u32, mode: Mode) -> Bench {
        let (sides, pushed) = match mode {
            Mode::Nat | Mode::Cookie => (2, 0u32),
            Mode::Ipip => (1, 20),
        };
        let setup = FastLane::setup(sessions, 2_048, KEY, true);
        let cpus = aya::util::nr_cpus().unwrap().get();
        let mut ebpf = EbpfLoader::new()
            .override_global("setup", &setup, true)
            .override_global("sessions", &sessions, true)
            .override_global("pushed", &pushed, true)
            .map_max_entries("lines", setup[4])
            .map_max_entries("notice_rings", cpus)
            .map_max_entries("progress_cells", crate::fast_lane::progress_cells(&setup))
            .map_max_entries("tallies", cpus)
            .map_max_entries("accounts", cpus * COUNTER_SLOTS as u32)
            .load(PROGRAM)
            .unwrap();
        let memory = Memory::allocate(&setup, cpus as usize, |name, words| {
            map_shared_array(&ebpf, name, words)
        });
        let fast_lane = FastLane::new(memory.unwrap(), setup);
        let hop = NextHop { src_mac: MACS[0], dst_mac: [1; 6], mtu: 1_500 };
        fast_lane.set_hops(1, [hop].iter());
        fast_lane.set_generation(1);
        fast_lane.renew_lease(monotonic_ns() / 1_000_000 + 3_600_000);
        let mut entered = 0;
        for n in 0..sessions {
            for side in 0..sides as usize {
                let (key, rewrite) = (packet_key(n, side), mode.rewrite(n, side, hop));
                let spec = FlowEntrySpec {
                    key,
                    stored: StoredRewrite { rewrite, hop: (0, 1) },
                    counter_slot: CounterSlot(1 + (n % 1_000) as u16),
                    last_packet: LastPacket { seen_ms: 0, seq_ack: (7, 9) },
                    none_in_flight: true,
                    slot: n,
                    is_opening: false,
                    counts_bytes: false,
                };
                entered += u32::from(fast_lane.insert(&spec).is_some());
            }
        }
        assert!(
            entered > sessions * sides / 200 * 199,
            "only {entered} flow entries were inserted for {sessions} sessions"
        );
        let (made, forwarded) = (load(&mut ebpf, "made"), load(&mut ebpf, "forwarded"));
        let mut packet = Vec::new();
        let headers =
            etherparse::PacketBuilder::ethernet2([1; 6], MACS[0]).ipv4([0; 4], [0; 4], 64);
        headers.tcp(0, 0, 7, 512).ack(9).write(&mut packet, &[0; 10]).unwrap();
        Bench { fast_lane, made, forwarded, packet }
    }

    /// The time for forwarding a packet, in nanoseconds.
    fn measure(&self) -> f64 {
        let packets = || {
            let counts = self.fast_lane.forwarded();
            counts.to_backend_packets + counts.to_client_packets
        };
        let before = packets();
        let [made, forwarded] = [&self.made, &self.forwarded]
            .map(|program| f64::from(run(program.as_fd(), &self.packet, REPETITIONS).ns));
        let count = packets() - before;
        assert!(count > u64::from(REPETITIONS) / 100 * 99, "{count} packets were forwarded");
        forwarded - made
    }
}

#[test]
#[ignore = "a benchmark"]
fn ns_per_packet() {
    if !privileged() {
        return;
    }
    for sessions in [1_000, 100_000, 1_000_000] {
        let modes = [Mode::Nat, Mode::Cookie, Mode::Ipip];
        let benches = modes.map(|mode| Bench::new(sessions, mode));
        let rounds = [(); ROUNDS].map(|()| benches.each_ref().map(Bench::measure));
        let [nat, cookie, ipip] =
            [0, 1, 2].map(|mode| Summary::of(rounds.map(|round| round[mode])));
        println!(
            "sessions={sessions} ns_per_packet: NAT {nat:.0}, cookie {cookie:.0}, IPIP {ipip:.0}"
        );
        for (mode, name, target) in [(1, "cookie session", "1.1"), (2, "IPIP", "1.3")] {
            let ratio = Summary::of(rounds.map(|round| round[mode] / round[0]));
            println!(
                "result | XDP program, {name} against NAT, {sessions} sessions | {ratio} | {target} | {ROUNDS}"
            );
        }
    }
}
