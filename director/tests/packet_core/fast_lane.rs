//! Tests when the fast lane starts to forward a session, using a model of the XDP program.
//!
//! The fast lane is the XDP program's forwarding of established sessions inside the kernel, without a worker thread.
//! It uses one flow entry for each direction of a session. A packet in the fast lane must not overtake an earlier
//! packet that the worker still holds.

use holdfast_director::core::Count;
use holdfast_director::fast_lane::XdpOutcome;
use holdfast_schema::session::{SessionFlags, SessionSink};

use super::misses::remote_session;
use super::support::packet::*;
use super::support::*;

/// How far the worker has got with sending the last segment of a handshake.
#[derive(PartialEq)]
enum Worker {
    Sending,
    DoneWithParked,
    Done,
}

/// Completes a handshake whose SYN carries the data `early`. Returns how the XDP program then handles the client's
/// first segment and the backend's first segment.
fn after_handshake(early: &[u8], worker: Worker) -> [XdpOutcome; 2] {
    let mut lab = Lab::new();
    let client = at(CLIENT, 20_000);
    let vip = at(VIP, WEB);
    let next = 101 + early.len() as u32;
    let syn = Packet::tcp(client, vip, SYN, 100, 0).payload(early);
    let (local, backend) = verified_endpoints(&lab.sent(&syn.bytes()));
    lab.sent(&Packet::tcp(backend, local, SYN | ACK, 500, next).bytes());
    let mut last = Packet::tcp(client, vip, ACK, next, 501).bytes();
    assert_eq!(
        lab.table.fast_lane().unwrap().run_model(0, &mut last, lab.now_ns / MS),
        XdpOutcome::ToWorker(Some(1))
    );
    lab.sent(&last);
    lab.poll();
    assert_eq!(
        lab.counters().count(Count::EstablishedByWorker),
        0,
        "a handshake is not eligible for the fast lane"
    );

    let fast_lane = lab.table.fast_lane().unwrap();
    fast_lane.activate(&lab.tables);
    if worker != Worker::Sending {
        fast_lane.report_done(0, 1, worker == Worker::DoneWithParked);
    }
    [Packet::tcp(client, vip, ACK, next, 501), Packet::tcp(backend, local, ACK, 501, next)].map(
        |packet| fast_lane.run_model(0, &mut packet.payload(b"first").bytes(), lab.now_ns / MS),
    )
}

#[test]
fn first_backend_reply_uses_the_fast_lane() {
    // The client's segment goes to the worker. The client may have sent other segments after the handshake, and the
    // fast lane must not overtake them.
    assert_eq!(
        after_handshake(b"", Worker::Sending),
        [XdpOutcome::ToWorker(Some(2)), XdpOutcome::Forwarded]
    );
}

#[test]
fn reply_to_syn_data_is_not_overtaken() {
    assert_eq!(
        after_handshake(b"fast open", Worker::Sending),
        [XdpOutcome::ToWorker(Some(2)), XdpOutcome::ToWorker(Some(3))]
    );
}

#[test]
fn new_flow_entry_forwards_at_once_if_worker_is_idle() {
    assert_eq!(after_handshake(b"fast open", Worker::Done), [XdpOutcome::Forwarded; 2]);
    assert_eq!(after_handshake(b"", Worker::DoneWithParked)[0], XdpOutcome::ToWorker(Some(2)));
}

#[test]
fn replicated_session_enters_fast_lane_on_first_packet() {
    for udp in [false, true] {
        let f = remote_session(44_000, udp);
        let mut lab = Lab::new();
        let mut record = f.record.clone();
        record.flags = record.flags.with(SessionFlags::ESTABLISHED);
        lab.table.created(&record);
        let packet = if udp {
            Packet::udp(f.client, f.vip)
        } else {
            Packet::tcp(f.client, f.vip, ACK, 101, 501)
        };
        for _ in 0..2 {
            lab.sent(&packet.bytes());
            assert!(lab.table.flow_entries().is_in_fast_lane(&record.key), "udp: {udp}");
        }
        assert_eq!(lab.counters().count(Count::EstablishedByWorker), 2);
    }
}

#[test]
fn moved_connection_overtakes_the_ring_only_in_an_overload() {
    use holdfast_director::core::{BATCH, MissAnswer};
    let outcomes = [BATCH - 1, BATCH].map(|frames| {
        let f = remote_session(44_000, false);
        let mut lab = Lab::new();
        let mut record = f.record.clone();
        record.incarnation.creator = OTHER;
        lab.core.note_received(lab.now_ns, frames);
        lab.advance_ms(100);
        let segment = || Packet::tcp(f.client, f.vip, ACK, 101, 501).bytes();
        lab.table.fast_lane().unwrap().run_model(0, &mut segment(), lab.now_ns / MS);
        lab.process_one(&segment());
        let id = lab.take_queries()[0].id;
        lab.answer(MissAnswer::Found { id, record });
        let fast_lane = lab.table.fast_lane().unwrap();
        fast_lane.activate(&lab.tables);
        fast_lane.run_model(0, &mut segment(), lab.now_ns / MS)
    });
    assert_eq!(outcomes, [XdpOutcome::ToWorker(Some(2)), XdpOutcome::Forwarded]);
}
