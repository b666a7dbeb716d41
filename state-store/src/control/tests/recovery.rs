//! Tests of recovering a control group that has lost its majority, and of restoring a cluster from a backup.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use holdfast_schema::format::Format;

use super::*;
use crate::control::recovery::{
    RecoveryLease, RecoveryReport, Survey, next_director_id, recover, remove_all_members,
    restore_with_founder,
};

/// Builds the recovery report of director `id`. The group has the given `voters`, and the director's log ends at entry
/// `last`.
fn report(id: u32, voters: &[u64], last: u64, live_peers: &[u32]) -> RecoveryReport {
    RecoveryReport {
        log: (1, 3, last),
        leader: None,
        live_peers: live_peers.iter().map(|id| DirectorId(*id)).collect::<BTreeSet<_>>(),
        replica: u64::from(id),
        voters: vec![voters.to_vec()],
        lease_holder: None,
    }
}

const FIVE: [u64; 5] = [1, 2, 3, 4, 5];

/// Runs the recovery check on director 4 in a cluster of five. `own` is the report of director 4, and `fifth` is the
/// report of director 5.
fn check(
    own: RecoveryReport,
    fifth: Option<RecoveryReport>,
    lost: &[&str],
) -> Result<Vec<DirectorId>, String> {
    let cluster = Cluster::of(5).record.cluster;
    let others: BTreeMap<_, _> = fifth.into_iter().map(|s| (DirectorId(5), s)).collect();
    let survey =
        Survey { cluster: &cluster, me: DirectorId(4), local_report: &own, others: &others };
    let lost: Vec<String> = lost.iter().map(|name| (*name).to_owned()).collect();
    survey.validate(&lost).map_err(|r| format!("{} ({})", r.message, r.hint))
}

#[test]
fn recovery_is_refused_unless_all_preconditions_hold() {
    let own = || report(4, &FIVE, 9, &[5]);
    let fifth = || Some(report(5, &FIVE, 9, &[4]));
    let dead = ["d1", "d2", "d3"];
    assert_eq!(check(own(), fifth(), &dead), Ok([1, 2, 3].map(DirectorId).to_vec()));

    let refused = |own, fifth, lost: &[&str], fragments: &[&str]| {
        let message = check(own, fifth, lost).unwrap_err();
        assert!(fragments.iter().all(|fragment| message.contains(fragment)), "{message}");
    };
    refused(own(), fifth(), &["d1", "d2", "d9"], &["there is no director `d9`", "d1, d2"]);
    refused(own(), fifth(), &["d4"], &["d4 received this command"]);
    refused(own(), fifth(), &["d1", "d2"], &["no answer from d3", "name it with --lost"]);
    refused(own(), fifth(), &["d1", "d2", "d3", "d5"], &["d5 is not lost: it is responding"]);
    let sees_d2 = Some(report(5, &FIVE, 9, &[4, 2]));
    refused(own(), sees_d2, &dead, &["d2 is not lost: director d5 receives its heartbeats"]);
    let newer = Some(report(5, &FIVE, 10, &[4]));
    refused(
        own(),
        newer,
        &dead,
        &["d5 has a newer control log", "entry 10 of term 3", "command on director d5"],
    );
    let mut empty = report(4, &FIVE, 9, &[5]);
    empty.voters.clear();
    let survey_of = |local_report: &RecoveryReport| {
        let (cluster, others) = (Cluster::of(5).record.cluster, BTreeMap::new());
        Survey { cluster: &cluster, me: DirectorId(4), local_report, others: &others }
            .directors_without_log()
    };
    assert_eq!((survey_of(&empty), survey_of(&own())), (vec!["d4".to_owned()], vec![]));
    refused(empty, fifth(), &dead, &["d4 has lost its control log", "cluster init --from"]);
    let busy = RecoveryReport { lease_holder: Some(DirectorId(5)), ..report(5, &FIVE, 9, &[4]) };
    refused(own(), Some(busy), &dead, &["d5 is about to recover"]);
}

