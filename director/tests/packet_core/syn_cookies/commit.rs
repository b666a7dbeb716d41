//! Tests the reservation and the commit of a cookie.

use holdfast_director::core::{ClaimResult, Resolution};

use super::client::first_ack;
use super::*;

#[test]
fn backend_receives_nothing_until_the_cookie_is_committed() {
    for result in [ClaimResult::Granted, ClaimResult::Refused, ClaimResult::Undecided] {
        let mut rig = Rig::new();
        rig.open();
        let ((dst, src), lab) = (rig.connection.unwrap(), &mut rig.case.lab);
        let tcp = (SYN | ACK, BACKEND_FIRST - 1, CLIENT_FIRST);
        lab.process_one(&write_with(
            &PacketSpec { src, dst, protocol: Tcp, tcp, payload: b"" },
            &[],
        ));
        assert!(lab.poll().is_empty());
        let query = lab.take_queries()[0];
        let mut released = lab.answer(Resolution::Claim(query.id, result));
        released.extend(lab.time_out());
        let verdict = released[0].0;
        let session = rig.case.session(Tcp).unwrap();
        assert_eq!(query.known, Some(session.incarnation));
        assert_eq!(query.kind, MissKind::Commit(rig.claimed[0].cookie().unwrap()));
        let is_granted = result == ClaimResult::Granted;
        assert_eq!([verdict == Verdict::Transmit, session.flags.established()], [is_granted; 2]);
    }
}

#[test]
fn reserved_cookie_is_taken_over_only_if_its_session_is_not_found() {
    let mut creator = Rig::new();
    creator.open();
    for record in [creator.case.session(Tcp), None] {
        let mut rig = Rig::new();
        let (ack, lab) = (first_ack(&mut rig), &mut rig.case.lab);
        lab.process_one(&ack);
        let claim = lab.take_queries()[0];
        lab.answer(Resolution::Claim(claim.id, ClaimResult::Reserved));
        let id = lab.take_queries()[0].id;
        let (answer, next) = match record {
            Some(record) => (MissAnswer::Found { id, record }, MissKind::Connect),
            None => (
                MissAnswer::Unanswered { id },
                MissKind::AbandonedCookie(claim.kind.cookie().unwrap()),
            ),
        };
        lab.answer(answer);
        let query = lab.take_queries()[0];
        lab.answer(unopposed(&query));
        assert_eq!((query.kind, lab.table.sessions()), (next, 1));
    }
}

#[test]
fn session_yields_to_the_one_that_took_its_cookie_over() {
    let (mut rival, mut rig) = (Rig::new(), Rig::new());
    let expected = rival.establish();
    let mut record = rival.case.session(Tcp).unwrap();
    record.incarnation.creator.0 += 1;
    rig.open();
    rig.case.lab.core.discard_waiting(holdfast_director::core::DropReason::Stale);
    rig.syn_ack(&[]);
    let later = write_with(&rig.case.to_vip(Tcp, (ACK, CLIENT_FIRST, expected + 9), b""), &[]);
    let (lab, winner) = (&mut rig.case.lab, record.incarnation);
    lab.process_one(&later);
    let commit = lab.take_queries()[0];
    assert!(lab.answer(unsuccessful(&commit)).is_empty());
    let id = lab.take_queries()[0].id;
    lab.answer(MissAnswer::Found { id, record });
    assert_eq!(rig.case.session(Tcp).unwrap().incarnation, winner);
}
