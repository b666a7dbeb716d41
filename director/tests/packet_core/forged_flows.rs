//! Tests floods that establish sessions: UDP flows that a backend answers, and handshakes with direct server return.

use std::net::SocketAddrV4;
use std::sync::Arc;

use holdfast_director::core::{BATCH, CoreConfig, DropReason, MissAnswer, Verdict};
use holdfast_director::session::{SessionTable, SweepPolicy, Sweeper, YoungScan};
use holdfast_schema::cluster::{DirectorId, Member, MemberState, ReplicaId};
use holdfast_schema::config::ReplicateAfter;
use holdfast_schema::session::{ForwardingMode, SessionChange, SessionRecord};

use super::forged_misses::forged;
use super::support::packet::*;
use super::support::*;

const CAPACITY: u32 = 800;

/// The number of forged sessions that are opened before the flood is detected.
const UNDETECTED: usize = CAPACITY as usize / 8 + 1;

pub(super) fn member(id: DirectorId) -> Member {
    Member {
        id,
        name: format!("d{}", id.0),
        address: ([10, 0, 0, 1], 7_000).into(),
        replica: ReplicaId(id.0.into()),
        incarnation: 1,
        state: MemberState::Active,
        down: false,
        unclean: false,
        key_fingerprint: [0; 32],
        connected: Vec::new(),
    }
}

/// Creates a director that belongs to a cluster of two.
fn director(mode: ForwardingMode, replicate_after: ReplicateAfter) -> Lab {
    let mut cluster = cluster();
    cluster.members = [ME, OTHER].map(|id| (id, member(id))).into();
    for name in ["dns", "web"] {
        let spec = &mut cluster.listeners.get_mut(name).unwrap().spec;
        (spec.mode, spec.replicate_after) = (mode, replicate_after);
    }
    let table = Arc::new(SessionTable::seeded(CAPACITY, CAPACITY / 4, ME, 1, 1));
    let mut lab = Lab::with_table(table, tables_of(&cluster), CoreConfig::for_workers(CAPACITY, 1));
    lab.skip_counter_slot_checks();
    lab
}

fn replicating(mode: ForwardingMode) -> Lab {
    director(mode, ReplicateAfter::Millis(3_000))
}

/// Forwards a datagram and its reply, and returns the endpoints that the backend saw.
fn exchange(lab: &mut Lab, client: SocketAddrV4) -> (SocketAddrV4, SocketAddrV4) {
    let (local, backend) =
        verified_endpoints(&lab.sent(&Packet::udp(client, at(VIP, DNS)).bytes()));
    lab.sent(&Packet::udp(backend, local).bytes());
    lab.now_ns += MS / 2;
    lab.table.reclaim(64); // The sweep normally does this.
    (local, backend)
}

fn flood(lab: &mut Lab, sources: std::ops::Range<u32>) {
    for n in sources {
        exchange(lab, forged(n));
    }
}

/// The records that the witnesses receive.
fn registered(lab: &Lab) -> Vec<SessionRecord> {
    let mut records = Vec::new();
    YoungScan::default()
        .step(&lab.table, lab.now_ns / MS, usize::MAX, usize::MAX, |r| records.push(r));
    records
}

/// The number of sessions that a flush proposes to the store.
fn flushed(lab: &Lab) -> usize {
    proposed(lab, &SweepPolicy { flush: true, ..SweepPolicy::STEADY })
}

fn proposed(lab: &Lab, policy: &SweepPolicy<'_>) -> usize {
    let mut sweeper = Sweeper::new(&lab.table);
    let mut changes = Vec::new();
    for _ in 0..2 {
        sweeper.step(&lab.table, &lab.tables, lab.now_ns / MS, policy, 10_000, &mut changes);
    }
    changes.iter().filter(|(_, change)| matches!(change, SessionChange::Create(_))).count()
}

#[test]
fn udp_flood_spares_table_witnesses_and_store() {
    let mut lab = replicating(ForwardingMode::FullNat);
    let client = at(CLIENT, 40_000);
    flood(&mut lab, 0..1_000);
    let endpoints = exchange(&mut lab, client);
    exchange(&mut lab, client);
    lab.sent(&Packet::tcp(client, at(VIP, WEB), SYN, 1, 0).bytes());
    flood(&mut lab, 1_000..2_000);
    assert!(lab.table.sessions() < CAPACITY / 2);
    let real = registered(&lab).iter().filter(|r| r.key.source() == client.into()).count();
    assert_eq!((real, registered(&lab).len()), (2, UNDETECTED + 2));
    assert_eq!(flushed(&lab), UNDETECTED + 1);
    assert_eq!(exchange(&mut lab, client), endpoints);
}

