//! Tests the registrar, which sends a director's young sessions to their witnesses in numbered batches. A witness is in
//! sync, or synced, if it has received a full resync and every batch since. Only then may it answer that a session does
//! not exist.

use std::collections::HashMap;

use holdfast_schema::cluster::ControlCommand;
use holdfast_schema::flow::{Addr, FlowKey};
use holdfast_schema::session::{DirectionState, SessionFlags};
use proptest::prelude::*;

use super::super::fixture::record;
use super::*;
use crate::control::tests::Cluster;

const ME: DirectorId = DirectorId(1);

fn cluster(members: u8) -> ClusterState {
    Cluster::of(members).record.cluster
}

fn registrar(cluster: &ClusterState, limit: usize) -> Registrar {
    let mut registrar = Registrar::new(ME, 1, limit);
    registrar.set_membership(0, cluster);
    registrar
}

/// Completes a full resync of every witness, with no sessions.
fn resync_all(registrar: &mut Registrar, now_ms: u64) {
    assert!(registrar.is_walk_due(now_ms));
    registrar.begin_walk(now_ms);
    registrar.end_walk();
    assert!(
        registrar.tick(now_ms).iter().all(|(_, batch)| batch.synced_from == Some(batch.sequence))
    );
}

fn witnesses_of(cluster: &ClusterState, record: &SessionRecord) -> Vec<DirectorId> {
    WitnessTable::from_cluster(cluster).witnesses(record.bucket(&cluster.bucket_key), ME).collect()
}

#[test]
fn new_session_is_sent_to_both_witnesses() {
    let cluster = cluster(5);
    let mut registrar = registrar(&cluster, 1_000);
    resync_all(&mut registrar, 0);
    let session = record(1, 1, 1, 1);
    registrar.on_opened(3, &session);
    let batches = registrar.tick(3);
    let to: Vec<DirectorId> = batches.iter().map(|(witness, _)| *witness).collect();
    let mut witnesses = witnesses_of(&cluster, &session);
    witnesses.sort();
    assert_eq!(to, witnesses);
    for (_, batch) in &batches {
        assert_eq!(batch.records, std::slice::from_ref(&session));
        assert_eq!((batch.sequence, batch.synced_from, batch.incarnation), (1, Some(0), 1));
        assert_eq!(batch.epoch, cluster.membership_epoch);
    }
    registrar.on_opened(4, &record(2, 1, 2, 2));
    assert!(
        registrar.tick(4).len() < 2 || witnesses_of(&cluster, &record(2, 1, 2, 2)) != witnesses
    );
    assert!(!registrar.tick(5).is_empty() || registrar.stats().queued == 0);
}

#[test]
fn only_udp_flows_and_floods_are_deferred_under_load() {
    use ForwardingMode::{Dnat, FullNat};
    use Protocol::{Tcp, Udp};
    for (protocol, mode, is_flooded, interval_ms) in [
        (Udp, FullNat, false, 10),
        (Udp, Dnat, false, 2),
        (Udp, Dnat, true, 10),
        (Tcp, FullNat, false, 2),
        (Tcp, FullNat, true, 10),
    ] {
        let mut registrar = registrar(&cluster(2), 1_000);
        registrar.set_flooded(is_flooded);
        resync_all(&mut registrar, 0);
        let sent_at = (2..1_000).filter(|now_ms| {
            let mut session = SessionRecord { mode, ..record(*now_ms as u16, 1, 1, 1) };
            session.key.protocol = protocol;
            registrar.on_opened(*now_ms, &session);
            !registrar.tick(*now_ms).is_empty()
        });
        let gaps: Vec<u64> = Vec::from_iter(sent_at).windows(2).map(|at| at[1] - at[0]).collect();
        assert_eq!(gaps[..40], [2; 40], "a short burst is not deferred");
        assert_eq!((gaps.last(), gaps.iter().max()), (Some(&interval_ms), Some(&interval_ms)));
    }
}

