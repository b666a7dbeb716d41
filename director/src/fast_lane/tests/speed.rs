//! Measures the XDP program's time per packet. `tests/bench.sh` runs this measurement.

use aya::programs::Xdp;
use aya::{Ebpf, EbpfLoader};

use super::*;
use crate::steering::map_shared_array;

static PROGRAM: &[u8] =
    aya::include_bytes_aligned!(concat!(env!("OUT_DIR"), "/fast_lane_bench.bpf.o"));

/// The number of repetitions averaged for one measurement.
const REPETITIONS: u32 = 2_000_000;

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

fn load(ebpf: &mut Ebpf, name: &str) -> std::os::fd::OwnedFd {
    let program: &mut Xdp = ebpf.program_mut(name).unwrap().try_into().unwrap();
    program.load().unwrap();
    program.fd().unwrap().as_fd().try_clone_to_owned().unwrap()
}

#[test]
#[ignore = "a benchmark"]
fn ns_per_packet() {
    if !privileged() {
        return;
    }
    let mut rng = SmallRng::seed_from_u64(1);
    for sessions in [1_000u32, 100_000, 1_000_000] {
        let setup = FastLane::setup(sessions, 2_048, KEY, true);
        let cpus = aya::util::nr_cpus().unwrap();
        let mut ebpf = EbpfLoader::new()
            .override_global("setup", &setup, true)
            .override_global("sessions", &sessions, true)
            .map_max_entries("lines", setup[4] + 1)
            .map_max_entries("tallies", cpus as u32)
            .map_max_entries("accounts", (cpus * COUNTER_SLOTS) as u32)
            .load(PROGRAM)
            .unwrap();
        let memory =
            Memory::allocate(&setup, cpus, |name, words| map_shared_array(&ebpf, name, words));
        let fast_lane = FastLane::new(memory.unwrap(), setup);
        let hop = NextHop { src_mac: MAC, dst_mac: [1; 6], mtu: 1_500 };
        fast_lane.set_hops(1, [hop].iter());
        fast_lane.set_generation(1);
        fast_lane.renew_lease(monotonic_ns() / 1_000_000 + 3_600_000);
        let mut entered = 0;
        for n in 0..sessions {
            for side in 0..2 {
                let spec = FlowEntrySpec {
                    key: packet_key(n, side),
                    other: packet_key(n, 1 - side),
                    proxy_header_len: 0,
                    from_backend: side == 1,
                    hop: (0, 1),
                    counter_slot: CounterSlot(1 + (n % 1_000) as u16),
                    last_packet: LastPacket { seen_ms: 0, seq_ack: (7, 9) },
                    none_in_flight: true,
                };
                entered += u32::from(fast_lane.insert(&spec).is_some());
            }
        }
        assert!(
            entered > sessions / 100 * 199,
            "only {entered} flow entries were inserted for {sessions} sessions"
        );
        let (made, forwarded) = (load(&mut ebpf, "made"), load(&mut ebpf, "forwarded"));
        let packet = frame(&packet_key(0, 0), &mut rng, (7, 9));
        let mut rounds: Vec<[u32; 2]> = (0..5)
            .map(|_| {
                [&made, &forwarded].map(|program| run(program.as_fd(), &packet, REPETITIONS).ns)
            })
            .collect();
        let before =
            fast_lane.forwarded().to_backend_packets + fast_lane.forwarded().to_client_packets;
        assert!(before > u64::from(REPETITIONS) * 5 / 100 * 99, "{before} packets were forwarded");
        rounds.sort_by_key(|[made, forwarded]| forwarded.saturating_sub(*made));
        let [made, forwarded] = rounds[2];
        println!(
            "sessions={sessions} ns_per_packet={} (of {forwarded}, {made} to build the packet)",
            forwarded.saturating_sub(made)
        );
    }
}
