//! Tests how the answers to a query for an unknown session combine into a verdict. A revalidation is a query for a
//! session of which the requester has a possibly stale record.

use holdfast_schema::session::{DirectionState, SessionFlags};
use proptest::prelude::*;

use super::*;
use crate::shard::tests::record;
use crate::witness::duplicates::tests::answered;

const A: DirectorId = DirectorId(1);
const B: DirectorId = DirectorId(2);
const C: DirectorId = DirectorId(3);
const L: DirectorId = DirectorId(4);
/// A director that is not queried.
const D: DirectorId = DirectorId(5);
const TIMEOUT_US: u64 = 18_000;

fn recipients() -> Recipients {
    Recipients {
        witnesses: vec![A, B, C],
        leader: Some(L),
        others: vec![A],
        replicas: Vec::new(),
        settled: true,
        silent: Vec::new(),
    }
}

fn found(record: &SessionRecord) -> Answer {
    Answer::Found(Box::new(record.clone()))
}

fn not_found(as_leader: bool, as_witness: bool) -> Answer {
    Answer::NotFound { as_leader, as_witness }
}

fn verdict_of(
    recipients: Recipients,
    answers: &[(DirectorId, Answer)],
    at_us: u64,
) -> Option<MissVerdict> {
    let mut query = Query::start(0, TIMEOUT_US, recipients);
    query.poll_recipients(0);
    for (from, answer) in answers {
        query.on_answer(10, *from, answer.clone());
    }
    query.verdict(at_us)
}

#[test]
fn query_is_repeated_once_to_silent_directors() {
    let mut query = Query::start(0, TIMEOUT_US, recipients());
    assert_eq!(query.poll_recipients(0), [A, B, C, L]);
    assert!(query.poll_recipients(1).is_empty());
    assert_eq!(query.wake_us(), REPEAT_US);
    query.on_answer(2, A, not_found(false, true));
    query.on_answer(3, C, Answer::Failed);
    assert_eq!(query.poll_recipients(REPEAT_US), [B, C, L]);
    assert_eq!(query.wake_us(), TIMEOUT_US);
    assert!(query.poll_recipients(REPEAT_US + 1).is_empty());
    assert_eq!(query.verdict(TIMEOUT_US - 1), None);
    assert_eq!(query.verdict(TIMEOUT_US), Some(MissVerdict::Unknown));
}

#[test]
fn two_matching_answers_skip_the_grace_period() {
    let one = record(1, 5, 0);
    let lone = [(A, found(&one))];
    assert_eq!(
        verdict_of(recipients(), &lone, 20),
        None,
        "another director may have a newer record"
    );
    assert!(matches!(verdict_of(recipients(), &lone, 10 + GRACE_US), Some(MissVerdict::Found(_))));
    let agreed = [(A, found(&one)), (C, found(&one))];
    assert!(matches!(verdict_of(recipients(), &agreed, 20), Some(MissVerdict::Found(_))));
    let rest =
        [(A, found(&one)), (B, Answer::Failed), (C, Answer::Unknown), (L, not_found(true, false))];
    assert!(matches!(verdict_of(recipients(), &rest, 20), Some(MissVerdict::Found(_))));
}

#[test]
fn authoritative_denial_needs_witnesses_leader_and_stable_cluster() {
    let all = |a, b, c, l| vec![(A, a), (B, b), (C, c), (L, l)];
    let authoritative = all(
        not_found(false, true),
        not_found(false, true),
        not_found(false, true),
        not_found(true, false),
    );
    assert_eq!(verdict_of(recipients(), &authoritative, 20), Some(MissVerdict::Denied));
    let moved = Recipients { settled: false, ..recipients() };
    assert_eq!(verdict_of(moved, &authoritative, 20), Some(MissVerdict::NotFound));
    let leaderless = Recipients { leader: None, ..recipients() };
    assert_eq!(verdict_of(leaderless, &authoritative, 20), Some(MissVerdict::NotFound));
    let withheld = all(
        not_found(false, true),
        not_found(false, false),
        not_found(false, true),
        not_found(true, true),
    );
    assert_eq!(verdict_of(recipients(), &withheld, 20), Some(MissVerdict::NotFound));
    let deposed = all(
        not_found(false, true),
        not_found(false, true),
        not_found(false, true),
        not_found(false, true),
    );
    assert_eq!(verdict_of(recipients(), &deposed, 20), Some(MissVerdict::NotFound));
    let unsure =
        all(not_found(false, true), Answer::Unknown, not_found(false, true), not_found(true, true));
    assert_eq!(verdict_of(recipients(), &unsure, 20), Some(MissVerdict::Unknown));
    // The leader may also be a witness.
    let small =
        Recipients { witnesses: vec![A, B], leader: Some(B), others: vec![], ..recipients() };
    let both = [(A, not_found(false, true)), (B, not_found(true, true))];
    assert_eq!(verdict_of(small, &both, 20), Some(MissVerdict::Denied));
    let no_recipients = Recipients { settled: true, ..Recipients::default() };
    assert_eq!(verdict_of(no_recipients, &[], 20), Some(MissVerdict::Unknown));
}