#[test]
fn idle_registrar_sends_heartbeats() {
    let mut registrar = registrar(&cluster(3), 1_000);
    resync_all(&mut registrar, 0);
    assert!(registrar.tick(HEARTBEAT_MS - 1).is_empty());
    let heartbeats = registrar.tick(HEARTBEAT_MS);
    assert_eq!(heartbeats.iter().map(|(witness, _)| witness.0).collect::<Vec<_>>(), [2, 3]);
    assert!(heartbeats.iter().all(|(_, b)| b.records.is_empty() && b.synced_from == Some(0)));
}

#[test]
fn heartbeats_to_all_witnesses_converge() {
    for offset_ms in 1..HEARTBEAT_MS {
        let mut registrar = registrar(&cluster(3), 1_000);
        resync_all(&mut registrar, 0);
        registrar.queues.values_mut().next().unwrap().last_sent_ms = Some(offset_ms);
        let mut now_ms = offset_ms;
        let mut wake = || {
            now_ms += registrar.heartbeats_in_ms(now_ms);
            let silent = |queue: &Queue| now_ms - queue.last_sent_ms.unwrap();
            assert!(registrar.queues.values().all(|queue| silent(queue) <= HEARTBEAT_MS * 3 / 2));
            registrar.tick(now_ms).len()
        };
        assert_eq!([wake(), wake(), wake()][1..], [2, 2], "{offset_ms}");
    }
}

#[test]
fn resync_completes_when_last_record_is_sent() {
    let cluster = cluster(2);
    let mut registrar = registrar(&cluster, 10_000);
    registrar.begin_walk(0);
    assert_eq!(registrar.walk_capacity(), WALK_QUEUE_LIMIT);
    for n in 0..600 {
        registrar.queue_walked(0, &record(n, 1, 1, 1));
    }
    let first = &registrar.tick(0)[0].1;
    assert_eq!(
        (first.records.len(), first.synced_from),
        (MAX_BATCH, None),
        "the walk is incomplete"
    );
    registrar.end_walk();
    registrar.on_opened(2, &record(700, 1, 1, 1));
    let second = &registrar.tick(2)[0].1;
    assert_eq!((second.records.len(), second.synced_from), (89, Some(0)));
    assert_eq!(registrar.stats().resyncs, 1);
}

#[test]
fn only_witness_that_missed_a_batch_is_resynced() {
    let cluster = cluster(3);
    let mut registrar = registrar(&cluster, 1_000);
    resync_all(&mut registrar, 0);
    let (b, c) = (DirectorId(2), DirectorId(3));
    registrar.request_resync(10, b, 0);
    assert!(!registrar.is_walk_due(10), "an outdated request is ignored");
    registrar.request_resync(10, b, 5);
    assert!(registrar.is_walk_due(10));
    registrar.begin_walk(10);
    registrar.queue_walked(10, &record(1, 1, 1, 1));
    registrar.request_resync(11, b, 5);
    assert!(registrar.is_walking(), "the resync is already in progress");
    registrar.end_walk();
    let batches = registrar.tick(HEARTBEAT_MS);
    let batch = |recipient| &batches.iter().find(|(witness, _)| *witness == recipient).unwrap().1;
    assert_eq!((batch(b).records.len(), batch(b).synced_from), (1, Some(1)));
    assert_eq!((batch(c).records.len(), batch(c).synced_from), (0, Some(0)));
}

