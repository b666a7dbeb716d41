//! Tests how the session table applies the store's changes and answers the store's lookups.

use holdfast_schema::bucket::{BucketKey, ShardId, ShardTable};
use holdfast_schema::session::{SessionFlags, SessionLookup, SessionSink, SessionUpdate};

use super::super::{OpenError, Side};
use super::*;

fn update(remote: &SessionRecord, from: DirectorId) -> SessionUpdate {
    SessionUpdate {
        key: remote.key,
        incarnation: remote.incarnation,
        from,
        owner: from,
        flags: remote.flags,
        client: None,
        backend_seen: None,
    }
}

#[test]
fn session_from_store_is_found_by_either_key() {
    let (table, _handle) = table(8);
    table.tick(10_000);
    let remote = record(1, 1, 1_000, established());
    table.created(&remote);
    let (slot, _) = lookup_slot(&table, &key(1)).unwrap();
    assert_eq!(lookup_slot(&table, &reply(1)), Some((slot, Side::Backend)));
    assert_eq!(table.session(slot).describe(10_000), remote);
    assert_eq!(table.find(&reply(1)).session(), Some(remote.clone()));
    table.created(&remote);
    let stats = table.stats();
    assert_eq!((stats.sessions, stats.unreplicated, stats.received), (1, 0, 1));
    // A session may be older than the table's clock has been running.
    table.created(&SessionRecord { created_age_ms: 60_000, ..record(2, 2, 1, established()) });
    assert_eq!(table.find(&key(2)).session().unwrap().created_age_ms, 60_000);
}

#[test]
fn listing_reports_packet_age_only_for_locally_seen_client() {
    let (table, _handle) = table(8);
    table.tick(10_000);
    let slot = table.opener().open(new_session(1, 1, established()), 9_000).unwrap();
    table.created(&record(2, 2, 1_000, established()));
    let seen = || {
        let mut seen = Vec::new();
        table.inspection().for_each_seen(10_000, |described, _, ms| seen.push((described.key, ms)));
        seen
    };
    assert_eq!(seen(), [(key(1), Some(1_000)), (key(2), None)]);
    table.session(slot).touch(Side::Client, 9_990, 100, 200);
    assert_eq!(seen()[0].1, Some(10));
}

#[test]
fn store_create_acknowledges_and_updates_local_session() {
    let (table, _handle) = table(8);
    table.tick(5_000);
    let slot = table.opener().open(new_session(1, 1, established()), 0).unwrap();
    let session = table.session(slot);
    assert_eq!(table.flush().unreplicated(), 1);
    let mut described = session.describe(5_000);
    session.touch(Side::Client, 4_000, 100, 200);
    described.flags = described.flags.with(SessionFlags::CLIENT_FIN);
    described.client.age_ms = 3_000;
    described.backend_seen = DirectionState { age_ms: 50, seq: 5, ack: 6 };
    table.created(&described);
    assert!(session.replicated());
    assert_eq!(table.flush().unreplicated(), 0);
    assert!(session.flags().has(SessionFlags::CLIENT_FIN));
    assert_eq!(session.seq_numbers(Side::Client), Some((100, 200)), "the local packet is newer");
    assert_eq!(session.seq_numbers(Side::Backend), Some((5, 6)));
}

/// The director sent the update before it restarted, and receives it again from the store's log.
#[test]
fn own_update_from_before_restart_is_applied() {
    let (table, _handle) = table(8);
    table.tick(5_000);
    let mut remote = record(1, 1, 1_000, established());
    let unseen = DirectionState { age_ms: 1_000, seq: 0, ack: 0 };
    (remote.client, remote.backend_seen) = (unseen, unseen);
    table.created(&remote);
    let own_update = |seq, age_ms| SessionUpdate {
        client: Some(DirectionState { age_ms, seq, ack: 7 }),
        ..update(&remote, table.me)
    };
    table.updated(&own_update(100, 0));
    let (slot, _) = lookup_slot(&table, &key(1)).unwrap();
    let session = table.session(slot);
    assert_eq!(session.seq_numbers(Side::Client), Some((100, 7)));
    // If two updates fall within one tick of the store's clock, the later update wins.
    table.updated(&own_update(200, 0));
    assert_eq!(session.seq_numbers(Side::Client), Some((200, 7)));
    // Once the director has seen a packet itself, it ignores its own updates when the store returns them.
    session.touch(Side::Client, 4_000, 300, 8);
    table.updated(&own_update(250, 0));
    assert_eq!(session.describe(5_000).client, DirectionState { age_ms: 0, seq: 200, ack: 7 });
    assert_eq!(session.local_idle_ms(Side::Client, 5_000), 1_000);
}