#[test]
fn newest_connection_wins_and_established_session_beats_its_duplicate() {
    let established = record(1, 5, 0);
    let mut duplicate = record(1, 6, 0);
    duplicate.flags = SessionFlags::CLIENT_OPENED;
    let mut reopened = record(1, 7, 0);
    reopened.incarnation.isn += 1;
    reopened.flags = SessionFlags::CLIENT_OPENED;
    let pick = |first: &SessionRecord, second: &SessionRecord| {
        let answers = [(A, found(first)), (B, found(second))];
        match verdict_of(recipients(), &answers, TIMEOUT_US) {
            Some(MissVerdict::Found(best)) => best.incarnation,
            other => panic!("{other:?}"),
        }
    };
    assert_eq!(pick(&established, &duplicate), established.incarnation);
    assert_eq!(pick(&duplicate, &established), established.incarnation);
    assert_eq!(pick(&established, &reopened), reopened.incarnation);
    assert_eq!(pick(&reopened, &established), reopened.incarnation);
}

/// Every replica has the earlier incarnation, and only one witness has the later one.
#[test]
fn revalidation_waits_for_a_later_incarnation() {
    let earlier = record(1, 5, 0);
    let mut later = record(1, 7, 0);
    later.incarnation.isn += 1;
    let mut query =
        Query::start(0, TIMEOUT_US, recipients()).revalidating(D, Some(earlier.incarnation));
    query.poll_recipients(0);
    query.on_answer(10, A, found(&earlier));
    query.on_answer(10, L, found(&earlier));
    assert_eq!(query.verdict(20), None, "others may have a later incarnation");
    query.on_answer(1_000, B, found(&later));
    assert_eq!(query.verdict(1_000), None, "others may have an even later incarnation");
    let verdict = query.verdict(1_000 + GRACE_US);
    assert!(
        matches!(verdict, Some(MissVerdict::Found(best)) if best.incarnation == later.incarnation)
    );
    // If no director has a later incarnation, the verdict is the earlier one. It is reached once all directors have
    // answered or the wait has timed out.
    for (silent, at_us) in [(false, 20), (true, 10 + REVALIDATION_WAIT_US)] {
        let mut query =
            Query::start(0, TIMEOUT_US, recipients()).revalidating(D, Some(earlier.incarnation));
        query.poll_recipients(0);
        for director in [A, B, L] {
            query.on_answer(10, director, found(&earlier));
        }
        assert_eq!(query.verdict(10 + REVALIDATION_WAIT_US - 1), None);
        if !silent {
            query.on_answer(20, C, not_found(false, true));
        }
        let verdict = query.verdict(at_us);
        assert!(
            matches!(verdict, Some(MissVerdict::Found(r)) if r.incarnation == earlier.incarnation)
        );
    }
}

/// A director hangs, and another director has taken over one of its connections.
#[test]
fn revalidation_does_not_wait_for_hung_director() {
    let earlier = record(1, 5, 0);
    let with_hung_director = || Recipients { silent: vec![C], ..recipients() };
    let start = |known| {
        let mut query = Query::start(0, TIMEOUT_US, with_hung_director()).revalidating(A, known);
        assert_eq!(query.poll_recipients(0), [A, B, C, L], "a silent director is still queried");
        query
    };
    let mut revalidation = start(Some(earlier.incarnation));
    revalidation.on_answer(10, A, found(&earlier));
    revalidation.on_answer(10, B, not_found(false, true));
    assert_eq!(revalidation.verdict(10), None, "the leader may have a later incarnation");
    revalidation.on_answer(20, L, not_found(true, false));
    assert_eq!(revalidation.verdict(REPEAT_US - 1), None, "the silent director may only be slow");
    assert_eq!(revalidation.poll_recipients(REPEAT_US), [C]);
    assert_eq!(revalidation.verdict(REPEAT_US), Some(MissVerdict::Unknown));
    // A requester that has no record of its own to fall back on waits for every answer.
    let mut unknown = start(None);
    for director in [A, B, L] {
        unknown.on_answer(10, director, not_found(true, true));
    }
    assert_eq!(unknown.verdict(TIMEOUT_US - 1), None);
}