#[test]
fn previous_witnesses_get_registrations_for_a_while() {
    let mut clusters = Cluster::of(4);
    let four = clusters.record.cluster.clone();
    let mut registrar = registrar(&four, 1_000);
    resync_all(&mut registrar, 0);
    registrar.begin_walk(RESYNC_INTERVAL_MS);
    for n in 5..=8 {
        clusters.issue(n);
        clusters.join(n).unwrap();
    }
    let eight = clusters.record.cluster.clone();
    registrar.set_membership(RESYNC_INTERVAL_MS, &eight);
    assert!(!registrar.is_walking(), "a membership change ends the walk");
    assert!(registrar.tick(RESYNC_INTERVAL_MS).iter().all(|(_, b)| b.synced_from.is_none()));
    let moved = (0..500).map(|n| record(n, 1, 1, 1));
    let moved = moved.filter(|r| witnesses_of(&four, r) != witnesses_of(&eight, r)).take(20);
    for (at, in_transition) in
        [(RESYNC_INTERVAL_MS + 10, true), (RESYNC_INTERVAL_MS + TRANSITION_MS, false)]
    {
        for session in moved.clone() {
            registrar.on_opened(at, &session);
            let batches = registrar.tick(at + 2);
            let received = |witness: &DirectorId| {
                batches.iter().any(|(to, b)| to == witness && b.records.contains(&session))
            };
            assert!(witnesses_of(&eight, &session).iter().all(received));
            let old = witnesses_of(&four, &session);
            let gone = old.iter().filter(|id| !witnesses_of(&eight, &session).contains(id));
            assert!(gone.clone().all(|witness| received(witness) == in_transition), "at {at}");
            registrar.queues.values_mut().for_each(|q| q.last_sent_ms = None);
        }
    }
}

#[test]
fn overflow_is_counted_and_triggers_delayed_resync() {
    let cluster = cluster(2);
    let mut registrar = registrar(&cluster, MAX_BATCH);
    resync_all(&mut registrar, 0);
    for n in 0..(MAX_BATCH as u16 + 5) {
        registrar.on_opened(1, &record(n, 1, 1, 1));
    }
    let stats = registrar.stats();
    assert_eq!((stats.dropped, stats.queued, stats.limit), (5, MAX_BATCH as u64, MAX_BATCH as u64));
    assert_eq!(registrar.tick(2)[0].1.synced_from, None, "the witness must no longer be in sync");
    assert!(!registrar.is_walk_due(2), "the resync is delayed after an overflow");
    assert!(registrar.is_walk_due(1 + RESYNC_DELAY_MS));
    resync_all(&mut registrar, 1 + RESYNC_DELAY_MS);
    // Sessions that were dropped before they reached the registrar also trigger a delayed resync.
    registrar.on_sessions_dropped(2_000);
    assert!(!registrar.is_walk_due(2_000) && registrar.is_walk_due(2_000 + RESYNC_DELAY_MS));
}

#[test]
fn young_sessions_are_registered_periodically() {
    let mut registrar = registrar(&cluster(2), 1_000);
    resync_all(&mut registrar, 0);
    assert!(!registrar.is_walk_due(RESYNC_INTERVAL_MS - 1));
    assert!(registrar.is_walk_due(RESYNC_INTERVAL_MS));
    registrar.begin_walk(RESYNC_INTERVAL_MS);
    registrar.queue_walked(RESYNC_INTERVAL_MS, &record(1, 1, 1, 1));
    let batch = &registrar.tick(RESYNC_INTERVAL_MS)[0].1;
    assert_eq!((batch.records.len(), batch.synced_from), (1, Some(0)), "the witness stays in sync");
    registrar.end_walk();
    assert!(!registrar.is_walk_due(RESYNC_INTERVAL_MS + 1));
    let batch = &registrar.tick(RESYNC_INTERVAL_MS + INTERVAL_MS)[0].1;
    assert_eq!(batch.synced_from, Some(1), "the witness learns that the resync is complete");
}

