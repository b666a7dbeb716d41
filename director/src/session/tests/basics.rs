//! Tests opening and looking up sessions, the table's limits, and the release of slots and ports.
//!
//! A freed slot is reused only after every worker has been quiescent (has held no slot).

use holdfast_schema::session::{SessionFlags, SessionSink};

use super::super::{FlowCache, OpenError, SessionTable, Side};
use super::*;
use crate::session::storage::key::PackedKey;
use crate::tables::CLASS_PORTS;

#[test]
fn lookup_finds_session_by_either_key() {
    let (table, _handle) = table(4);
    let slot = table.opener().open(new_session(1, 1, OPENED), 50).unwrap();
    assert_eq!(lookup_slot(&table, &key(1)), Some((slot, Side::Client)));
    assert_eq!(lookup_slot(&table, &reply(1)), Some((slot, Side::Backend)));
    assert_eq!(lookup_slot(&table, &key(2)), None);
    assert_eq!(lookup_slot(&table, &key(1).reversed()), None);
    let session = table.session(slot);
    assert_eq!((session.key(), session.reply()), (key(1), reply(1)));
    assert_eq!((session.listener(), session.backend()), (ListenerId(1), BackendId(1)));
    assert_eq!((session.mode(), session.owner()), (ForwardingMode::FullNat, ME));
    assert_eq!((session.created_ms(), session.idle_timeout_ms()), (50, 900_000));
    assert_eq!(session.flags(), OPENED);
    assert_eq!(session.seq_numbers(Side::Client), Some((8, 0)));
    assert_eq!(session.seq_numbers(Side::Backend), None);
    session.touch(Side::Backend, 60, 21, 22);
    assert_eq!(session.seq_numbers(Side::Backend), Some((21, 22)));
    let described = session.describe(100);
    assert_eq!(
        (described.client.age_ms, described.backend_seen.age_ms, described.created_age_ms),
        (50, 40, 50)
    );
    assert_eq!(described.incarnation.creator, ME);
    assert_eq!(
        described.incarnation.counter >> 32,
        1,
        "the high half is the director's boot count"
    );
    assert!(table.verify(slot, Side::Client, &key(1)).is_some());
    assert!(table.verify(slot, Side::Backend, &key(1)).is_none());
}

#[test]
fn open_with_key_in_use_fails_without_side_effects() {
    let (table, _handle) = table(8);
    let slot = table.opener().open(new_session(1, 1, OPENED), 0).unwrap();
    assert_eq!(table.opener().open(new_session(1, 2, OPENED), 0), Err(OpenError::Exists(slot)));
    assert_eq!(table.opener().open(new_session(2, 1, OPENED), 0), Err(OpenError::ReplyTaken));
    assert_eq!(lookup_slot(&table, &reply(2)), None);
    assert_eq!(lookup_slot(&table, &key(2)), None);
    let stats = table.stats();
    assert_eq!((stats.sessions, stats.half_open, stats.unreplicated), (1, 1, 1));
    assert_eq!(table.room().class_used(&reply(1)), 1);
    assert_eq!(table.room().class_used(&reply(2)), 0);
}

#[test]
fn freeing_session_releases_its_local_port() {
    let (table, _handle) = table(8);
    let slot = table.opener().open(new_session(1, 1, OPENED), 0).unwrap();
    assert!(!table.removal().remove(slot, &key(2)), "the key belongs to another session");
    assert!(table.removal().remove(slot, &key(1)));
    assert!(!table.removal().remove(slot, &key(1)));
    assert_eq!(table.room().class_used(&reply(1)), 0);
    assert!(table.opener().open(new_session(2, 1, OPENED), 0).is_ok());
}