/// The requester is itself a witness for the key, or the leader of its shard.
#[test]
fn revalidation_ignores_the_local_copy() {
    let earlier = record(1, 5, 0);
    let self_answered = || {
        let mut query =
            Query::start(0, TIMEOUT_US, recipients()).revalidating(A, Some(earlier.incarnation));
        query.poll_recipients(0);
        query.on_answer(10, A, found(&earlier));
        query
    };
    let mut denied = self_answered();
    for director in [B, C, L] {
        denied.on_answer(10, director, not_found(true, true));
    }
    assert_eq!(denied.verdict(10), Some(MissVerdict::Unknown), "the denial is not authoritative");
    let silent = self_answered();
    assert_eq!(
        silent.verdict(10 + REVALIDATION_WAIT_US),
        None,
        "the local copy must not shorten the wait"
    );
    assert_eq!(silent.verdict(TIMEOUT_US), Some(MissVerdict::Unknown));
    let winner = |incarnation: Incarnation, from| {
        let mut query = self_answered();
        query.on_answer(20, from, found(&SessionRecord { incarnation, ..earlier.clone() }));
        match query.verdict(20 + REVALIDATION_WAIT_US) {
            Some(MissVerdict::Found(best)) => best.incarnation,
            other => panic!("{other:?}"),
        }
    };
    assert_eq!(
        winner(earlier.incarnation, B),
        earlier.incarnation,
        "another director has the record too"
    );
    let later = Incarnation { stamp: 7, isn: 8, ..earlier.incarnation };
    assert_eq!(winner(later, A), later, "the requester's answer counts if it is a later session");
}

#[test]
fn answers_for_one_session_are_merged_per_traffic_direction() {
    let half = |age_ms, seq| DirectionState { age_ms, seq, ack: 1 };
    let mut base = record(1, 5, 0);
    (base.client, base.backend_seen) = (half(9_000, 10), half(2_000, 20));
    let mut taken_over = base.clone();
    taken_over.owner = B;
    (taken_over.client, taken_over.backend_seen) = (half(5, 11), half(9_000, 19));
    let mut without_sequence = base.clone();
    (without_sequence.client, without_sequence.backend_seen) =
        (half(9_000, 10), DirectionState { age_ms: 1, seq: 0, ack: 0 });
    let mut latest = base.clone();
    (latest.client, latest.owner) = (taken_over.client, B);
    let all = [
        (A, found(&base)),
        (B, found(&taken_over)),
        (C, found(&without_sequence)),
        (L, Answer::Unknown),
    ];
    for first in 0..3 {
        let mut answers = all.clone();
        answers.swap(0, first);
        let mut query =
            Query::start(0, TIMEOUT_US, recipients()).revalidating(D, Some(base.incarnation));
        query.poll_recipients(0);
        for (from, answer) in answers {
            query.on_answer(10, from, answer);
        }
        assert_eq!(query.verdict(20), Some(MissVerdict::Found(Box::new(latest.clone()))));
    }
    let witnessed = WitnessLookup::Session(Box::new(base.clone()));
    assert_eq!(
        local_answer(witnessed, SessionLookup::Session(Box::new(taken_over))),
        found(&latest)
    );
}