#[test]
fn returning_witness_gets_unused_batch_numbers() {
    use crate::witness::{BatchHeader, SyncTracker};

    let mut clusters = Cluster::of(3);
    let mut registrar = registrar(&clusters.record.cluster, 1_000);
    let mut witness = SyncTracker::default();
    let b = DirectorId(2);
    let mut step = |registrar: &mut Registrar, now: u64, listens: bool| {
        if registrar.is_walk_due(now) {
            registrar.begin_walk(now);
            registrar.end_walk();
        }
        for (_, batch) in registrar.tick(now).into_iter().filter(|(to, _)| listens && *to == b) {
            let Register { incarnation, epoch, sequence, synced_from: received, .. } = batch;
            if let Some(before) = witness.on_batch(
                now,
                ME,
                &BatchHeader { incarnation, epoch, number: sequence, synced_since: received },
            ) {
                registrar.request_resync(now, b, before);
            }
        }
        witness.has_authority(now, registrar.epoch, [(ME, 1)])
    };
    for now in (0..1_000).step_by(50) {
        step(&mut registrar, now, true);
    }
    assert!(step(&mut registrar, 1_000, true));
    // The witness is declared down and up again without a restart, and the last batch before that is lost.
    step(&mut registrar, 1_050, false);
    clusters.set_down(b.0);
    registrar.set_membership(1_100, &clusters.record.cluster);
    step(&mut registrar, 1_100, true);
    let incarnation = clusters.record.cluster.members[&b].incarnation;
    let up = ControlCommand::SetDown { director: b, incarnation, down: false };
    clusters.expect_done(up);
    registrar.set_membership(1_150, &clusters.record.cluster);
    assert!(!step(&mut registrar, 1_150, true));
    let authoritative = (1_200..1_400).step_by(50).any(|now| step(&mut registrar, now, true));
    assert!(authoritative, "the witness ignored new batches as late");
}

#[test]
fn witness_is_not_synced_while_records_are_queued() {
    let mut registrar = registrar(&cluster(2), 2_000);
    resync_all(&mut registrar, 0);
    for n in 0..(MAX_BATCH as u16 + 1) {
        registrar.on_opened(1, &record(n, 1, 1, 1));
    }
    let first = &registrar.tick(2)[0].1;
    assert_eq!(
        (first.records.len(), first.synced_from),
        (MAX_BATCH, None),
        "one record is still queued"
    );
    let second = &registrar.tick(4)[0].1;
    assert_eq!((second.records.len(), second.synced_from), (1, Some(0)));
}

#[test]
fn no_witness_is_synced_while_registrar_lags() {
    let mut registrar = registrar(&cluster(3), 1_000);
    resync_all(&mut registrar, 0);
    registrar.set_behind(true);
    assert!(
        registrar.tick(2).iter().all(|(_, b)| b.synced_from.is_none()),
        "the lag is reported before the next heartbeat"
    );
    assert!(registrar.tick(4).is_empty());
    registrar.set_behind(false);
    let batches = registrar.tick(6);
    assert_eq!(batches.iter().map(|(_, b)| b.synced_from).collect::<Vec<_>>(), [Some(0), Some(0)]);
}

#[test]
fn congested_witness_does_not_delay_others() {
    let mut registrar = registrar(&cluster(3), 1_000);
    resync_all(&mut registrar, 0);
    let (b, c) = (DirectorId(2), DirectorId(3));
    registrar.begin_walk(RESYNC_INTERVAL_MS);
    let now = RESYNC_INTERVAL_MS + 1;
    registrar.pause_congested(now, |witness| witness == b);
    registrar.on_opened(now, &record(1, 1, 1, 1));
    assert_eq!(registrar.tick(now).iter().map(|(witness, _)| *witness).collect::<Vec<_>>(), [c]);
    assert!(
        registrar.is_walking() && registrar.walk_capacity() == WALK_QUEUE_LIMIT,
        "the walk continues for C"
    );
    registrar.pause_congested(now, |witness| witness == b);
    assert_eq!(
        (registrar.stats().queued, registrar.stats().pauses),
        (1, 1),
        "the record for B stays queued"
    );
    registrar.end_walk();
    registrar.pause_congested(now + 2, |_| false);
    let batches = registrar.tick(now + 2);
    let [(witness, batch), (_, for_c)] = &batches[..] else { panic!("{batches:?}") };
    assert_eq!(for_c.synced_from, Some(1), "C's resync is complete");
    assert_eq!(
        (*witness, batch.records.len(), batch.synced_from),
        (b, 1, None),
        "B may have missed records of the walk"
    );
    assert!(registrar.is_walk_due(now + RESYNC_DELAY_MS));
}