#[test]
fn full_table_reuses_freed_slot_after_quiescence() {
    let (table, handle) = table(2);
    let slot = table.opener().open(new_session(1, 1, established()), 0).unwrap();
    table.opener().open(new_session(2, 2, established()), 0).unwrap();
    assert_eq!(table.opener().open(new_session(3, 3, OPENED), 0), Err(OpenError::Full));
    assert!(table.removal().remove(slot, &key(1)));
    assert_eq!(
        table.opener().open(new_session(3, 3, OPENED), 0),
        Err(OpenError::Full),
        "the worker may still hold the slot"
    );
    // A session that this worker looked up stays readable after it was freed.
    assert_eq!(table.session(slot).key(), key(1));
    assert!(table.verify(slot, Side::Client, &key(1)).is_none());
    handle.quiescent();
    assert_eq!(table.opener().open(new_session(3, 3, OPENED), 0), Ok(slot));
    assert_eq!(table.stats().full, 2);
    assert_eq!(table.stats().half_open, 1);
}

#[test]
fn half_open_sessions_have_their_own_limit() {
    let table = std::sync::Arc::new(SessionTable::seeded(100, 3, ME, 1, 1));
    let _handle = table.register_worker();
    let slots: Vec<_> =
        (0..3).map(|n| table.opener().open(new_session(n, n, OPENED), 0).unwrap()).collect();
    assert!(table.opener().open(new_session(8, 8, established()), 0).is_ok());
    table.session(slots[0]).set_flags(established());
    table.session(slots[0]).set_flags(established());
    assert_eq!(table.stats().half_open, 2);
    assert!(table.opener().open(new_session(9, 9, OPENED), 0).is_ok());
    assert_eq!((table.stats().half_open, table.stats().half_open_evicted), (3, 0));
    // A reset session still counts as half-open. Otherwise a SYN followed by a RST would bypass the limit.
    table.session(slots[1]).set_flags(SessionFlags::RESET);
    assert_eq!(table.stats().half_open, 3);
    table.removal().remove(slots[1], &key(1));
    assert_eq!(table.stats().half_open, 2);
}

#[test]
fn half_open_sessions_get_a_quarter_of_a_port_class() {
    let (table, _handle) = table(2_000);
    let quarter = CLASS_PORTS / 4;
    let local = |n: u32| n * 64;
    let slots: Vec<_> = (0..quarter)
        .map(|n| table.opener().open(new_session(n, local(n), OPENED), 0).unwrap())
        .collect();
    let next = || new_session(1_000, local(1_000), OPENED);
    assert!(
        table.opener().open(new_session(1_001, 1, OPENED), 0).is_ok(),
        "another port class has its own limit"
    );
    assert!(table.opener().open(new_session(1_002, local(900), established()), 0).is_ok());
    table.session(slots[5]).set_flags(established());
    assert!(table.opener().open(next(), 0).is_ok());
    assert_eq!(table.room().class_used(&reply(0)), quarter + 2);
    assert_eq!(table.stats().half_open_evicted, 0);
    assert!(table.opener().open(new_session(1_003, local(901), OPENED), 0).is_ok());
    assert_eq!(table.room().class_used(&reply(0)), quarter + 2, "one session was evicted");
}

#[test]
fn syn_on_closing_session_opens_newer_incarnation() {
    let (table, _handle) = table(8);
    let old = table.opener().open(new_session(1, 1, established()), 0).unwrap();
    table.session(old).set_flags(SessionFlags::RESET);
    let reopened = NewSession { replaces: Some(old), stamp: 5, ..new_session(1, 2, OPENED) };
    let new = table.opener().open(reopened, 10).unwrap();
    assert_eq!(lookup_slot(&table, &key(1)), Some((new, Side::Client)));
    assert!(table.session(new).incarnation() > table.session(old).incarnation());
    assert_eq!(lookup_slot(&table, &reply(1)), None, "a reset leaves no TIME_WAIT");
    assert_eq!(table.stats().sessions, 1);
}

