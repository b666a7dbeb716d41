//! Tests what a shard reports to its subscribers.

use super::*;
use crate::codec::subscription::{Content, Event, Position};

fn apply(shard: &mut Shard, index: u64, elapsed_ms: u32, changes: Vec<SessionChange>) {
    shard.journal_next(Some(index));
    shard.apply(&entry(elapsed_ms, changes), None).unwrap();
}

fn hold(n: u16, director: u32, holds: bool) -> SessionChange {
    SessionChange::Hold { key: key(n), director: DirectorId(director), holds }
}

#[test]
fn subscriber_receives_changes_only_while_it_holds_the_session() {
    let (mut shard, session) = (shard(), record(1, 1, 0));
    let adopt = |director| SessionChange::Update(update(1, 1, director, 0, session.flags));
    let incarnation = session.incarnation;
    let expire = SessionChange::Expire { key: key(1), incarnation, last_seen_ms: 0 };
    let create = SessionChange::Create(session.clone());
    let changes = vec![create, hold(1, 2, true), adopt(3), hold(1, 2, false), adopt(4), expire];
    apply(&mut shard, 2, 0, changes);
    let received = [1, 2, 3, 4, 5].map(|director| {
        let content = shard.content_for(DirectorId(director), Position::After(1), 2, |_| false);
        let Ok(Content::Events(events)) = content else { panic!("{content:?}") };
        let name = |event: &Event| format!("{event:?}").split('(').next().unwrap().to_owned();
        Vec::from_iter(events.iter().map(name)).join(" ")
    });
    let (all, released) = ("Created Updated Updated Expired", "Created Updated Released");
    assert_eq!(received, [all, released, released, "Created Expired", ""]);
}

#[test]
fn subscriber_that_the_journal_does_not_cover_lists_its_sessions() {
    let mut shard = shard();
    let creates = (0..5_000).map(|n| SessionChange::Create(record(n, 1, 0)));
    apply(&mut shard, 2, 0, creates.chain([7, 4_999].map(|n| hold(n, 2, true))).collect());
    (3..8).for_each(|index| apply(&mut shard, index, 2_000, Vec::new()));
    for shard in [Shard::load(shard.image()).unwrap(), shard] {
        let page = |position| match shard.content_for(DirectorId(2), position, 7, |_| false) {
            Ok(Content::Page { is_first, records, next }) => {
                (is_first, Vec::from_iter(records.iter().map(|r| r.key)), next)
            }
            other => panic!("{other:?}"),
        };
        assert_eq!(page(Position::After(1)), (true, vec![key(7)], 4_096));
        assert_eq!(page(Position::Slot(4_096)), (false, vec![key(4_999)], 0));
    }
}
