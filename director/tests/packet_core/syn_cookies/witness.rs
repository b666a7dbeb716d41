//! Tests the wait for a cookie session's second copy.

use holdfast_schema::copies::{BatchId, CopyTable, SessionCopy};
use holdfast_schema::protection::{CommitTable, Mode, Plan};

use super::*;
use crate::commits::{PLAN, advance, answer, director};
use crate::support::{ME, MS, OTHER};

const BATCH: BatchId = BatchId { director: ME, boot: 1, number: 0 };

/// Returns a director that has sent its SYN to the backend, its witness, and the number that the client expects.
fn connecting() -> (Rig, Rig, u32) {
    let mut rig = Rig::new();
    let mut witness = Rig::new();
    rig.case.lab.table.set_plan(&PLAN);
    witness.case.lab = director(OTHER);
    witness.case.lab.install(&rig.case.cluster);
    let expected = rig.open();
    witness.connection = rig.connection;
    (rig, witness, expected)
}

#[test]
fn cookie_is_spent_after_a_witness_has_the_offset() {
    let (mut rig, witness, expected) = connecting();
    let copies = &witness.case.lab.table;
    let early = SessionCopy { record: rig.case.session(Tcp).unwrap(), batch: BATCH };
    assert!(copies.put_copy(&early, None));
    for n in 0..2 {
        rig.client((ACK, CLIENT_FIRST + n, expected), b"x", &[]);
    }
    assert_eq!(numbers(&rig.syn_ack(&[])), [(ACK, expected, CLIENT_FIRST)]);
    assert!(!rig.claimed.iter().any(|kind| matches!(kind, MissKind::Commit(_))));
    let commits = advance(&mut rig.case.lab).1;
    answer(&rig.case.lab, &witness.case.lab, &commits);
    assert!(copies.put_copy(&early, Some(early.record.incarnation)), "a registration races");
    let copy = copies.copy(&early.record.key).unwrap().record;
    assert_eq!(copy.isn_delta, expected.wrapping_sub(BACKEND_FIRST));
    assert!(advance(&mut rig.case.lab).0.is_empty(), "the vote follows");
    assert_eq!(
        numbers(&rig.process(&[])),
        [0, 0, 1].map(|n| (ACK, CLIENT_FIRST + n, BACKEND_FIRST))
    );
}

#[test]
fn cookie_session_without_a_witness_is_unprotected() {
    let (mut rig, ..) = connecting();
    rig.syn_ack(&[]);
    rig.case.lab.table.set_plan(&Plan { mode: Mode::Forward, ..Plan::OFF });
    advance(&mut rig.case.lab);
    assert_eq!(numbers(&rig.process(&[])), [(ACK, CLIENT_FIRST, BACKEND_FIRST)]);
    assert_eq!(rig.case.lab.table.commits().unprotected(), 1);
}

#[test]
fn syn_ack_at_another_director_waits_for_a_witness() {
    let (rig, mut other, expected) = connecting();
    other
        .case
        .lab
        .table
        .duplicates()
        .learn(&rig.case.session(Tcp).unwrap(), other.case.lab.now_ns / MS);
    assert!(other.syn_ack(&[]).is_empty());
    let commits = advance(&mut other.case.lab).1;
    answer(&other.case.lab, &rig.case.lab, &commits);
    assert_eq!(numbers(&advance(&mut other.case.lab).0), [(ACK, expected - 1, CLIENT_FIRST)]);
}

#[test]
fn witness_probes_the_client_of_a_restarted_owner() {
    let (mut rig, mut witness, expected) = connecting();
    rig.syn_ack(&[]);
    let commits = advance(&mut rig.case.lab).1;
    answer(&rig.case.lab, &witness.case.lab, &commits);
    witness.case.lab.table.set_resyncs(vec![BatchId { boot: 2, ..BATCH }]);
    let probes: Frames = (0..3).flat_map(|_| witness.sweep()).collect();
    assert_eq!(numbers(&probes).first().map(|probe| probe.1), Some(expected - 1));
}