/// The old session comes from a director whose clock is ahead. The new session must still get a later incarnation,
/// because the store would reject it otherwise.
#[test]
fn retried_replacement_still_gets_newer_incarnation() {
    let (table, _handle) = table(64);
    let reset = established().with(SessionFlags::RESET);
    let remote = record(1, 1, 5_000, reset);
    table.created(&remote);
    let (old, _) = lookup_slot(&table, &key(1)).unwrap();
    let packed = |key| PackedKey::new(&key);
    let local = (2..60)
        .find(|n| table.l2.in_different_shards(&packed(key(1)), &packed(reply(*n))))
        .unwrap();
    let reopened = || NewSession { replaces: Some(old), ..new_session(1, local, OPENED) };
    for locked_key in [reply(local), key(1)] {
        // While the read lock is held, the index entries can be looked up but not changed.
        let held = table.l2.hold_read_lock(&packed(locked_key));
        assert_eq!(table.opener().open(reopened(), 10), Err(OpenError::Contended));
        drop(held);
        assert_eq!(lookup_slot(&table, &key(1)), Some((old, Side::Client)));
        assert_eq!(lookup_slot(&table, &reply(local)), None);
        assert_eq!((table.sessions(), table.stats().half_open), (1, 0));
    }
    let new = table.opener().open(reopened(), 10).unwrap();
    assert_eq!(lookup_slot(&table, &key(1)), Some((new, Side::Client)));
    assert_eq!(lookup_slot(&table, &reply(1)), None);
    assert!(table.session(new).incarnation() > remote.incarnation);
    assert_eq!((table.sessions(), table.stats().superseded), (1, 1));
}

#[test]
fn contended_open_fails_without_leaking() {
    let (table, _handle) = table(2);
    let old = table.opener().open(new_session(1, 1, established()), 0).unwrap();
    table.session(old).set_flags(SessionFlags::RESET);
    for held in [key(1), reply(2)] {
        let held = table.l2.hold_write_lock(&PackedKey::new(&held));
        let reopened = NewSession { replaces: Some(old), ..new_session(1, 2, OPENED) };
        assert_eq!(table.opener().open(reopened, 10), Err(OpenError::Contended));
        drop(held);
        assert_eq!(lookup_slot(&table, &key(1)), Some((old, Side::Client)));
    }
    let stats = table.stats();
    assert_eq!((stats.sessions, stats.half_open, stats.freed), (1, 0, 0));
    let reopened = NewSession { replaces: Some(old), ..new_session(1, 2, OPENED) };
    assert!(table.opener().open(reopened, 10).is_ok(), "the second slot was not leaked");
}

#[test]
fn port_stays_reserved_if_backend_closed_first() {
    let (table, _handle) = table(8);
    let old = table.opener().open(new_session(1, 1, established()), 0).unwrap();
    let fins = SessionFlags::CLIENT_FIN
        .with(SessionFlags::BACKEND_FIN)
        .with(SessionFlags::BACKEND_CLOSED_FIRST);
    table.session(old).set_flags(fins);
    let reopened = NewSession { replaces: Some(old), ..new_session(1, 2, OPENED) };
    let new = table.opener().open(reopened, 10).unwrap();
    assert_eq!(lookup_slot(&table, &key(1)), Some((new, Side::Client)));
    assert_eq!(lookup_slot(&table, &reply(1)), Some((old, Side::Backend)));
    assert!(
        table.verify(old, Side::Client, &key(1)).is_none(),
        "the old session must no longer match the client key"
    );
    assert_eq!(table.opener().open(new_session(3, 1, OPENED), 10), Err(OpenError::ReplyTaken));
}