#[test]
fn answer_combines_witness_store_and_session_table() {
    let (old, new) = (record(1, 5, 0), record(1, 6, 0));
    let witnessed = |r: &SessionRecord| WitnessLookup::Session(Box::new(r.clone()));
    let table = |r: &SessionRecord| SessionLookup::Session(Box::new(r.clone()));
    let absent = |authority| WitnessLookup::Absent { authority };
    assert_eq!(local_answer(witnessed(&old), table(&new)), found(&new));
    assert_eq!(local_answer(witnessed(&new), table(&old)), found(&new));
    assert_eq!(local_answer(witnessed(&old), SessionLookup::Inconclusive), found(&old));
    assert_eq!(local_answer(WitnessLookup::Unknown, table(&old)), found(&old));
    assert_eq!(local_answer(WitnessLookup::Unknown, SessionLookup::NotFound), Answer::Unknown);
    assert_eq!(local_answer(absent(true), SessionLookup::Inconclusive), Answer::Unknown);
    assert_eq!(local_answer(absent(true), SessionLookup::NotFound), not_found(false, true));
    assert_eq!(local_answer(absent(false), SessionLookup::NotFound), not_found(false, false));
}

#[test]
fn own_session_does_not_shorten_query_with_ack() {
    let mut query =
        Query::start(0, TIMEOUT_US, recipients()).revalidating(A, None).with_ack(Some(200));
    query.on_answer(10, A, found(&answered(1, 100)));
    assert_eq!(query.verdict(TIMEOUT_US - 1), None);
}

#[test]
fn query_with_ack_waits_for_the_acknowledged_duplicate() {
    let (older, newer) = (answered(1, 100), answered(2, 200));
    let start = || {
        let mut query = Query::start(0, TIMEOUT_US, recipients()).with_ack(Some(200));
        assert_eq!(query.poll_recipients(0), [A, B, C, L], "an ACK adds no recipients");
        // A and C run an older software release, which ignores the ACK number and returns the older duplicate.
        query.on_answer(10, A, found(&older));
        query.on_answer(10, C, found(&older));
        query
    };
    let verdict = |record: &SessionRecord| Some(MissVerdict::Found(Box::new(record.clone())));
    let mut query = start();
    assert_eq!(query.verdict(10 + REVALIDATION_WAIT_US - 1), None);
    assert_eq!(query.verdict(10 + REVALIDATION_WAIT_US), verdict(&older));
    query.on_answer(2_000, B, found(&newer));
    assert_eq!(query.verdict(2_000 + GRACE_US), verdict(&newer));
    query.on_answer(2_010, L, found(&older));
    assert_eq!(query.verdict(2_010), verdict(&newer));
}

#[test]
fn ack_number_decides_only_between_half_open_duplicates() {
    let (older, newer, tag) = (answered(1, 100), answered(2, 200), AckTag::of(200));
    let witnessed = |r: &SessionRecord| WitnessLookup::Session(Box::new(r.clone()));
    let table = |r: &SessionRecord| SessionLookup::Session(Box::new(r.clone()));
    assert_eq!(local_answer(witnessed(&older), table(&newer)), found(&older));
    assert_eq!(local_answer_by_ack(witnessed(&older), table(&newer), None, tag), found(&newer));
    assert_eq!(
        local_answer_by_ack(witnessed(&older), table(&newer), None, AckTag::of(7)),
        found(&older)
    );
    let with_duplicate =
        |r| local_answer_by_ack(witnessed(r), SessionLookup::NotFound, Some(newer.clone()), tag);
    assert_eq!(with_duplicate(&older), found(&newer));
    let (mut established, mut next_use) = (older.clone(), answered(3, 300));
    established.flags = established.flags.with(SessionFlags::ESTABLISHED);
    next_use.incarnation.isn += 1;
    assert_eq!(with_duplicate(&established), found(&established));
    assert_eq!(with_duplicate(&next_use), found(&next_use));
    let absent = WitnessLookup::Absent { authority: true };
    assert_eq!(local_answer_by_ack(absent, SessionLookup::NotFound, None, tag), Answer::Unknown);
}

fn any_answer() -> impl Strategy<Value = Answer> {
    prop_oneof![
        Just(found(&record(1, 5, 0))),
        (any::<bool>(), any::<bool>()).prop_map(|(l, h)| not_found(l, h)),
        Just(Answer::Unknown),
        Just(Answer::Failed),
    ]
}

