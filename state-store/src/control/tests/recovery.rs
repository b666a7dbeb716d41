//! Tests of recovering a control group that has lost its majority, and of restoring a cluster from a backup.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use holdfast_schema::format::Format;

use super::*;
use crate::control::recovery::{Standing, Survey, Turn, begin_again, next_number, recover, vacate};

/// The report of a director in a group of `voters`, whose log ends at entry `last`.
fn standing(id: u32, voters: &[u64], last: u64, hears: &[u32]) -> Standing {
    Standing {
        log: (1, 3, last),
        leader: None,
        hears: hears.iter().map(|id| DirectorId(*id)).collect::<BTreeSet<_>>(),
        replica: u64::from(id),
        voters: vec![voters.to_vec()],
        turn: None,
    }
}

const FIVE: [u64; 5] = [1, 2, 3, 4, 5];

/// The result of the recovery check on director 4 of five, given this report from director 5.
fn judge(own: Standing, fifth: Option<Standing>, lost: &[&str]) -> Result<Vec<DirectorId>, String> {
    let cluster = Cluster::of(5).record.cluster;
    let others: BTreeMap<_, _> = fifth.into_iter().map(|s| (DirectorId(5), s)).collect();
    let survey = Survey { cluster: &cluster, me: DirectorId(4), own: &own, others: &others };
    let lost: Vec<String> = lost.iter().map(|name| (*name).to_owned()).collect();
    survey.judge(&lost).map_err(|r| format!("{} ({})", r.message, r.hint))
}

#[test]
fn recovery_needs_lost_silent_and_others_responding() {
    let own = || standing(4, &FIVE, 9, &[5]);
    let fifth = || Some(standing(5, &FIVE, 9, &[4]));
    let dead = ["d1", "d2", "d3"];
    assert_eq!(judge(own(), fifth(), &dead), Ok([1, 2, 3].map(DirectorId).to_vec()));

    let refused = |own, fifth, lost: &[&str], words: &[&str]| {
        let said = judge(own, fifth, lost).unwrap_err();
        assert!(words.iter().all(|word| said.contains(word)), "{said}");
    };
    refused(own(), fifth(), &["d1", "d2", "d9"], &["there is no director `d9`", "d1, d2"]);
    refused(own(), fifth(), &["d4"], &["d4 received this command"]);
    refused(own(), fifth(), &["d1", "d2"], &["no answer from d3", "name it with --lost"]);
    refused(own(), fifth(), &["d1", "d2", "d3", "d5"], &["d5 is not lost: it is responding"]);
    let hears = Some(standing(5, &FIVE, 9, &[4, 2]));
    refused(own(), hears, &dead, &["d2 is not lost: director d5 receives its heartbeats"]);
    let newer = Some(standing(5, &FIVE, 10, &[4]));
    refused(
        own(),
        newer,
        &dead,
        &["d5 has a newer control log", "entry 10 of term 3", "command on director d5"],
    );
    let mut empty = standing(4, &FIVE, 9, &[5]);
    empty.voters.clear();
    let survey_of = |own: &Standing| {
        let (cluster, others) = (Cluster::of(5).record.cluster, BTreeMap::new());
        Survey { cluster: &cluster, me: DirectorId(4), own, others: &others }.empty_handed()
    };
    assert_eq!((survey_of(&empty), survey_of(&own())), (vec!["d4".to_owned()], vec![]));
    refused(empty, fifth(), &dead, &["d4 has lost its control log", "cluster init --from"]);
    let busy = Standing { turn: Some(DirectorId(5)), ..standing(5, &FIVE, 9, &[4]) };
    refused(own(), Some(busy), &dead, &["d5 is about to recover"]);
}

#[test]
fn recovery_is_refused_while_a_majority_responds() {
    let fifth = Standing { leader: Some(DirectorId(1)), ..standing(5, &FIVE, 9, &[]) };
    let said = judge(standing(4, &FIVE, 9, &[]), Some(fifth), &["d1", "d2", "d3"]).unwrap_err();
    assert!(said.contains("d5 follows its leader d1") && said.contains("node remove"), "{said}");
    // Two of these three voters respond, so they are about to elect a leader.
    let three = [3, 4, 5];
    let (own, fifth) = (standing(4, &three, 9, &[]), standing(5, &three, 9, &[]));
    let said = judge(own, Some(fifth), &["d1", "d2", "d3"]).unwrap_err();
    assert!(said.contains("a majority of the control group's 3 voters is responding"), "{said}");
    // Each half of a joint configuration needs its own majority.
    let joint =
        |id| Standing { voters: vec![three.to_vec(), FIVE.to_vec()], ..standing(id, &[], 9, &[]) };
    assert!(judge(joint(4), Some(joint(5)), &["d1", "d2", "d3"]).is_ok());
}

#[test]
fn only_one_director_may_recover_at_a_time() {
    let (mut turn, now) = (Turn::default(), Instant::now());
    let [first, second] = [1, 2].map(DirectorId);
    assert_eq!(turn.ask(first, now), first);
    assert_eq!(turn.ask(second, now), first);
    assert_eq!(turn.ask(first, now), first);
    assert_eq!(turn.ask(second, now + Duration::from_secs(31)), second);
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
    assert!(act.act.contains("generation 2 without d2, d3"), "{act:?}");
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
fn restored_cluster_has_new_ids_and_free_lips() {
    let mut cluster = Cluster::of(3);
    cluster.configure(spec()).unwrap();
    cluster.issue(4);
    let before = cluster.record.clone();
    let record = &mut cluster.record;
    assert_eq!(vacate(record), ["d1", "d2", "d3"]);
    let me = next_number(record);
    assert!(me.0 > before.cluster.next.director + 100);
    begin_again(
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
    assert_eq!((new.lips.len(), new.lips_of(me).count()), (2, 2), "no quarantine");
    assert!(new.tokens.is_empty(), "old tokens name removed directors");
    assert_eq!((new.control.generation, new.control.first), (2, u64::from(me.0)));
    let first = new.members[&me].replica;
    assert!(record.shards.iter().all(|form| (form.generation, form.first) == (2, first)));
}