#[test]
fn the_newer_incarnation_wins() {
    let (table, _handle) = table(8);
    let local_slot = table.opener().open(new_session(1, 1, established()), 0).unwrap();
    let older = record(1, 5, 999, established());
    table.created(&older);
    assert_eq!(lookup_slot(&table, &key(1)), Some((local_slot, Side::Client)));
    assert_eq!(lookup_slot(&table, &reply(5)), None);
    assert_eq!(table.remote().install(&older, 0), Err(OpenError::Exists(local_slot)));
    let newer = record(1, 5, 1_001, established());
    table.created(&newer);
    assert_eq!(table.find(&key(1)).session().unwrap().incarnation, newer.incarnation);
    assert_eq!(lookup_slot(&table, &reply(1)), None, "the older session was freed");
    let stats = table.stats();
    assert_eq!((stats.sessions, stats.superseded, stats.unreplicated), (1, 1, 0));
}

/// A SYN was retransmitted to another director, and the client completed its handshake with one of the two sessions.
/// The established session stays, whichever record arrives first. The store's shard applies the same rule.
#[test]
fn established_duplicate_wins_in_any_order() {
    let closed = established().with(SessionFlags::RESET);
    let all_flags = [OPENED, established(), closed];
    let all = |local: u32| {
        let duplicates = all_flags
            .into_iter()
            .flat_map(move |flags| [1_000, 2_000].map(|stamp| record(1, local, stamp, flags)));
        duplicates.flat_map(move |remote| {
            let mut other_syn = remote.clone();
            other_syn.incarnation.isn += 1;
            other_syn.incarnation.counter += 1;
            let mut elsewhere = remote.clone();
            elsewhere.incarnation.creator = DirectorId(50 + local);
            [remote, other_syn, elsewhere]
        })
    };
    for existing in all(1) {
        for remote in all(2).filter(|remote| remote.incarnation != existing.incarnation) {
            let (store, _) = table(8);
            store.created(&existing);
            store.created(&remote);
            let (peer, _) = table(8);
            let slot = peer.remote().install(&existing, 0).unwrap();
            let installed = peer.remote().install(&remote, 0);
            let (winner, loser) = if remote.supersedes(&existing) {
                (&remote, &existing)
            } else {
                (&existing, &remote)
            };
            assert_eq!(installed.err(), (winner == &existing).then_some(OpenError::Exists(slot)));
            for table in [store, peer] {
                let present = table.find(&key(1)).session().unwrap();
                assert_eq!(present.incarnation, winner.incarnation, "{remote:?} over {existing:?}");
                assert_eq!((table.sessions(), lookup_slot(&table, &loser.reply)), (1, None));
            }
        }
    }
}

/// A client's ACK must be compared only with a sequence number that the backend really sent.
#[test]
fn unseen_backend_has_no_sequence_numbers() {
    let (table, _handle) = table(8);
    let remote = record(1, 1, 1_000, OPENED);
    let slot = table.remote().install(&remote, 9_000).unwrap();
    assert_eq!(table.session(slot).seq_numbers(Side::Backend), None);
    let mut answered = remote.clone();
    answered.flags = OPENED.with(SessionFlags::BACKEND_ANSWERED);
    answered.backend_seen = DirectionState { age_ms: 1, seq: 501, ack: 101 };
    assert_eq!(table.remote().install(&answered, 9_000), Ok(slot));
    assert_eq!(table.session(slot).seq_numbers(Side::Backend), Some((501, 101)));
}

/// Without sequence numbers, the ends of an idle connection could not be probed.
#[test]
fn delayed_report_without_numbers_does_not_hide_local_numbers() {
    let (table, _handle) = table(8);
    let session = table.session(table.opener().open(new_session(1, 1, OPENED), 1_000).unwrap());
    let early = session.describe(1_000);
    session.touch(Side::Backend, 1_001, 501, 101);
    table.tick(1_020);
    table.created(&SessionRecord { flags: established(), ..early });
    assert_eq!(session.seq_numbers(Side::Backend), Some((501, 101)));
}

