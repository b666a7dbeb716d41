//! Tests changes that await confirmation.

use holdfast_schema::cluster::{Author, Cause, CertificateChange, NewRevision, RevisionCommand};

use super::*;

pub(crate) fn author() -> Author {
    Author { user: "root".into(), sudo_user: Some("ada".into()), director: "d1".into(), time_s: 9 }
}

pub(crate) fn change(expected: u64, spec: ClusterSpec) -> NewRevision {
    NewRevision {
        expected,
        spec,
        cause: Cause::Change,
        author: author(),
        message: "why".into(),
        force: None,
        confirm_within_ms: None,
    }
}

fn create(new: NewRevision) -> ControlCommand {
    ControlCommand::Revision(RevisionCommand::Create(Box::new(new)))
}

fn confirm(revision: u64) -> ControlCommand {
    ControlCommand::Revision(RevisionCommand::Confirm { revision, author: author() })
}

/// A pool with exactly the addresses that two directors need.
fn small_pool(prefix: &str) -> ClusterSpec {
    ClusterSpec { lip_pool: vec![prefix.parse().unwrap()], ..spec() }
}

fn roll_back() -> ControlCommand {
    let cause = Cause::AutomaticRollback { to: 2 };
    create(NewRevision { cause, ..change(3, small_pool("10.99.0.0/30")) })
}

/// Returns a cluster whose pending revision 3 replaces the LIP pool, and the state before that revision.
fn pending() -> (Cluster, ControlRecord) {
    let mut cluster = Cluster::of(2);
    cluster.expect_done(create(change(1, small_pool("10.99.0.0/30"))));
    let before = cluster.record.clone();
    let new =
        NewRevision { confirm_within_ms: Some(60_000), ..change(2, small_pool("10.98.0.0/28")) };
    cluster.expect_done(create(new));
    (cluster, before)
}

#[test]
fn pending_change_blocks_changes_until_confirmed() {
    let (mut cluster, _) = pending();
    let message = cluster.expect_refused(RefusalCode::Precondition, create(change(3, spec())));
    assert_eq!(message, "nothing was changed: revision 3 awaits confirmation");
    assert_eq!(cluster.configure(spec()).unwrap_err().message, message);
    cluster.expect_refused(RefusalCode::Precondition, confirm(2));
    cluster.expect_done(confirm(3));
    cluster.expect_refused(RefusalCode::Precondition, confirm(3));
    cluster.expect_done(create(change(3, spec())));
}

#[test]
fn only_first_of_confirmation_and_rollback_succeeds() {
    let (mut cluster, _) = pending();
    cluster.expect_done(confirm(3));
    // Bypass the leader's validation, which a confirmation can overtake.
    assert!(matches!(cluster.apply_with_id(900, roll_back()), ControlOutcome::Refused(_)));
    assert_eq!(cluster.record.cluster.revision, 3);
    let (mut cluster, _) = pending();
    cluster.expect_done(roll_back());
    cluster.expect_refused(RefusalCode::Precondition, confirm(3));
}

#[test]
fn rollback_returns_quarantined_lips_to_their_owners() {
    let (mut cluster, before) = pending();
    cluster.expect_done(roll_back());
    let after = &cluster.record.cluster;
    assert_eq!((&after.spec, &after.pending), (&before.cluster.spec, &None));
    for director in after.members.keys() {
        let lips: Vec<_> = after.lips_of(*director).collect();
        assert_eq!(lips, before.cluster.lips_of(*director).collect::<Vec<_>>());
        assert_eq!(lips.len(), 2);
    }
}

#[test]
fn invalid_rollback_is_refused_and_stays_pending() {
    let (mut cluster, _) = pending();
    cluster.join(3).unwrap();
    let message = cluster.expect_refused(RefusalCode::Invalid, roll_back());
    assert!(message.contains("the LIP pool is too small"), "{message}");
    for (remaining_ms, failure) in [(0, None), (500, Some(message.clone()))] {
        let countdown = RevisionCommand::Countdown { revision: 3, remaining_ms, failure };
        cluster.expect_done(ControlCommand::Revision(countdown));
    }
    let pending = cluster.record.cluster.pending.as_ref().unwrap();
    assert_eq!((pending.remaining_ms, &pending.failure), (0, &Some(message)));
}

#[test]
fn certificate_needed_by_rollback_cannot_be_removed() {
    let mut cluster = Cluster::new();
    let mut trusting = spec();
    trusting.groups[0].backend_ca = Some("ca".into());
    cluster.record.cluster.spec = trusting;
    cluster
        .expect_done(create(NewRevision { confirm_within_ms: Some(5_000), ..change(1, spec()) }));
    let remove =
        || ControlCommand::Certificates(Box::new(CertificateChange::Remove { name: "ca".into() }));
    let message = cluster.expect_refused(RefusalCode::Precondition, remove());
    assert!(message.contains("its rollback needs certificate ca"), "{message}");
    cluster.expect_done(confirm(2));
    cluster.expect_refused(RefusalCode::NotFound, remove());
}
