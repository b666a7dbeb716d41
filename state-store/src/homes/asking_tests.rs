use holdfast_schema::session::{HalfSeen, SessionFlags};
use proptest::prelude::*;

use super::*;
use crate::homes::rivals::tests::answered;
use crate::shard::tests::record;

const A: DirectorId = DirectorId(1);
const B: DirectorId = DirectorId(2);
const C: DirectorId = DirectorId(3);
const L: DirectorId = DirectorId(4);
/// A director that is not queried.
const D: DirectorId = DirectorId(5);
const PATIENCE: u64 = 18_000;

fn whom() -> Whom {
    Whom {
        homes: vec![A, B, C],
        leader: Some(L),
        others: vec![A],
        settled: true,
        silent: Vec::new(),
    }
}

fn found(record: &SessionRecord) -> Answer {
    Answer::Found(Box::new(record.clone()))
}

fn no(as_leader: bool, as_home: bool) -> Answer {
    Answer::No { as_leader, as_home }
}

fn verdict_of(whom: Whom, answers: &[(DirectorId, Answer)], at_us: u64) -> Option<MissVerdict> {
    let mut asking = Asking::start(0, PATIENCE, whom);
    asking.sends(0);
    for (from, answer) in answers {
        asking.answer(10, *from, answer.clone());
    }
    asking.verdict(at_us)
}

#[test]
fn query_is_repeated_once_to_silent_directors() {
    let mut asking = Asking::start(0, PATIENCE, whom());
    assert_eq!(asking.sends(0), [A, B, C, L]);
    assert!(asking.sends(1).is_empty());
    assert_eq!(asking.wake_us(), REPEAT_US);
    asking.answer(2, A, no(false, true));
    asking.answer(3, C, Answer::Failed);
    assert_eq!(asking.sends(REPEAT_US), [B, C, L]);
    assert_eq!(asking.wake_us(), PATIENCE);
    assert!(asking.sends(REPEAT_US + 1).is_empty());
    assert_eq!(asking.verdict(PATIENCE - 1), None);
    assert_eq!(asking.verdict(PATIENCE), Some(MissVerdict::DontKnow));
}

#[test]
fn two_matching_answers_skip_the_grace_period() {
    let one = record(1, 5, 0);
    let lone = [(A, found(&one))];
    assert_eq!(verdict_of(whom(), &lone, 20), None, "another director may have a newer record");
    assert!(matches!(verdict_of(whom(), &lone, 10 + GRACE_US), Some(MissVerdict::Found(_))));
    let agreed = [(A, found(&one)), (C, found(&one))];
    assert!(matches!(verdict_of(whom(), &agreed, 20), Some(MissVerdict::Found(_))));
    let rest = [(A, found(&one)), (B, Answer::Failed), (C, Answer::DontKnow), (L, no(true, false))];
    assert!(matches!(verdict_of(whom(), &rest, 20), Some(MissVerdict::Found(_))));
}

#[test]
fn authoritative_denial_needs_witnesses_leader_and_stable_cluster() {
    let all = |a, b, c, l| vec![(A, a), (B, b), (C, c), (L, l)];
    let sure = all(no(false, true), no(false, true), no(false, true), no(true, false));
    assert_eq!(verdict_of(whom(), &sure, 20), Some(MissVerdict::NoWithAuthority));
    let moved = Whom { settled: false, ..whom() };
    assert_eq!(verdict_of(moved, &sure, 20), Some(MissVerdict::Nobody));
    let leaderless = Whom { leader: None, ..whom() };
    assert_eq!(verdict_of(leaderless, &sure, 20), Some(MissVerdict::Nobody));
    let withheld = all(no(false, true), no(false, false), no(false, true), no(true, true));
    assert_eq!(verdict_of(whom(), &withheld, 20), Some(MissVerdict::Nobody));
    let deposed = all(no(false, true), no(false, true), no(false, true), no(false, true));
    assert_eq!(verdict_of(whom(), &deposed, 20), Some(MissVerdict::Nobody));
    let unsure = all(no(false, true), Answer::DontKnow, no(false, true), no(true, true));
    assert_eq!(verdict_of(whom(), &unsure, 20), Some(MissVerdict::DontKnow));
    // The leader may also be a witness.
    let small = Whom { homes: vec![A, B], leader: Some(B), others: vec![], ..whom() };
    let both = [(A, no(false, true)), (B, no(true, true))];
    assert_eq!(verdict_of(small, &both, 20), Some(MissVerdict::NoWithAuthority));
    let nobody = Whom { settled: true, ..Whom::default() };
    assert_eq!(verdict_of(nobody, &[], 20), Some(MissVerdict::DontKnow));
}