#[test]
fn reply_key_conflict_favours_established_then_newer_session() {
    let (table, _handle) = table(8);
    table.opener().open(new_session(1, 1, OPENED), 0).unwrap();
    table.created(&record(2, 1, 500, established()));
    assert_eq!(
        table.find(&reply(1)).session().unwrap().key,
        key(2),
        "the established session wins"
    );
    assert_eq!(lookup_slot(&table, &key(1)), None);
    table.created(&record(3, 1, 600, OPENED));
    assert_eq!(table.find(&reply(1)).session().unwrap().key, key(2));
    table.created(&record(4, 1, 700, established()));
    assert_eq!(
        table.find(&reply(1)).session().unwrap().key,
        key(4),
        "the newer of two established sessions wins"
    );
    assert_eq!(table.stats().sessions, 1);
    assert_eq!(table.room().class_used(&reply(1)), 1);
}

#[test]
fn record_fetched_from_another_director_is_installed_as_unreplicated() {
    let (table, _handle) = table(8);
    let remote = record(1, 1, 1_000, OPENED);
    let slot = table.remote().install(&remote, 9_000).unwrap();
    assert_eq!(table.remote().install(&remote, 9_000), Ok(slot));
    assert!(!table.session(slot).replicated());
    assert_eq!(table.flush().unreplicated(), 1);
    assert_eq!(
        table.stats().half_open,
        0,
        "a remote session does not count as half-open on this director"
    );
    assert_eq!(table.session(slot).owner(), OTHER);
}

#[test]
fn updates_keep_newest_values_and_change_owner() {
    let (table, _handle) = table(8);
    table.tick(20_000);
    let remote = record(1, 1, 1_000, established());
    table.created(&remote);
    let (slot, _) = lookup_slot(&table, &key(1)).unwrap();
    let session = table.session(slot);
    let older = DirectionState { age_ms: 5_000, seq: 1, ack: 1 };
    let later = DirectionState { age_ms: 10, seq: u32::MAX, ack: 0 };
    table.updated(&SessionUpdate {
        client: Some(older),
        backend_seen: Some(later),
        flags: SessionFlags::BACKEND_FIN,
        owner: DirectorId(3),
        ..update(&remote, DirectorId(3))
    });
    assert_eq!(session.seq_numbers(Side::Client), Some((11, 12)));
    assert_eq!(session.seq_numbers(Side::Backend), Some((u32::MAX, 0)));
    assert_eq!(session.flags(), established().with(SessionFlags::BACKEND_FIN));
    assert_eq!(session.owner(), DirectorId(3));
    let mut other = update(&remote, OTHER);
    other.incarnation.stamp += 1;
    other.flags = SessionFlags::RESET;
    table.updated(&other);
    assert!(
        !session.flags().has(SessionFlags::RESET),
        "an update for another incarnation is ignored"
    );
    table.updated(&update(&record(5, 5, 5, OPENED), OTHER));
    assert_eq!(lookup_slot(&table, &key(5)), None);
}

#[test]
fn expiry_frees_only_the_matching_incarnation() {
    let (table, _handle) = table(8);
    let remote = record(1, 1, 1_000, established().with(SessionFlags::RESET));
    table.tick(2_000_000);
    table.created(&remote);
    let mut late = remote.incarnation;
    late.stamp -= 1;
    table.expired(&remote.key, &late);
    assert!(table.find(&remote.key).session().is_some());
    table.expired(&remote.key, &remote.incarnation);
    assert!(table.find(&remote.key).session().is_none());
    assert_eq!(lookup_slot(&table, &reply(1)), None);
    // An open session stays until its client and backend have been probed (tests/idle_expiry.rs). A lookup
    // reports it as expiring.
    let open = record(2, 2, 1_000, established());
    table.created(&open);
    table.expired(&open.key, &open.incarnation);
    let found = table.find(&open.key).session().unwrap();
    assert!(crate::session::lifecycle::idle_expiry::is_expiring(&found));
    assert!(lookup_slot(&table, &reply(2)).is_some());
}

