//! Tests a client that reuses its port for a new connection while the old session still looks open.

use holdfast_schema::session::SessionSink;

use super::super::OpenError;
use super::*;
use crate::session::storage::key::PackedKey;
use crate::session::storage::record::{LISTENER_REPLICATE_AFTER, pack, word};

const ISN: u32 = 0x8000_0000;

#[test]
fn port_reuse_moves_both_keys_to_new_session_once_index_is_unlocked() {
    let (table, handle) = table(8);
    let remote = record(1, 1, 5_000, established());
    table.created(&remote);
    let (old, _) = lookup_slot(&table, &key(1)).unwrap();
    let reopen = || {
        table.opener().reopen(
            old,
            table.session(old).backend(),
            table.session(old).mode(),
            ISN,
            1_000,
            60,
        )
    };
    for held in [key(1), reply(1)] {
        let held = table.l2.hold_read_lock(&PackedKey::new(&held));
        assert_eq!(reopen(), Err(OpenError::Contended));
        drop(held);
        assert!(lookup_slot(&table, &key(1)).is_some() && lookup_slot(&table, &reply(1)).is_some());
    }
    let new = reopen().unwrap();
    assert_eq!(lookup_slot(&table, &key(1)), Some((new, Side::Client)));
    assert_eq!(lookup_slot(&table, &reply(1)), Some((new, Side::Backend)));
    let session = table.session(new);
    assert_eq!((session.incarnation().isn, session.incarnation().stamp), (ISN, 5_001));
    assert_eq!((session.mode(), session.backend()), (ForwardingMode::FullNat, remote.backend));
    assert_eq!(session.record.get(word::TIMES), pack(900_000, LISTENER_REPLICATE_AFTER));
    let stats = table.stats();
    assert_eq!((stats.sessions, stats.half_open, table.room().class_used(&reply(1))), (1, 1, 1));
    assert_eq!(reopen(), Err(OpenError::Contended), "the old session is already replaced");
    // Only the new session remains, and removing it leaves nothing behind.
    assert!(table.removal().remove(new, &key(1)));
    handle.quiescent();
    table.reclaim(8);
    let stats = table.stats();
    assert_eq!((stats.sessions, stats.half_open, table.room().class_used(&reply(1))), (0, 0, 0));
}
