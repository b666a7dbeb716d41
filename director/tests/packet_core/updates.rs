//! Tests the updates that a worker sends to the witnesses of its committed sessions.

use std::net::SocketAddrV4;

use holdfast_director::core::Count;
use holdfast_director::fast_lane::XdpOutcome;
use holdfast_schema::cluster::DirectorId;
use holdfast_schema::copies::CopyTable;
use holdfast_schema::protection::{Commit, CommitTable, Mode, Plan};
use holdfast_schema::session::{ForwardingMode, SessionSink};
use holdfast_schema::witness::TRANSITION_MS;

use crate::commits::{PLAN, advance, answer, director};
use crate::forged_flows::member;
use crate::no_allocation::counting;
use crate::support::packet::*;
use crate::support::*;

/// An owner whose witnesses have been the same for long, and one witness that answers for both.
struct Pair {
    lab: Lab,
    witness: Lab,
}

impl Pair {
    fn new() -> Pair {
        let mut lab = director(ME);
        lab.skip_counter_slot_checks();
        lab.table.fast_lane().unwrap().activate(&lab.tables);
        lab.core.collect_notices(&lab.tables, lab.now_ns, 0);
        lab.advance_ms(TRANSITION_MS);
        Pair { lab, witness: director(OTHER) }
    }

    /// Holds a SYN, and returns everything that is sent with its commit.
    fn commit(&mut self, port: u16) -> Vec<Commit> {
        self.lab.process_one(&Packet::tcp(at(CLIENT, port), at(VIP, WEB), SYN, 100, 0).bytes());
        advance(&mut self.lab).1
    }

    /// Opens a session, and returns its LIP and backend.
    fn open(&mut self, port: u16) -> (SocketAddrV4, SocketAddrV4) {
        let commits = self.commit(port);
        answer(&self.lab, &self.witness, &commits);
        verified_endpoints(&advance(&mut self.lab).0[0])
    }

    /// Opens and establishes a session, which the worker does because the SYN-ACK lacks an MSS.
    fn connect(&mut self, port: u16) -> (SocketAddrV4, SocketAddrV4) {
        let (lip, backend) = self.open(port);
        self.lab.sent(&Packet::tcp(backend, lip, SYN | ACK, 900, 101).bytes());
        self.lab.sent(&Packet::tcp(at(CLIENT, port), at(VIP, WEB), ACK, 101, 901).bytes());
        (lip, backend)
    }

    fn after_ms(&mut self, ms: u64) -> Vec<Commit> {
        self.lab.advance_ms(ms);
        advance(&mut self.lab).1
    }

    fn registrations(&mut self) -> usize {
        let mut count = 0;
        self.lab.core.take_young(|_| {
            count += 1;
            true
        });
        count
    }
}

#[test]
fn updates_travel_with_the_next_commit_and_replace_registrations() {
    let mut pair = Pair::new();
    pair.connect(1);
    assert!(pair.after_ms(1).is_empty());
    let sent = pair.commit(2);
    assert_eq!(Vec::from_iter(sent.iter().map(|commit| commit.is_update)), [false, true, true]);
    (0..2).for_each(|_| answer(&pair.lab, &pair.witness, &sent));
    pair.after_ms(0);
    pair.after_ms(1_000);
    let copy = pair.witness.table.copy(&sent[1].record.key).unwrap().record;
    assert_eq!((copy.flags.established(), copy.backend_seen.seq), (true, 901));
    assert_eq!((pair.registrations(), pair.lab.core.updates()), (0, 0));
}

#[test]
fn commit_of_direct_server_return_is_repeated_only_for_further_witnesses() {
    for (directors, updates) in [(2, 0), (3, 1)] {
        let mut pair = Pair::new();
        let mut cluster = cluster();
        cluster.members = (1..=directors).map(DirectorId).map(|id| (id, member(id))).collect();
        cluster.listeners.get_mut("web").unwrap().spec.mode = ForwardingMode::DsrL2;
        pair.lab.install(&cluster);
        let commits = pair.commit(1);
        answer(&pair.lab, &pair.witness, &commits);
        assert_eq!(advance(&mut pair.lab).0.len(), 1);
        assert_eq!((pair.lab.core.updates(), pair.registrations()), (updates, 0));
        assert!(pair.witness.table.copy(&commits[0].record.key).is_some());
        pair.lab.sent(&Packet::tcp(at(CLIENT, 1), at(VIP, WEB), ACK, 101, 901).bytes());
        assert_eq!(pair.lab.core.updates(), updates + 1);
    }
}