#[test]
fn recent_local_packet_cancels_expiry() {
    let (table, _handle) = table(8);
    let remote = record(1, 1, 1_000, established());
    table.created(&remote);
    let (slot, _) = lookup_slot(&table, &key(1)).unwrap();
    table.session(slot).touch(Side::Backend, 100_000, 1, 1);
    table.tick(900_000);
    table.expired(&remote.key, &remote.incarnation);
    assert_eq!(lookup_slot(&table, &key(1)), Some((slot, Side::Client)));
    assert!(!table.session(slot).replicated(), "the session must be proposed again");
    assert_eq!((table.flush().unreplicated(), table.stats().expiries_cancelled), (1, 1));
    table.tick(1_000_000);
    table.expired(&remote.key, &remote.incarnation);
    assert_eq!(table.stats().expiries_cancelled, 1, "the session is now idle locally too");
    assert_eq!(table.flush().unreplicated(), 0);
}

#[test]
fn snapshot_is_applied_as_a_diff() {
    let (table, _handle) = table(64);
    table.set_cluster(&BucketKey([1; 16]), &ShardTable::spread(2));
    table.tick(50_000);
    let local = |n: u32| n * 2; // even buckets: shard 0
    for n in 0..4 {
        table.created(&record(n, local(n), 1_000, established()));
    }
    table.created(&record(10, 1, 1_000, established())); // shard 1
    table.opener().open(new_session(11, local(11), established()), 50_000).unwrap(); // never acknowledged
    let (alive, _) = lookup_slot(&table, &key(1)).unwrap();
    table.session(alive).touch(Side::Client, 49_000, 1, 1);
    let renewed = record(2, local(20), 2_000, established());
    let fresh = record(30, local(30), 1_000, established());
    table.installed(ShardId(0), &[record(0, 0, 1_000, established()), renewed.clone(), fresh]);
    let stamp_of = |n| table.find(&key(n)).session().map(|answer| answer.incarnation.stamp);
    assert_eq!(stamp_of(0), Some(1_000));
    assert_eq!(stamp_of(1), Some(1_000), "a locally active session stays");
    assert!(!table.session(alive).replicated());
    assert_eq!(stamp_of(2), Some(2_000));
    assert_eq!(stamp_of(3), None, "a session that the snapshot lacks is removed");
    assert_eq!(stamp_of(10), Some(1_000), "a session of another shard stays");
    assert_eq!(stamp_of(11), Some(1_000), "a session that the store never had stays");
    assert_eq!(stamp_of(30), Some(1_000));
    assert_eq!(table.stats().sessions, 6);
    assert_eq!(table.flush().unreplicated(), 2);
}

#[test]
fn lookup_of_never_replicated_session_is_inconclusive() {
    let (table, _handle) = table(8);
    let never = NewSession { replicate_after: ReplicateAfter::Never, ..new_session(1, 1, OPENED) };
    table.opener().open(never, 0).unwrap();
    assert_eq!(
        table.find(&key(1)),
        SessionLookup::Inconclusive,
        "the lookup neither returns the session nor denies that it exists"
    );
    assert_eq!(table.find(&reply(1)), SessionLookup::Inconclusive);
    assert_eq!(table.find(&key(2)), SessionLookup::NotFound);
    assert_eq!(table.flush().unreplicated(), 0);
}

#[test]
fn remote_half_open_sessions_cannot_fill_table() {
    let (table, _handle) = table(80);
    for n in 0..80 {
        table.created(&record(n, n, 1_000, OPENED));
    }
    assert_eq!(table.stats().sessions, 70);
    for n in 100..120 {
        table.created(&record(n, n, 1_000, established()));
    }
    let stats = table.stats();
    assert_eq!((stats.sessions, stats.refused), (80, 20));
}

/// Director 4 names the old owner in its update, because it has not yet learned that director 3 adopted the session.
#[test]
fn stale_update_does_not_undo_adoption() {
    let (table, _handle) = table(8);
    let remote = record(1, 1, 1_000, established());
    table.created(&remote);
    let (slot, _) = lookup_slot(&table, &key(1)).unwrap();
    table.updated(&update(&remote, DirectorId(3)));
    table.updated(&SessionUpdate { owner: OTHER, ..update(&remote, DirectorId(4)) });
    assert_eq!(table.session(slot).owner(), DirectorId(3));
}