#[test]
fn newest_syn_wins_then_established_duplicate() {
    let agreed = record(1, 5, 0);
    let mut twin = record(1, 6, 0);
    twin.flags = SessionFlags::CLIENT_OPENED;
    let mut reopened = record(1, 7, 0);
    reopened.incarnation.isn += 1;
    reopened.flags = SessionFlags::CLIENT_OPENED;
    let pick = |first: &SessionRecord, second: &SessionRecord| {
        let answers = [(A, found(first)), (B, found(second))];
        match verdict_of(whom(), &answers, PATIENCE) {
            Some(MissVerdict::Found(best)) => best.incarnation,
            other => panic!("{other:?}"),
        }
    };
    assert_eq!(pick(&agreed, &twin), agreed.incarnation);
    assert_eq!(pick(&twin, &agreed), agreed.incarnation);
    assert_eq!(pick(&agreed, &reopened), reopened.incarnation);
    assert_eq!(pick(&reopened, &agreed), reopened.incarnation);
}

/// Every replica has the earlier incarnation, and only one witness has the later one.
#[test]
fn revalidation_waits_for_a_later_incarnation() {
    let earlier = record(1, 5, 0);
    let mut later = record(1, 7, 0);
    later.incarnation.isn += 1;
    let mut asking = Asking::start(0, PATIENCE, whom()).beyond(D, Some(earlier.incarnation));
    asking.sends(0);
    asking.answer(10, A, found(&earlier));
    asking.answer(10, L, found(&earlier));
    assert_eq!(asking.verdict(20), None, "others may have a later incarnation");
    asking.answer(1_000, B, found(&later));
    assert_eq!(asking.verdict(1_000), None, "others may have an even later incarnation");
    let told = asking.verdict(1_000 + GRACE_US);
    assert!(
        matches!(told, Some(MissVerdict::Found(best)) if best.incarnation == later.incarnation)
    );
    // The verdict is the earlier incarnation once all directors have answered or the wait has timed out.
    for (silent, at_us) in [(false, 20), (true, 10 + LATER_US)] {
        let mut asking = Asking::start(0, PATIENCE, whom()).beyond(D, Some(earlier.incarnation));
        asking.sends(0);
        for who in [A, B, L] {
            asking.answer(10, who, found(&earlier));
        }
        assert_eq!(asking.verdict(10 + LATER_US - 1), None);
        if !silent {
            asking.answer(20, C, no(false, true));
        }
        let told = asking.verdict(at_us);
        assert!(
            matches!(told, Some(MissVerdict::Found(r)) if r.incarnation == earlier.incarnation)
        );
    }
}

/// A director hangs, and another director has taken over one of its connections.
#[test]
fn revalidation_does_not_wait_for_hung_director() {
    let earlier = record(1, 5, 0);
    let hangs = || Whom { silent: vec![C], ..whom() };
    let start = |known| {
        let mut asking = Asking::start(0, PATIENCE, hangs()).beyond(A, known);
        assert_eq!(asking.sends(0), [A, B, C, L], "a silent director is still queried");
        asking
    };
    let mut doubts = start(Some(earlier.incarnation));
    doubts.answer(10, A, found(&earlier));
    doubts.answer(10, B, no(false, true));
    assert_eq!(doubts.verdict(10), None, "the leader may have a later incarnation");
    doubts.answer(20, L, no(true, false));
    assert_eq!(doubts.verdict(REPEAT_US - 1), None, "the silent director may only be slow");
    assert_eq!(doubts.sends(REPEAT_US), [C]);
    assert_eq!(doubts.verdict(REPEAT_US), Some(MissVerdict::DontKnow));
    // A director that has no record needs every answer.
    let mut unknown = start(None);
    for who in [A, B, L] {
        unknown.answer(10, who, no(true, true));
    }
    assert_eq!(unknown.verdict(PATIENCE - 1), None);
}

