//! Tests the expiry of an idle connection whose packets reach several directors.

use holdfast_director::core::MissAnswer;

use super::*;
use crate::forged_flows::member;

impl Case {
    /// Another director, which knows the session only from the store and does not own it.
    fn replica(&self) -> Case {
        let mut other = Lab::new();
        let mut cluster = cluster();
        cluster.members = [ME, OTHER].map(|id| (id, member(id))).into();
        other.install(&cluster);
        other.table.tick(other.now_ns / MS);
        let mut record = SessionRecord { owner: OTHER, ..self.record() };
        record.incarnation.creator = OTHER;
        record.incarnation.counter = other.tables.boot_count(OTHER).unwrap() << 32;
        other.table.created(&record);
        other.advance_ms(1);
        let next = (self.client_next, self.backend_next);
        Case::with_lab(other, self.client, self.vip, self.local, self.backend, next)
    }
}

#[test]
fn shard_leader_probes_after_owner_departs() {
    let mut case = Case::new((100, 5_000)).replica();
    assert_eq!(case.expire_and_probe(), Vec::<Vec<u8>>::new(), "only the owner probes");
    case.departed = vec![OTHER];
    assert_eq!(case.probed_within(2), [case.backend]);
    let [from_client, from_backend] = case.answers();
    case.assert_forwarded(&from_backend);
    assert_eq!(case.probed_within(1), [case.client]);
    case.assert_forwarded(&from_client);
    assert!(!case.expiring());
}

/// The router sends the client's packets to one director and the backend's packets to another director.
#[test]
fn connection_survives_answers_at_different_directors() {
    let mut owner = Case::new((100, 5_000));
    let mut other = owner.replica();
    assert_eq!((owner.expire_and_probe().len(), other.expire_and_probe().len()), (1, 0));
    let [from_client, from_backend] = owner.answers();
    other.assert_forwarded(&from_backend);
    assert_eq!(other.probed_within(1), [owner.client]);
    owner.assert_forwarded(&from_client);
    assert_eq!(
        owner.lab.table.flush().unreplicated(),
        1,
        "the session must be proposed to the store again"
    );
    other.lab.table.created(&owner.record());
    assert!(!owner.expiring() && !other.expiring());
    assert_eq!([owner.resets(), other.resets()], [(0, 0); 2]);
}

#[test]
fn director_that_receives_the_backend_resets_it() {
    let mut other = Case::new((100, 5_000)).replica();
    other.expire_and_probe();
    let [_, from_backend] = other.answers();
    other.assert_forwarded(&from_backend);
    assert_eq!(other.probed_within(65), [other.client; 13]);
    assert_eq!(other.probed_within(1), [other.client, other.backend]);
    other.lab.sent(&from_backend.bytes());
    assert_eq!(other.resets(), (0, 1));
}

/// A director that missed the expiry has to query for the session. It then handles the packet in the same way as a
/// director that knew of the expiry.
#[test]
fn expiring_session_found_by_query_is_handled_like_a_local_one() {
    let mut case = Case::new((100, 5_000));
    case.expire_and_probe();
    let record = case.lab.table.find(&case.key()).session().expect("the session is expiring");
    for (answer, proposals) in case.answers().iter().zip([1, 0]) {
        let mut other = Lab::new();
        other.now_ns = case.lab.now_ns;
        assert_eq!(other.process_one(&answer.bytes()).0, Verdict::Parked);
        let id = other.take_queries()[0].id;
        let (verdict, frame) = &other.answer(MissAnswer::Found { id, record: record.clone() })[0];
        assert_eq!((*verdict, crate::dual_stack::read(frame).tcp.0), (Verdict::Transmit, ACK));
        assert_eq!(
            other.table.flush().unreplicated(),
            proposals,
            "only the client's answer revives the session"
        );
    }
}