#[test]
fn listeners_share_the_limit_only_if_their_sum_exceeds_it() {
    let limit = UNDETECTED as u32;
    for (connections, expected) in [(limit * 2 / 3, 2), (limit / 6, 0)] {
        let mut lab = replicating(ForwardingMode::DsrTunnel);
        for n in 0..limit * 2 / 3 {
            lab.sent(&Packet::udp(forged(n), at(VIP, DNS)).bytes());
        }
        for n in 0..connections {
            lab.sent(&Packet::tcp(forged(n), at(VIP, WEB), SYN, 1, 0).bytes());
            lab.sent(&Packet::tcp(forged(n), at(VIP, WEB), ACK, 2, 1).bytes());
        }
        let flooded = || {
            lab.tables
                .listeners()
                .iter()
                .filter(|l| lab.table.tentative().has_flood_of_flows(l.id))
                .count()
        };
        assert_eq!(flooded(), 0, "each listener is below the limit until the sweep divides it");
        proposed(&lab, &SweepPolicy::STEADY);
        assert_eq!(flooded(), expected);
    }
}

#[test]
fn flood_of_unreplicated_flows_leaves_room() {
    let mut lab = director(ForwardingMode::FullNat, ReplicateAfter::Never);
    flood(&mut lab, 0..1_000);
    assert_eq!(lab.table.sessions(), CAPACITY / 4 * 3);
}

#[test]
fn real_flows_displace_tentative_flows_from_full_table() {
    let mut lab = replicating(ForwardingMode::FullNat);
    for n in 0..530 {
        flood(&mut lab, 3 * n..3 * n + 3);
        exchange(&mut lab, forged(3 * n + 2));
    }
    assert!(lab.table.sessions() < CAPACITY / 16 * 15, "{}", lab.table.sessions());
}

#[test]
fn silent_flows_of_a_burst_are_replicated_later() {
    let mut lab = replicating(ForwardingMode::FullNat);
    flood(&mut lab, 0..150);
    assert_eq!(registered(&lab).len(), UNDETECTED);
    lab.advance_ms(3_000);
    assert_eq!(proposed(&lab, &SweepPolicy::STEADY), 150);
}

#[test]
fn flush_keeps_a_burst_that_fits_into_the_tables() {
    let mut lab = replicating(ForwardingMode::FullNat);
    flood(&mut lab, 0..150);
    assert_eq!(flushed(&lab), 150);
}

#[test]
fn change_of_another_director_confirms_a_burst() {
    let mut lab = replicating(ForwardingMode::FullNat);
    flood(&mut lab, 0..150);
    proposed(&lab, &SweepPolicy { is_change_under_way: true, ..SweepPolicy::STEADY });
    assert_eq!(registered(&lab).len(), 150);
}

#[test]
fn dnat_replies_at_other_director_are_not_replicated() {
    let [mut owner, mut other] = [ForwardingMode::Dnat; 2].map(replicating);
    for n in 0..400 {
        let sent = owner.sent(&Packet::udp(forged(n), at(VIP, DNS)).bytes());
        let (client, backend) = verified_endpoints(&sent);
        let mut record = None;
        owner.core.take_young(|slot| {
            record = owner.table.registrations().young_record(slot, START / MS);
            true
        });
        other.process_one(&Packet::udp(backend, client).bytes());
        let id = other.take_queries()[0].id;
        let record = SessionRecord { owner: OTHER, ..record.expect("the flow is registered") };
        assert_eq!(other.answer(MissAnswer::Found { id, record }).len(), 1);
    }
    assert_eq!(flushed(&other), UNDETECTED);
}

#[test]
fn forged_dsr_handshakes_are_evicted_and_not_replicated() {
    let mut lab = replicating(ForwardingMode::DsrTunnel);
    for n in 0..2_000 {
        let segment = |flags, seq, ack| Packet::tcp(forged(n), at(VIP, WEB), flags, seq, ack);
        lab.sent(&segment(SYN, 1, 0).bytes());
        lab.sent(&segment(ACK, 2, 8).bytes());
        lab.table.reclaim(64);
        if n == 1_000 {
            lab.sent(&segment(ACK, 2, 8).payload(b"request").bytes());
        }
    }
    let established = registered(&lab).iter().filter(|r| r.flags.established()).count();
    assert_eq!((established, flushed(&lab)), (UNDETECTED + 1, UNDETECTED + 1));
    assert_eq!(registered(&lab).len(), lab.table.sessions() as usize);
}

#[test]
fn standing_queue_sheds_only_the_first_datagrams_of_a_flood() {
    let mut lab = replicating(ForwardingMode::FullNat);
    let is_shed = |lab: &mut Lab, port| {
        let datagram = Packet::udp(at(CLIENT, port), at(VIP, DNS)).bytes();
        lab.batch(&[datagram])[0].0 == Verdict::Drop(DropReason::Overload)
    };
    lab.core.note_received(lab.now_ns, BATCH);
    (1..=UNDETECTED as u16).for_each(|port| _ = exchange(&mut lab, at(CLIENT, port)));
    assert_eq!([1, 900, 900].map(|port| is_shed(&mut lab, port)), [false, true, false]);
    for frames in [BATCH - 1, BATCH] {
        lab.core.note_received(lab.now_ns, frames);
        assert!(!is_shed(&mut lab, 900 + frames as u16));
    }
}
