//! Compares the XDP program with its model: both must give each packet the same verdict and the same bytes.
//!
//! The *model* implements the program's logic in Rust, with the same `Rewrite::apply` as the workers.

use std::collections::BTreeMap;
use std::os::fd::{AsFd, OwnedFd};

use holdfast_schema::flow::Addr;

use super::flows::{COUNT, MACS, corrupt, frame, hops};
use super::run::{RunResult, run, run_summed};
use super::*;
use crate::steering::Steering;
use crate::steering::attach::{AT_TC, AT_XDP, BEHIND_PAIR};
use crate::steering::tests::{LOOPBACK, TC_ACT_REDIRECT};
use crate::xdp::monotonic_ns;

const XDP_DROP: u32 = 1;
const XDP_PASS: u32 = 2;
const XDP_TX: u32 = 3;
const XDP_REDIRECT: u32 = 4;

/// The index of an interface on which no test packet arrives. A test run does not perform the redirection.
const SECOND_INTERFACE: u32 = 9_999;

const GENERATION: u32 = 7;

/// The XDP program's fast lane and its model, with the indexes of each inserted session's entries.
struct Pair<'l> {
    both: [&'l FastLane; 2],
    entries: BTreeMap<u32, Vec<u32>>,
}

impl Pair<'_> {
    /// Removes a session if it is in the fast lane, and inserts it otherwise.
    fn toggle(&mut self, number: u32, flow: &Flow, rng: &mut SmallRng) {
        if let Some(indexes) = self.entries.remove(&number) {
            let now_ms = monotonic_ns() / 1_000_000;
            let cells = self.both.map(|fast_lane| fast_lane.progress(number).unwrap());
            assert_eq!(cells[0].events(), cells[1].events(), "{flow:?}");
            cells.iter().for_each(Progress::clear);
            for index in indexes {
                let [(real, real_bytes), (model, model_bytes)] =
                    self.both.map(|fast_lane| fast_lane.remove(index, now_ms));
                assert_eq!(real_bytes, model_bytes, "{flow:?}");
                assert_eq!((real.seq_ack, real.seen_ms == 0), (model.seq_ack, model.seen_ms == 0));
                let earliest = real.seen_ms.min(model.seen_ms);
                assert!(
                    earliest >= flow.last_packet().seen_ms,
                    "the last-packet time went backwards"
                );
            }
            return;
        }
        let generation = GENERATION - u32::from(rng.random_ratio(1, 8));
        let none_in_flight = rng.random();
        let counts_bytes = number.is_multiple_of(2);
        let insert = |side| {
            let spec =
                FlowEntrySpec { none_in_flight, counts_bytes, ..flow.spec(side, generation)? };
            let [real, model] = self.both.map(|fast_lane| fast_lane.insert(&spec));
            assert_eq!(real, model);
            real
        };
        let indexes = (0..2).filter_map(insert).collect();
        self.entries.insert(number, indexes);
    }
}

/// Passes a frame through the tc program. If the frame is redirected to the veth pair that leads to the workers, also
/// runs that pair's program. The result is expressed as an XDP verdict.
fn run_at_tc([tc, pair]: &[OwnedFd; 2], sent: &[u8], is_summed: bool) -> RunResult {
    let mut result =
        if is_summed { run_summed(tc.as_fd(), sent) } else { run(tc.as_fd(), sent, 1) };
    if result.verdict != TC_ACT_REDIRECT {
        result.verdict = XDP_PASS;
    } else if result.frame[6..] != sent[6..] {
        result.verdict = if result.frame[6..12] == MACS[1] { XDP_REDIRECT } else { XDP_TX };
    } else {
        result = run(pair.as_fd(), &result.frame, 1);
        let start = result.frame.len() - sent.len();
        assert_eq!(result.frame[start..][..6], crate::port::alias(0));
        result.frame[start..][..6].copy_from_slice(&MACS[0]);
    }
    result
}