/// The requester is itself a witness for the key, or the leader of its shard.
#[test]
fn revalidation_ignores_the_askers_own_copy() {
    let earlier = record(1, 5, 0);
    let asked_by_itself = || {
        let mut asking = Asking::start(0, PATIENCE, whom()).beyond(A, Some(earlier.incarnation));
        asking.sends(0);
        asking.answer(10, A, found(&earlier));
        asking
    };
    let mut denied = asked_by_itself();
    for who in [B, C, L] {
        denied.answer(10, who, no(true, true));
    }
    assert_eq!(denied.verdict(10), Some(MissVerdict::DontKnow), "the denial is not authoritative");
    let silent = asked_by_itself();
    assert_eq!(silent.verdict(10 + LATER_US), None, "the local copy must not shorten the wait");
    assert_eq!(silent.verdict(PATIENCE), Some(MissVerdict::DontKnow));
    let told = |incarnation: Incarnation, from| {
        let mut asking = asked_by_itself();
        asking.answer(20, from, found(&SessionRecord { incarnation, ..earlier.clone() }));
        match asking.verdict(20 + LATER_US) {
            Some(MissVerdict::Found(best)) => best.incarnation,
            other => panic!("{other:?}"),
        }
    };
    assert_eq!(
        told(earlier.incarnation, B),
        earlier.incarnation,
        "another director has the record too"
    );
    let later = Incarnation { stamp: 7, isn: 8, ..earlier.incarnation };
    assert_eq!(told(later, A), later, "a later local incarnation counts");
}

#[test]
fn answers_for_one_session_merge_per_direction() {
    let half = |age_ms, seq| HalfSeen { age_ms, seq, ack: 1 };
    let mut told = record(1, 5, 0);
    (told.client, told.backend_seen) = (half(9_000, 10), half(2_000, 20));
    let mut carried = told.clone();
    carried.owner = B;
    (carried.client, carried.backend_seen) = (half(5, 11), half(9_000, 19));
    let mut blind = told.clone();
    (blind.client, blind.backend_seen) = (half(9_000, 10), HalfSeen { age_ms: 1, seq: 0, ack: 0 });
    let mut latest = told.clone();
    (latest.client, latest.owner) = (carried.client, B);
    let all = [(A, found(&told)), (B, found(&carried)), (C, found(&blind)), (L, Answer::DontKnow)];
    for first in 0..3 {
        let mut answers = all.clone();
        answers.swap(0, first);
        let mut asking = Asking::start(0, PATIENCE, whom()).beyond(D, Some(told.incarnation));
        asking.sends(0);
        for (from, answer) in answers {
            asking.answer(10, from, answer);
        }
        assert_eq!(asking.verdict(20), Some(MissVerdict::Found(Box::new(latest.clone()))));
    }
    let kept = Kept::Session(Box::new(told.clone()));
    assert_eq!(known(kept, Known::Session(Box::new(carried))), found(&latest));
}

#[test]
fn answer_combines_witness_store_and_session_table() {
    let (old, new) = (record(1, 5, 0), record(1, 6, 0));
    let kept = |r: &SessionRecord| Kept::Session(Box::new(r.clone()));
    let table = |r: &SessionRecord| Known::Session(Box::new(r.clone()));
    let nobody = |authority| Kept::Nobody { authority };
    assert_eq!(known(kept(&old), table(&new)), found(&new));
    assert_eq!(known(kept(&new), table(&old)), found(&new));
    assert_eq!(known(kept(&old), Known::Unsure), found(&old));
    assert_eq!(known(Kept::Unsure, table(&old)), found(&old));
    assert_eq!(known(Kept::Unsure, Known::Nobody), Answer::DontKnow);
    assert_eq!(known(nobody(true), Known::Unsure), Answer::DontKnow);
    assert_eq!(known(nobody(true), Known::Nobody), no(false, true));
    assert_eq!(known(nobody(false), Known::Nobody), no(false, false));
}