#[test]
fn fins_in_the_fast_lane_need_one_update_and_no_allocation() {
    let mut pair = Pair::new();
    let (lip, backend) = pair.connect(1);
    assert_eq!(pair.after_ms(2).len(), 2, "without commits, updates are sent alone");
    let Pair { lab, .. } = &mut pair;
    lab.core.collect_notices(&lab.tables, lab.now_ns, 0);
    for fin in [
        Packet::tcp(at(CLIENT, 1), at(VIP, WEB), FIN | ACK, 101, 901),
        Packet::tcp(backend, lip, FIN | ACK, 901, 102),
    ] {
        let fast_lane = lab.table.fast_lane().unwrap();
        assert_eq!(
            fast_lane.run_model(0, &mut fin.bytes(), lab.now_ns / MS),
            XdpOutcome::Forwarded
        );
    }
    lab.advance_ms(2);
    let before = counting::count();
    let mut closes = 0;
    lab.core.collect_notices(&lab.tables, lab.now_ns, 0);
    lab.core.advance_commits(&lab.tables, lab.now_ns, &mut |_, _| {}, &mut |to, _, updates| {
        closes += updates.filter(|update| to == OTHER && update.record.flags.closing()).count();
    });
    assert_eq!((closes, counting::count() - before), (1, 0));
}

#[test]
fn session_is_registered_unless_every_witness_acknowledges_its_update() {
    let mut pair = Pair::new();
    pair.connect(1);
    let sent = pair.after_ms(2);
    answer(&pair.lab, &pair.witness, &sent);
    pair.after_ms(99);
    assert!(pair.registrations() == 0 && !pair.lab.core.suspend());
    pair.after_ms(1);
    assert_eq!((pair.registrations(), pair.lab.counters().count(Count::UpdatesFailed)), (2, 2));
}

#[test]
fn witness_with_another_session_of_the_flow_causes_a_registration_at_once() {
    for is_copy in [false, true] {
        let mut pair = Pair::new();
        pair.connect(1);
        let sent = pair.after_ms(2);
        let witness = director(OTHER);
        let mut other = sent[0].clone();
        (other.record.incarnation.creator, other.is_update) = (OTHER, false);
        if is_copy {
            answer(&director(OTHER), &witness, &[other.clone()])
        } else {
            witness.table.created(&other.record)
        }
        answer(&pair.lab, &witness, &sent);
        pair.after_ms(0);
        assert_eq!(pair.registrations(), 2);
        let copy = witness.table.copy(&other.record.key).map(|copy| copy.record.incarnation);
        assert_eq!(copy, is_copy.then_some(other.record.incarnation));
    }
}

#[test]
fn witness_that_missed_the_commit_stores_the_update() {
    let mut pair = Pair::new();
    let witness = director(OTHER);
    pair.connect(1);
    let sent = pair.after_ms(2);
    answer(&pair.lab, &witness, &sent);
    assert!(witness.table.copy(&sent[0].record.key).unwrap().record.flags.established());
}

#[test]
fn sessions_are_registered_while_the_witnesses_change_or_are_missing() {
    let mut pair = Pair::new();
    pair.connect(1);
    pair.lab.table.set_plan(&Plan { mode: Mode::Forward, ..PLAN });
    assert_eq!((pair.after_ms(2).len(), pair.registrations()), (0, 2));
    pair.lab.table.set_plan(&PLAN);
    let mut cluster = cluster();
    cluster.membership_epoch += 1;
    pair.lab.install(&cluster);
    pair.connect(2);
    assert_eq!((pair.after_ms(2).len(), pair.registrations()), (0, 2));
}