#[test]
fn flow_cache_drops_entries_of_freed_sessions() {
    let (table, handle) = table(64);
    let mut cache = FlowCache::new(64, 1);
    let lookup = |cache: &mut FlowCache, keys: &[FlowKey]| {
        let mut out = vec![None; keys.len()];
        cache.lookup_batch(&table, keys, &mut out);
        out
    };
    let slots: Vec<_> = (0..50)
        .map(|n| table.opener().open(new_session(n, n, established()), 0).unwrap())
        .collect();
    let keys: Vec<FlowKey> = (0..50).flat_map(|n| [key(n), reply(n)]).collect();
    assert!(lookup(&mut cache, &keys).iter().all(Option::is_none));
    for (n, slot) in slots.iter().enumerate() {
        cache.insert(&key(n as u32), *slot, Side::Client);
        cache.insert(&reply(n as u32), *slot, Side::Backend);
    }
    let all = lookup(&mut cache, &keys);
    for (n, pair) in all.chunks(2).enumerate() {
        // A cache bucket may have overflowed, so a lookup may miss, but it must never return the wrong session.
        assert!(pair[0].is_none_or(|found| found == (slots[n], Side::Client)));
        assert!(pair[1].is_none_or(|found| found == (slots[n], Side::Backend)));
    }
    assert!(all.iter().flatten().count() >= 95);
    // Reuse a slot. The old session's cache entries must not match the new session in that slot.
    table.removal().remove(slots[0], &key(0));
    // The first `reclaim` only starts waiting for the worker. The second finds that the worker has been quiescent.
    assert_eq!(table.reclaim(64), 0);
    handle.quiescent();
    assert_eq!(table.reclaim(64), 1);
    let reused = table.opener().open(new_session(99, 99, OPENED), 0).unwrap();
    assert_eq!(reused, slots[0]);
    assert_eq!(lookup(&mut cache, &[key(0), reply(0)]), [None, None]);
    assert!(cache.stats().stale > 0);
    assert_eq!(lookup(&mut cache, &[]), []);
}

#[test]
fn sessions_can_be_listed_and_removed() {
    let (table, _handle) = table(8);
    for n in 0..4 {
        table.opener().open(new_session(n, n, established()), 0).unwrap();
    }
    let mut seen = 0;
    table.inspection().for_each(5, |described, replicated| {
        assert!(!replicated);
        assert_eq!(described.created_age_ms, 5);
        seen += 1;
    });
    assert_eq!(seen, 4);
    assert_eq!(table.removal().remove_where(|session| session.key() == key(2)), 1);
    assert_eq!(lookup_slot(&table, &key(2)), None);
    assert_eq!(table.stats().sessions, 3);
}

/// Other directors would mistake stale sequence numbers for the backend's real ones.
#[test]
fn reused_slot_reports_no_stale_sequence_numbers() {
    let (table, handle) = table(2);
    let before = table.opener().open(new_session(1, 1, established()), 0).unwrap();
    table.opener().open(new_session(2, 2, established()), 0).unwrap();
    table.session(before).touch(Side::Backend, 10, 501, 101);
    assert!(table.removal().remove(before, &key(1)));
    assert_eq!(table.opener().open(new_session(3, 3, OPENED), 20), Err(OpenError::Full));
    handle.quiescent();
    let slot = table.opener().open(new_session(3, 3, OPENED), 20).unwrap();
    assert_eq!(slot, before);
    let described = table.session(slot).describe(30);
    assert_eq!(
        (described.backend_seen.age_ms, described.backend_seen.seq, described.backend_seen.ack),
        (10, 0, 0)
    );
}

/// A probe is a segment that a director sends to test whether an endpoint still has the connection.
#[test]
fn probe_age_merges_close_probes_and_tolerates_clock_skew() {
    let (table, _handle) = table(4);
    let slot = table.opener().open(new_session(1, 1, OPENED), 0).unwrap();
    let session = table.session(slot);
    let since = |now| [false, true].map(|twice| session.undenied_probe_age_ms(twice, now));
    assert_eq!(since(9_000), [None, None]);
    session.note_probed(6_400);
    assert_eq!(
        since(6_399),
        [Some(0), None],
        "the probe was noted by a worker whose clock is ahead"
    );
    session.note_probed(6_450);
    assert_eq!(since(6_912), [Some(512), None], "probes in quick succession count as one");
    session.note_probed(12_800);
    session.note_probed(13_200);
    assert_eq!(since(13_312), [Some(512); 2], "the age is measured from the second probe");
    assert_eq!(
        since(12_800 + 3_200_000),
        [Some(3_200_000); 2],
        "an old probe does not look recent"
    );
    session.set_flags(SessionFlags::DENIED);
    assert_eq!(since(20_000), [None, None]);
}
