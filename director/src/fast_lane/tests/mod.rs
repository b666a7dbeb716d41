//! Tests the flow table and the XDP program.

mod connections;
mod differential;
mod flows;
pub(crate) mod run;
mod speed;

use holdfast_test_support::privileged;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::layout::word;
use super::*;
use flows::Flow;

/// A packet that is passed to a worker gets a *ticket*, its sequence number in the queue. A flow entry stores only the
/// low 16 bits of its last ticket. Packets must stay in order even if the queue issues many tickets while the flow is
/// idle.
#[test]
fn packet_waits_only_for_its_own_ticket() {
    let flow = Flow::new(4);
    let mut packet = Vec::new();
    let key = flow.keys[0];
    let [src, dst] = [key.src, key.dst].map(|addr| addr.v4_octets().unwrap());
    let headers = etherparse::PacketBuilder::ethernet2([1; 6], [2; 6]).ipv4(src, dst, 64);
    headers.udp(key.src_port, key.dst_port).write(&mut packet, &[]).unwrap();
    for ticket in [2, 0xffff, 0x1_0000, u32::MAX] {
        for later in [0, 1, 40_000, 70_000] {
            for is_done in [false, true] {
                let fast_lane = FastLane::simulated_group();
                fast_lane.set_hops(0, flows::hops().iter());
                fast_lane.insert(&flow.spec(0, 0).unwrap());
                let sent = &fast_lane.memory.queues.get()[0];
                let run = || fast_lane.run_model(0, &mut packet.clone(), 1);
                sent.store((ticket - 1).into(), Ordering::Relaxed);
                assert_eq!(run(), XdpOutcome::ToWorker(Some(ticket)), "there is no lease yet");
                fast_lane.renew_lease(1);
                sent.fetch_add(later.into(), Ordering::Relaxed);
                let done = if is_done {
                    ticket.wrapping_add(u32::saturating_sub(later, 100))
                } else {
                    ticket - 1
                };
                fast_lane.report_done(0, done, false);
                assert_eq!(run() == XdpOutcome::Forwarded, is_done, "{ticket} and {later} more");
            }
        }
    }
}

/// A tombstone marks a removed flow entry, and lookups continue past it. If tombstones were never cleared, then after a
/// few days every lookup would scan its whole hash group, even if the group were empty.
#[test]
fn removed_entries_leave_no_tombstones() {
    let fast_lane = FastLane::simulated_group();
    let mut rng = SmallRng::seed_from_u64(2);
    for _ in 0..100 {
        // Some rounds fill the group, and some flows need two entries.
        let flows =
            (0..rng.random_range(1..20)).map(|_| Flow::new(rng.random_range(0..flows::COUNT)));
        let mut indexes: Vec<u32> =
            flows.filter_map(|flow| fast_lane.insert(&flow.spec(0, 1)?)).collect();
        while !indexes.is_empty() {
            fast_lane.remove(indexes.swap_remove(rng.random_range(0..indexes.len())), 1);
        }
        for entry in 0..GROUP as u32 {
            let state = fast_lane.entry(entry).unwrap()[word::STATE].load(Ordering::Relaxed);
            assert_eq!(state & state::MASK, state::NEVER_USED, "flow entry {entry}");
        }
    }
}

#[test]
fn capacity_follows_max_sessions() {
    for sessions in [1_024, 3_000_000, 64_000_000] {
        let groups = super::FastLane::setup(sessions, 2_048, [0; 4], true)[4];
        assert_eq!(groups * super::GROUP as u32, 4 * sessions);
    }
}