#[test]
fn periodic_walk_does_not_delay_new_sessions() {
    let mut registrar = registrar(&cluster(2), 16_384);
    resync_all(&mut registrar, 0);
    registrar.begin_walk(RESYNC_INTERVAL_MS);
    let (mut now, mut queued) = (RESYNC_INTERVAL_MS, 0);
    while queued < 2_000 {
        let in_transition = (queued + registrar.walk_capacity()).min(2_000);
        (queued..in_transition)
            .for_each(|n| registrar.queue_walked(now, &record(n as u16, 1, 1, 1)));
        queued = in_transition;
        let session = record(5_000, 1, now, 1);
        registrar.on_opened(now, &session);
        now += INTERVAL_MS;
        let batch = &registrar.tick(now)[0].1;
        assert!(batch.records.contains(&session), "a new session was delayed by the walk");
        assert_eq!(batch.synced_from, Some(0), "the witness stays in sync");
    }
    registrar.end_walk();
}

proptest! {
    /// If a batch reports that a witness is in sync since batch `n`, the batches from `n` on contained every open
    /// session that is assigned to this witness.
    #[test]
    fn synced_witness_has_every_open_session(
        steps in proptest::collection::vec((0u8..9, 0u16..40, 1u64..30), 1..120),
    ) {
        let mut clusters = Cluster::of(4);
        let mut registrar = registrar(&clusters.record.cluster, 2 * MAX_BATCH);
        let mut open: Vec<SessionRecord> = Vec::new();
        // For each witness and session, the number of the last batch that contained the session.
        let mut last_batches: BTreeMap<DirectorId, HashMap<(FlowKey, u64), u64>> = BTreeMap::new();
        let mut cursor: Option<usize> = None;
        let mut now = 0;
        for (step, n, delay_ms) in steps {
            now += delay_ms;
            let ports = match step {
                0 | 1 => n..n + 1,
                // Open more sessions than fit into one batch.
                8 if n < 8 => 100..700,
                _ => 0..0,
            };
            for port in ports {
                let session = record(port, 1, now, now as u32);
                open.retain(|r| r.key != session.key);
                // Sessions that the walk has not visited yet may have moved in the list, so restart the walk.
                cursor = cursor.map(|_| 0);
                open.push(session.clone());
                registrar.on_opened(now, &session);
            }
            match step {
                2 => registrar.request_resync(now, DirectorId(2 + u32::from(n) % 3), u64::from(n)),
                3 if n < 4 => clusters.set_down(2 + u32::from(n) % 3),
                4 => registrar.on_sessions_dropped(now),
                _ => {}
            }
            registrar.set_membership(now, &clusters.record.cluster);
            if registrar.is_walk_due(now) {
                registrar.begin_walk(now);
                cursor = Some(0);
            }
            if registrar.is_walking() && let Some(at) = &mut cursor {
                let limit = registrar.walk_capacity().min(150);
                for session in open.iter().skip(*at).take(limit) {
                    registrar.queue_walked(now, session);
                }
                *at += limit;
                if *at >= open.len() {
                    registrar.end_walk();
                    cursor = None;
                }
            }
            for (witness, batch) in registrar.tick(now) {
                let last_batch = last_batches.entry(witness).or_default();
                for session in &batch.records {
                    last_batch.insert((session.key, session.incarnation.stamp), batch.sequence);
                }
                let Some(since) = batch.synced_from else { continue };
                let cluster = &clusters.record.cluster;
                for session in &open {
                    let is_witness = witnesses_of(cluster, session).contains(&witness);
                    let last = last_batch.get(&(session.key, session.incarnation.stamp));
                    let received = last.is_some_and(|at| *at >= since);
                    prop_assert!(!is_witness || received, "{witness} lacks a session at {now}");
                }
            }
        }
    }
}