fn compare(packets: u32, frame_bytes: u32, is_tc: bool) {
    let flows: Vec<Flow> = (0..COUNT).map(Flow::new).collect();
    let mut steering = Steering::for_test(COUNT, frame_bytes);
    // Only packets that are redirected to a socket get a ticket.
    let _socket = steering.add_idle_socket();
    let steered: Vec<Addr> =
        flows[..4].iter().flat_map(|flow| flow.keys.map(|key| key.dst)).collect();
    steering.set_addresses([], steered.clone()).unwrap();
    let [program, tc_programs @ ..] =
        [AT_XDP, AT_TC, BEHIND_PAIR].map(|name| steering.program_fd(name));
    let real = steering.fast_lane().clone();
    assert_eq!(real.closed_reason(), None);
    let model = FastLane::simulated_as(&real);
    let mut pair = Pair { both: [&real, &model], entries: BTreeMap::new() };
    let now_ms = monotonic_ns() / 1_000_000;
    for fast_lane in pair.both {
        fast_lane.set_hops(GENERATION, hops().iter());
        fast_lane.set_generation(GENERATION);
        fast_lane.set_port(0, PortEntry { index: LOOPBACK, mac: MACS[0], accepts_xdp: false });
        fast_lane.renew_lease(now_ms + 36_000_000);
    }
    let mut rng = SmallRng::seed_from_u64(1);
    let mut forwarded = 0;
    let mut redirected = 0;
    let mut ticketed = 0;
    let mut notices = 0;
    for round in 0..packets {
        let number = rng.random_range(0..COUNT);
        let flow = &flows[number as usize];
        if round % 16 == 0 {
            pair.toggle(number, flow, &mut rng);
        }
        if round % 1_024 == 0 {
            let index = if rng.random_ratio(7, 8) { SECOND_INTERFACE } else { 0 };
            let second = PortEntry { index, mac: MACS[1], accepts_xdp: rng.random_ratio(7, 8) };
            pair.both.iter().for_each(|fast_lane| _ = fast_lane.set_port(1, second));
        }
        // In the beginning the rings of notices are closed.
        if round % 1_024 == 1_000 {
            let [real, model] = pair.both.map(|fast_lane| {
                let mut notices = Vec::with_capacity(NOTICES);
                for ring in fast_lane.notice_rings(0) {
                    ring.accept(now_ms + 36_000_000);
                    ring.take(&mut notices);
                }
                notices.sort_by_key(|notice| notice.slot);
                notices
            });
            assert_eq!(real, model);
            notices += real.len();
        }
        let side = rng.random_range(0..flow.sides());
        // Some numbers lie just inside or outside of each limit on the distance from the last segment.
        let mut near = |number: u32| {
            let far = if rng.random_ratio(1, 16) { 1 << rng.random_range(19..26) } else { 0 };
            number.wrapping_add(rng.random_range(0..2_000) + far)
        };
        let (seq, ack) = flow.next_numbers(side);
        let numbers = (near(seq), near(ack));
        let mut sent = frame(&flow.keys[side], &mut rng, numbers);
        let is_valid = rng.random_ratio(3, 4);
        if !is_valid {
            corrupt(&mut sent, &mut rng);
        }
        // The kernel may refuse to run a program on a frame that ends within the IP header.
        sent.resize(sent.len().max(if sent[12] == 0x86 { 54 } else { 34 }), 0);
        let RunResult { verdict, frame: output, .. } = if is_tc {
            run_at_tc(&tc_programs, &sent, is_valid && rng.random())
        } else {
            run(program.as_fd(), &sent, 1)
        };
        let bucket = |headers: ParsedHeaders| {
            layout::CARD_QUEUES + model.hash(&headers.key) % layout::BUCKETS
        };
        let queue = ParsedHeaders::parse(&sent).filter(|_| is_tc).map_or(0, bucket);
        let mut expected = sent.clone();
        let outcome = if ParsedHeaders::parse(&sent).is_some_and(|h| !steered.contains(&h.key.dst))
        {
            XdpOutcome::ToWorker(None)
        } else {
            model.run_model(queue, &mut expected, now_ms)
        };
        match outcome {
            XdpOutcome::Forwarded => {
                // At tc, a packet that is translated to IPv4 may get a random IP ID, so copy the ID and the header
                // checksum from the output. `check` still verifies that checksum.
                if is_tc && expected.len() < sent.len() {
                    for at in [18, 19, 24, 25] {
                        expected[at] = output[at];
                    }
                }
                let crosses = expected[6..12] == MACS[1];
                let action = if crosses { XDP_REDIRECT } else { XDP_TX };
                assert_eq!((verdict, &output), (action, &expected), "{flow:?} {sent:02x?}");
                if is_valid {
                    flow.check(side, &sent, &output);
                }
                forwarded += 1;
                redirected += u64::from(crosses);
            }
            XdpOutcome::ToWorker(ticket) => {
                let passed = matches!(verdict, XDP_DROP | XDP_PASS | XDP_REDIRECT);
                assert!(passed, "{verdict} for {flow:?} {sent:02x?}");
                assert!(output.ends_with(&sent), "{flow:?} {sent:02x?} became {output:02x?}");
                let before = &output[..output.len() - sent.len()];
                assert_eq!(
                    crate::fast_lane::ticket(before).map(|(ticket, _)| ticket),
                    ticket.map(|number| Ticket { queue, number }),
                    "{sent:02x?}"
                );
                ticketed += u32::from(ticket.is_some());
                if let Some(ticket) = ticket.filter(|_| rng.random()) {
                    let parked = rng.random();
                    pair.both
                        .iter()
                        .for_each(|fast_lane| fast_lane.report_done(queue, ticket, parked));
                }
            }
        }
    }
    assert!(notices > 100, "{notices} notices");
    assert_eq!(real.forwarded(), model.forwarded());
    assert_eq!(
        (real.sent_by(0), real.sent_by(1)),
        (if is_tc { 0 } else { u64::from(forwarded) - redirected }, 0)
    );
    let mut sum = [0; SLOT_WORDS];
    for flow in &flows {
        let [real, model] =
            pair.both.map(|fast_lane| fast_lane.traffic().totals(flow.counter_slot()));
        assert_eq!(real, model, "{flow:?}");
        assert!(real[..2 * flow.sides()].iter().all(|n| *n > 0), "no packet of {flow:?}: {real:?}");
        sum.iter_mut().zip(real).for_each(|(sum, n)| *sum += n);
    }
    let all = real.forwarded();
    assert_eq!(
        sum,
        [all.to_backend_packets, all.to_backend_bytes, all.to_client_packets, all.to_client_bytes]
    );
    assert!(
        forwarded > packets / 10 && ticketed > packets / 10 && redirected > 0,
        "{forwarded} packets were forwarded, {redirected} were redirected and {ticketed} got a ticket"
    );
}

/// Invariant: Given the same flow entries, the XDP program, its model and the workers treat every packet identically.
#[test]
fn xdp_program_matches_its_model() {
    if privileged() {
        compare(1_000_000, 4_096, false);
    }
}

#[test]
fn tc_program_matches_the_model() {
    if privileged() {
        compare(300_000, 4_096, true);
    }
}

#[test]
fn jumbo_program_matches_its_model() {
    if privileged() {
        compare(100_000, 9_000, false);
    }
}