#[test]
fn recovery_is_refused_while_a_majority_responds() {
    let fifth = RecoveryReport { leader: Some(DirectorId(1)), ..report(5, &FIVE, 9, &[]) };
    let message = check(report(4, &FIVE, 9, &[]), Some(fifth), &["d1", "d2", "d3"]).unwrap_err();
    assert!(
        message.contains("d5 follows its leader d1") && message.contains("node remove"),
        "{message}"
    );
    // Two of these three voters respond, so they are about to elect a leader.
    let three = [3, 4, 5];
    let (own, fifth) = (report(4, &three, 9, &[]), report(5, &three, 9, &[]));
    let message = check(own, Some(fifth), &["d1", "d2", "d3"]).unwrap_err();
    assert!(
        message.contains("a majority of the control group's 3 voters is responding"),
        "{message}"
    );
    // Each of the two voter lists of a joint configuration needs its own majority.
    let joint = |id| RecoveryReport {
        voters: vec![three.to_vec(), FIVE.to_vec()],
        ..report(id, &[], 9, &[])
    };
    assert!(check(joint(4), Some(joint(5)), &["d1", "d2", "d3"]).is_ok());
}

#[test]
fn only_one_director_may_recover_at_a_time() {
    let (mut lease, now) = (RecoveryLease::default(), Instant::now());
    let [first, second] = [1, 2].map(DirectorId);
    assert_eq!(lease.acquire(first, now), first);
    assert_eq!(lease.acquire(second, now), first);
    assert_eq!(lease.acquire(first, now), first);
    assert_eq!(lease.acquire(second, now + Duration::from_secs(31)), second);
}

#[test]
fn recovery_applies_possibly_committed_entries() {
    let mut cluster = Cluster::of(3);
    cluster.configure(spec()).unwrap();
    cluster.record.cluster.format = Format::FIRST;
    let lips = |record: &ControlRecord, id: u32| record.cluster.lips_of(DirectorId(id)).count();
    assert_eq!(lips(&cluster.record, 2), 2);
    let before = cluster.record.clone();
    let late = Proposal {
        request: RequestId(99),
        command: state(1, MemberState::Draining),
        incarnation: 0,
    };
    let entries = [ControlEntry::Command(Box::new(late))];
    let (me, lost) = (DirectorId(1), [2, 3].map(DirectorId));
    recover(&mut cluster.record, &entries, me, &lost, "burnt down").unwrap();
    let ControlRecord { cluster: after, forced, .. } = &cluster.record;
    assert_eq!(after.members.keys().collect::<Vec<_>>(), [&me]);
    assert_eq!(after.members[&me].state, MemberState::Draining, "the entry was applied");
    assert_eq!((after.control.generation, after.control.first), (2, 1));
    assert_eq!(after.format, Format::SECOND, "format 1 cannot store a generation");
    assert!(after.membership_epoch > before.cluster.membership_epoch);
    assert_eq!(after.lips.values().filter(|a| a.quarantined).count(), 4);
    assert!(after.next.director > before.cluster.next.director + 100);
    let act = forced.last().unwrap();
    assert!(act.operation.contains("generation 2 without d2, d3"), "{act:?}");
    assert_eq!(act.reason, "burnt down");

    let mut gone = before;
    let entries = [ControlEntry::Command(Box::new(Proposal {
        request: RequestId(99),
        command: ControlCommand::Remove { director: me, force: Some("x".into()) },
        incarnation: 0,
    }))];
    recover(&mut gone, &entries, me, &lost, "x").expect_err("the recovering director was removed");
}

#[test]
fn restored_cluster_has_new_ids_and_free_local_ips() {
    let mut cluster = Cluster::of(3);
    cluster.configure(spec()).unwrap();
    cluster.issue(4);
    let before = cluster.record.clone();
    let record = &mut cluster.record;
    assert_eq!(remove_all_members(record), ["d1", "d2", "d3"]);
    let me = next_director_id(record);
    assert!(me.0 > before.cluster.next.director + 100);
    restore_with_founder(
        record,
        crate::control::founder(me, "d1".into(), address(1), [9; 32], connected(1)),
    );
    let (old, new) = (&before.cluster, &record.cluster);
    assert_eq!(new.members.keys().collect::<Vec<_>>(), [&me]);
    assert_eq!(
        (&new.cluster_id, new.bucket_key, &new.ca_key),
        (&old.cluster_id, old.bucket_key, &old.ca_key)
    );
    assert_eq!(
        (new.revision, &new.spec, &new.listeners),
        (old.revision, &old.spec, &old.listeners)
    );
    assert_eq!((new.lips.len(), new.lips_of(me).count()), (2, 2), "no local IP is quarantined");
    assert!(new.tokens.is_empty(), "the backup's join tokens are discarded");
    assert_eq!((new.control.generation, new.control.first), (2, u64::from(me.0)));
    let first = new.members[&me].replica;
    assert!(record.shards.iter().all(|form| (form.generation, form.first_voter) == (2, first)));
}