/// The four registrations of a short connection with a random client, backend and sequence numbers.
fn connection(n: u16) -> [SessionRecord; 4] {
    let random =
        |field: u8| ahash::RandomState::with_seeds(1, 2, 3, 4).hash_one((n, field)) as u32 >> 1;
    let (isn, backend_isn, backend) = (random(0), random(1), random(2) % 20);
    let mut r = record(random(3) as u16, 1, 1_800_000_000_000 + u64::from(n), isn);
    r.key.src = Addr::from_v4_octets(random(4).to_be_bytes());
    (r.reply.src.0[15], r.backend.0) = (backend as u8, backend);
    let seen = |seq, ack| DirectionState { age_ms: random(5) % 3, seq, ack };
    let closed = SessionFlags::CLIENT_FIN.with(SessionFlags::BACKEND_FIN);
    let (syn, syn_ack) = (seen(isn + 1, 0), seen(backend_isn + 1, isn + 1));
    [
        (SessionFlags::CLIENT_OPENED, syn, seen(0, 0)),
        (SessionFlags::BACKEND_ANSWERED, syn, syn_ack),
        (SessionFlags::ESTABLISHED, seen(isn + 1, backend_isn + 1), syn_ack),
        (closed, seen(isn + 500, backend_isn + 9_000), seen(backend_isn + 9_000, isn + 500)),
    ]
    .map(|(flags, client, backend_seen)| {
        (r.flags, r.client, r.backend_seen) = (r.flags.with(flags), client, backend_seen);
        r.clone()
    })
}

#[test]
fn batch_keeps_last_record_of_each_session() {
    let [syn, answered, established, _] = connection(1);
    let mut reused = established.clone();
    reused.incarnation.stamp += 1;
    let records = [syn, answered, connection(2)[0].clone(), established, reused];
    assert_eq!(merged(records.iter().cloned()), records[2..]);
}

#[test]
fn compact_registrations_need_fewer_bytes() {
    // The bytes that one witness receives for a connection, including the batches' headers.
    let bytes = |encode: fn(Register) -> Vec<u8>, sessions: u16, steps_per_batch| {
        let (mut registrar, mut total) = (registrar(&cluster(2), 1_000), 0);
        for (batch, steps) in (1..).zip([0, 1, 2, 3].chunks(steps_per_batch)) {
            for records in (0..sessions).map(connection) {
                for &step in steps.iter() {
                    registrar.on_opened(0, &records[step]);
                }
            }
            total += encode(registrar.tick(batch * INTERVAL_MS).remove(0).1).len();
        }
        total / usize::from(sessions)
    };
    for (sessions, steps_per_batch, percent) in [(1, 1, 65), (20, 1, 30), (20, 4, 8)] {
        let before = bytes(|batch| crate::codec::encode(&batch), sessions, 1);
        let after = bytes(Register::into_frame, sessions, steps_per_batch);
        println!(
            "{sessions} sessions with {steps_per_batch} steps in a batch: {before} -> {after} bytes"
        );
        assert!(after * 100 <= before * percent);
    }
}

#[test]
fn answered_cookie_session_is_sent_at_once() {
    use holdfast_schema::session::SessionFlags as F;
    let answered = F::SYN_COOKIE.with(F::BACKEND_ANSWERED);
    let batches = [F::SYN_COOKIE, F::BACKEND_ANSWERED, answered, answered.with(F::ESTABLISHED)]
        .map(|flags| {
            let mut registrar = registrar(&cluster(2), 1_000);
            resync_all(&mut registrar, 0);
            registrar.tick(1_000);
            registrar.on_opened(1_000, &SessionRecord { flags, ..record(1, 1, 1, 1) });
            registrar.tick(1_000).len()
        });
    assert_eq!(batches, [0, 0, 1, 0]);
}