#[test]
fn query_with_ack_waits_for_the_acknowledged_duplicate() {
    let (older, newer) = (answered(1, 100), answered(2, 200));
    let start = || {
        let mut asking = Asking::start(0, PATIENCE, whom()).acknowledging(Some(200));
        assert_eq!(asking.sends(0), [A, B, C, L], "no more directors than for any query");
        // An older release ignores the ACK number.
        asking.answer(10, A, found(&older));
        asking.answer(10, C, found(&older));
        asking
    };
    let verdict = |record: &SessionRecord| Some(MissVerdict::Found(Box::new(record.clone())));
    let mut asking = start();
    assert_eq!(asking.verdict(10 + LATER_US - 1), None);
    assert_eq!(asking.verdict(10 + LATER_US), verdict(&older));
    asking.answer(2_000, B, found(&newer));
    assert_eq!(asking.verdict(2_000 + GRACE_US), verdict(&newer));
    asking.answer(2_010, L, found(&older));
    assert_eq!(asking.verdict(2_010), verdict(&newer));
}

#[test]
fn ack_selects_only_among_half_open_duplicates() {
    let (older, newer, tag) = (answered(1, 100), answered(2, 200), AckTag::of(200));
    let kept = |r: &SessionRecord| Kept::Session(Box::new(r.clone()));
    let table = |r: &SessionRecord| Known::Session(Box::new(r.clone()));
    assert_eq!(known(kept(&older), table(&newer)), found(&older));
    assert_eq!(known_by_ack(kept(&older), table(&newer), None, tag), found(&newer));
    assert_eq!(known_by_ack(kept(&older), table(&newer), None, AckTag::of(7)), found(&older));
    let with_rival = |r| known_by_ack(kept(r), Known::Nobody, Some(newer.clone()), tag);
    assert_eq!(with_rival(&older), found(&newer));
    let (mut established, mut next_use) = (older.clone(), answered(3, 300));
    established.flags = established.flags.with(SessionFlags::ESTABLISHED);
    next_use.incarnation.isn += 1;
    assert_eq!(with_rival(&established), found(&established));
    assert_eq!(with_rival(&next_use), found(&next_use));
    let nobody = Kept::Nobody { authority: true };
    assert_eq!(known_by_ack(nobody, Known::Nobody, None, tag), Answer::DontKnow);
}

fn any_answer() -> impl Strategy<Value = Answer> {
    prop_oneof![
        Just(found(&record(1, 5, 0))),
        (any::<bool>(), any::<bool>()).prop_map(|(l, h)| no(l, h)),
        Just(Answer::DontKnow),
        Just(Answer::Failed),
    ]
}

proptest! {
    /// A query always ends within its time limit, and finds the session exactly if a queried director returned it.
    #[test]
    fn query_ends_in_time_and_keeps_found_sessions(
        answers in proptest::collection::vec((1u32..6, any_answer(), 0u64..4_000), 0..12),
    ) {
        let mut asking = Asking::start(0, PATIENCE, whom());
        let mut now = 0;
        let mut verdict = None;
        let mut known = false;
        for (from, answer, later) in answers {
            now += later;
            asking.sends(now);
            verdict = asking.verdict(now);
            if verdict.is_some() {
                break;
            }
            known |= matches!(answer, Answer::Found(_)) && from <= 4;
            asking.answer(now, DirectorId(from), answer);
        }
        let verdict = verdict.or_else(|| asking.verdict(now.max(PATIENCE)));
        prop_assert!(verdict.is_some());
        prop_assert_eq!(known, matches!(verdict, Some(MissVerdict::Found(_))));
        prop_assert!(asking.wake_us() <= PATIENCE);
    }
}