proptest! {
    /// A query always ends within its time limit. It finds the session if and only if a queried director returned it.
    #[test]
    fn query_ends_in_time_and_keeps_found_sessions(
        answers in proptest::collection::vec((1u32..6, any_answer(), 0u64..4_000), 0..12),
    ) {
        let mut query = Query::start(0, TIMEOUT_US, recipients());
        let mut now = 0;
        let mut verdict = None;
        let mut was_found = false;
        for (from, answer, delay_us) in answers {
            now += delay_us;
            query.poll_recipients(now);
            verdict = query.verdict(now);
            if verdict.is_some() {
                break;
            }
            was_found |= matches!(answer, Answer::Found(_)) && from <= 4;
            query.on_answer(now, DirectorId(from), answer);
        }
        let verdict = verdict.or_else(|| query.verdict(now.max(TIMEOUT_US)));
        prop_assert!(verdict.is_some());
        prop_assert_eq!(was_found, matches!(verdict, Some(MissVerdict::Found(_))));
        prop_assert!(query.wake_us() <= TIMEOUT_US);
    }
}

/// The recipients if only the witnesses have the shard. `L` and `D` are former witnesses.
fn placed() -> Recipients {
    Recipients { leader: Some(A), others: vec![L, D], replicas: vec![A, B, C], ..recipients() }
}

#[test]
fn fetch_outlasts_timeout_until_replicas_answer() {
    let (absent, unknown) = (not_found(false, true), Some(MissVerdict::Unknown));
    let useless = [(L, absent.clone()), (A, Answer::Unknown), (B, Answer::Failed)];
    assert_eq!(verdict_of(placed(), &useless, FETCH_TIMEOUT_US - 1), None);
    assert_eq!(verdict_of(placed(), &useless, FETCH_TIMEOUT_US), unknown);
    assert_eq!(verdict_of(placed(), &[(A, absent)], TIMEOUT_US), unknown);
    assert_eq!(
        verdict_of(placed(), &[(A, Answer::Unknown), (B, Answer::Unknown)], TIMEOUT_US),
        unknown
    );
}

#[test]
fn unanswered_fetch_is_repeated() {
    let mut query = Query::start(0, TIMEOUT_US, placed());
    query.poll_recipients(0);
    for at_us in [0, 1, 2].map(|n| REPEAT_US + n * FETCH_REPEAT_US) {
        assert_eq!((query.wake_us(), query.poll_recipients(at_us).len()), (at_us, 5));
    }
}

#[test]
fn slow_denial_extends_the_deadline() {
    let young = record(1, 5, 0);
    for (requester, denier) in [(D, A), (A, B)] {
        let mut query = Query::start(0, TIMEOUT_US, placed()).revalidating(requester, None);
        query.on_answer(10, requester, not_found(false, true));
        assert_eq!(query.verdict(39_999), None);
        query.on_answer(40_000, denier, not_found(false, true));
        assert_eq!(query.verdict(79_999), None);
        assert_eq!(query.verdict(80_000), Some(MissVerdict::Unknown));
        query.on_answer(70_000, C, found(&young));
        let verdict = query.verdict(70_000 + GRACE_US);
        assert_eq!(verdict, Some(MissVerdict::Found(Box::new(young.clone()))));
    }
}

#[test]
fn replica_does_not_wait_long_before_it_opens_a_session() {
    let mut query =
        Query::start(0, TIMEOUT_US, placed()).revalidating(A, None).before_opening(true);
    query.on_answer(10, A, not_found(false, true));
    assert_eq!(query.verdict(TIMEOUT_US), Some(MissVerdict::Unknown));
}

#[test]
fn only_revalidation_is_repeated_after_cancellation() {
    for (known, repeated) in [(None, 0), (Some(record(1, 5, 0).incarnation), 5)] {
        let mut query = Query::start(0, TIMEOUT_US, placed()).revalidating(D, known);
        query.poll_recipients(0);
        query.cancel_repeats();
        assert_eq!(query.poll_recipients(REPEAT_US).len(), repeated);
    }
}

#[test]
fn stale_copies_of_former_witnesses_wait_for_replica() {
    let (old, new) = (record(1, 5, 0), record(1, 9, 0));
    let answers = [(L, found(&old)), (D, found(&old)), (A, found(&new))];
    let verdict = |record| Some(MissVerdict::Found(Box::new(record)));
    assert_eq!(verdict_of(placed(), &answers[..2], TIMEOUT_US - 1), None);
    assert_eq!(verdict_of(placed(), &answers, TIMEOUT_US - 1), verdict(new));
    assert_eq!(verdict_of(placed(), &answers[..2], TIMEOUT_US), verdict(old));
}
