//! Tests how a director builds its answer.

use holdfast_schema::session::SessionFlags;

use super::*;
use crate::shard::tests::record;
use crate::witness::duplicates::tests::answered;

fn found(record: &SessionRecord) -> Answer {
    Answer::Found(Box::new(record.clone()))
}

fn not_found(as_leader: bool, as_witness: bool) -> Answer {
    Answer::NotFound { as_leader, as_witness }
}

#[test]
fn answer_combines_copy_and_ordinary_session() {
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
