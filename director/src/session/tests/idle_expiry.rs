//! Tests the expiry of idle connections: which director probes which end, and when.

use holdfast_schema::bucket::ShardId;
use holdfast_schema::flow::Protocol;
use holdfast_schema::session::{SessionFlags, SessionLookup, SessionSink};

use super::super::{Probe, SweepPolicy};
use super::sweep::{Bench, FLUSH, NO_QUORUM, OTHER_GONE, STEADY};
use super::*;
use crate::session::IdleVerdict;

/// `IDLE` is the idle timeout of the sessions in these tests. `END` is a time at which that timeout has passed.
const IDLE: u64 = 900_000;
const END: u64 = IDLE + 10_000;

impl Bench {
    /// Runs one pass of the sweep and returns the probes of expired sessions.
    fn probes(&mut self, now_ms: u64, policy: SweepPolicy<'_>) -> Vec<Probe> {
        assert_eq!(self.pass(now_ms, policy), [], "no change is proposed");
        self.sweeper.take_probes().filter(Probe::is_for_expiry).collect()
    }

    /// Opens a replicated session that is never used, and that the store expires at `END`.
    fn expired(&mut self, n: u32) -> Slot {
        let slot = self.replicated(n);
        self.expire(slot, END);
        slot
    }

    fn expire(&self, slot: Slot, now_ms: u64) {
        let session = self.table.session(slot);
        let (key, incarnation) = (session.key(), session.incarnation());
        self.table.tick(now_ms);
        self.table.expired(&key, &incarnation);
    }
}

#[test]
fn session_is_freed_after_three_unanswered_probes() {
    let mut bench = Bench::new();
    bench.expired(1);
    let table = bench.table.clone();
    for now in [END, END + 1_999] {
        assert_eq!(bench.probes(now, FLUSH), []);
        let stats = table.stats();
        assert_eq!((stats.sessions, stats.expired, stats.unreplicated), (1, 1, 0));
        assert_eq!((stats.pass.expiring, stats.pass.established, stats.pass.owned_open), (1, 0, 0));
    }
    for probe in 0..3 {
        let now = END + 2_000 + probe * 1_000;
        let probes = bench.probes(now, STEADY);
        assert_eq!(probes.len(), 1);
        assert!(probes[0].client && probes[0].backend);
        assert!(table.session_to_probe(&probes[0]).is_some());
        assert_eq!(bench.probes(now + 999, STEADY), []);
    }
    assert_eq!(table.stats().sessions, 1);
    assert_eq!(bench.probes(END + 5_000, STEADY), []);
    let stats = table.stats();
    assert_eq!((stats.sessions, stats.ends_unanswered, stats.ends_unprobed), (0, 2, 0));
    bench.worker.quiescent();
    assert_eq!(table.reclaim(8), 1);
}

#[test]
fn endpoint_is_not_probed_after_being_reset() {
    let mut bench = Bench::new();
    let slot = bench.expired(1);
    let table = bench.table.clone();
    let first = bench.probes(END + 2_000, STEADY);
    table.session(slot).note_reset(Side::Backend);
    let again = bench.probes(END + 3_000, STEADY);
    assert_eq!((again[0].client, again[0].backend), (true, false));
    table.session(slot).note_reset(Side::Client);
    assert_eq!(bench.probes(END + 4_000, STEADY), []);
    assert_eq!((table.sessions(), table.stats().ends_unanswered), (0, 0));
    assert!(table.session_to_probe(&first[0]).is_none(), "a late probe finds no session");
}

#[test]
fn leader_probes_if_owner_has_departed() {
    let mut bench = Bench::new();
    bench.pass(1_000, STEADY);
    bench.table.created(&record(1, 1, 1_000, established()));
    let (slot, _) = lookup_slot(&bench.table, &key(1)).unwrap();
    bench.expire(slot, END);
    let shard = bench.forwarding.shard(Bucket::of_local_port(reply(1).dst_port));
    let (own_shard, other_shard) = ([shard], [ShardId(shard.0 + 1)]);
    let leads = |led_shards| SweepPolicy { led_shards, ..STEADY };
    let owner_gone = |led_shards| SweepPolicy { led_shards, ..OTHER_GONE };
    assert_eq!(bench.probes(END + 2_000, leads(&own_shard)), [], "only the owner probes");
    assert_eq!(
        bench.probes(END + 3_000, owner_gone(&other_shard)),
        [],
        "only the shard's leader probes"
    );
    // The owner dies during the expiry, so the shard's leader probes. The leader could die, too.
    assert_eq!(bench.probes(END + 4_000, owner_gone(&own_shard)).len(), 1);
    assert_eq!(bench.table.stats().expired, 1);
}

/// When the owner returns, it no longer has the sessions that expired in its absence, so it cannot probe their ends.
#[test]
fn leader_probes_even_if_departed_owner_returns() {
    let mut bench = Bench::new();
    bench.pass(1_000, STEADY);
    bench.table.created(&record(1, 1, 1_000, established()));
    let (slot, _) = lookup_slot(&bench.table, &key(1)).unwrap();
    bench.expire(slot, END);
    let shard = [bench.forwarding.shard(Bucket::of_local_port(reply(1).dst_port))];
    let leads = SweepPolicy { led_shards: &shard, ..STEADY };
    assert_eq!(bench.probes(END + 1_000, OTHER_GONE), []);
    assert_eq!(bench.probes(END + 2_000, STEADY), [], "only the shard's leader probes");
    assert_eq!(bench.probes(END + 3_000, leads).len(), 1);
    // At the session's next expiry, the owner is responsible again.
    bench.table.session(slot).revive();
    bench.table.created(&record(1, 1, 1_000, established()));
    bench.expire(slot, END + 2 * IDLE);
    assert_eq!(bench.probes(END + 2 * IDLE + 2_000, leads), []);
}

/// The owner restarted too quickly to be declared down, but has lost the sessions that expired meanwhile.
#[test]
fn leader_probes_if_owner_may_have_restarted() {
    // In the test cluster, every director has boot count 1.
    for (boot_count, probed) in [(0, true), (1, false), (2, true)] {
        let mut bench = Bench::new();
        bench.pass(1_000, STEADY);
        let mut remote = record(1, 1, 1_000, established());
        remote.incarnation.counter = boot_count << 32 | 7;
        bench.table.created(&remote);
        let (slot, _) = lookup_slot(&bench.table, &key(1)).unwrap();
        bench.expire(slot, END);
        let shard = bench.forwarding.shard(Bucket::of_local_port(reply(1).dst_port));
        let (own_shard, other_shard) = ([shard], [ShardId(shard.0 + 1)]);
        let leads = |led_shards| SweepPolicy { led_shards, ..STEADY };
        for now in [END + 2_000, END + 3_000, END + 3_999] {
            assert_eq!(
                bench.probes(now, leads(&own_shard)),
                [],
                "the leader still waits for the owner"
            );
        }
        assert_eq!(
            bench.probes(END + 4_000, leads(&other_shard)),
            [],
            "only the shard's leader probes"
        );
        for now in [END + 5_000, END + 6_000, END + 7_000] {
            let probes = bench.probes(now, leads(&own_shard));
            assert_eq!(probes.len(), usize::from(probed), "{boot_count}");
        }
        assert_eq!(bench.probes(END + 8_000, leads(&own_shard)), []);
        let stats = bench.table.stats();
        let expected = if probed { (0, 2) } else { (1, 0) };
        assert_eq!((stats.sessions, stats.ends_unanswered), expected);
    }
    // An owner that took the session over from its creator may have done so before the owner's latest restart.
    let mut bench = Bench::new();
    bench.pass(1_000, STEADY);
    let mut remote = record(1, 1, 1_000, established());
    remote.incarnation.creator = DirectorId(3);
    remote.incarnation.counter = 1 << 32;
    bench.table.created(&remote);
    let (slot, _) = lookup_slot(&bench.table, &key(1)).unwrap();
    bench.expire(slot, END);
    let shard = [bench.forwarding.shard(Bucket::of_local_port(reply(1).dst_port))];
    let leads = SweepPolicy { led_shards: &shard, ..STEADY };
    assert_eq!(bench.probes(END + 4_000, leads).len(), 1);
    // The leader leaves it to the owner to count the outcome, because the owner has most likely probed the ends too.
    for now in [END + 5_000, END + 6_000, END + 7_000] {
        bench.probes(now, leads);
    }
    let stats = bench.table.stats();
    assert_eq!((stats.sessions, stats.ends_unanswered, stats.ends_unprobed), (0, 0, 0));
}

#[test]
fn query_returns_expiring_session_after_delay() {
    let mut bench = Bench::new();
    let slot = bench.expired(1);
    let find_at = |bench: &Bench, now_ms| {
        bench.table.tick(now_ms);
        bench.table.find(&key(1))
    };
    for now in [END, END + 999] {
        assert_eq!(find_at(&bench, now), SessionLookup::Inconclusive);
    }
    let answer = find_at(&bench, END + 1_000).session().unwrap();
    assert_eq!(bench.table.find(&reply(1)).session(), Some(answer.clone()));
    let known = bench.table.session(slot).describe(END + 1_000);
    assert_eq!((answer.client.seq, answer.flags), (known.client.seq, known.flags));
    // The reported idle time exceeds every timeout.
    assert_eq!(answer.idle_ms(), u32::MAX);

    // The querying director installs the session as expiring, and accepts replies to probes at once.
    let (other, worker) = table(256);
    let mut querier = Bench { table: other, worker, ..Bench::new() };
    querier.sweeper = super::super::Sweeper::new(&querier.table);
    querier.pass(1_000, STEADY);
    assert!(querier.table.learn(&answer, END + 1_000));
    let (slot, _) = lookup_slot(&querier.table, &reply(1)).unwrap();
    let table = querier.table.clone();
    let session = table.session(slot);
    assert_eq!(session.flags_and_expiring(), (established(), true));
    assert!(session.accepts_probe_replies(END + 1_000));
    assert_eq!(session.seq_numbers(Side::Client), Some((answer.client.seq, answer.client.ack)));
    assert_eq!((table.unreplicated(), table.stats().expired), (0, 1));
    // The querying director is the owner and had lost the session, so it probes the ends.
    assert_eq!(querier.probes(END + 1_999, STEADY), []);
    assert_eq!(querier.probes(END + 2_000, STEADY).len(), 1);
    // A packet revives the session, which then reports realistic ages again.
    session.revive();
    session.touch(Side::Client, END + 2_100, 9, 9);
    let creates = querier.creates(END + 2_100, FLUSH);
    assert_eq!(
        (creates[0].client.age_ms, creates[0].backend_seen.age_ms),
        (0, IDLE as u32 + 1_100)
    );
}

#[test]
fn expiring_record_is_ignored_if_session_exists_or_table_is_nearly_full() {
    let mut bench = Bench::new();
    bench.expired(1);
    bench.table.tick(END + 1_000);
    let answer = bench.table.find(&key(1)).session().unwrap();
    // A director that already has the session ignores the answer to the query and relies on its own store replica.
    let (other, _worker) = table(256);
    other.tick(END);
    other.created(&SessionRecord {
        client: DirectionState { age_ms: 5, ..answer.client },
        ..answer.clone()
    });
    other.tick(END + 1_000);
    assert!(other.learn(&answer, END + 1_000));
    let known = other.find(&key(1)).session().unwrap();
    assert_eq!((known.client.age_ms, other.stats().expired), (1_005, 0));
    let (crowded, _worker) = table(8);
    for n in 2..9 {
        crowded.open(new_session(n, n, established()), END).unwrap();
    }
    assert!(!crowded.learn(&answer, END + 1_000));
    assert_eq!(crowded.sessions(), 7);
    // If a session closes while it is expiring, a query gets neither the session nor "no such session".
    let (slot, _) = lookup_slot(&bench.table, &key(1)).unwrap();
    bench.table.session(slot).set_flags(SessionFlags::RESET);
    assert_eq!(bench.table.find(&key(1)), SessionLookup::Inconclusive);
}

#[test]
fn session_probed_by_another_director_is_eventually_freed() {
    let mut bench = Bench::new();
    bench.pass(1_000, STEADY);
    bench.table.created(&record(1, 1, 1_000, established()));
    let (slot, _) = lookup_slot(&bench.table, &key(1)).unwrap();
    bench.expire(slot, END);
    assert_eq!(bench.probes(END + 34_000, STEADY), []);
    assert_eq!(bench.table.sessions(), 1, "the owner may have many sessions to probe");
    assert_eq!(bench.probes(END + 35_000, STEADY), []);
    let stats = bench.table.stats();
    assert_eq!((stats.sessions, stats.ends_unprobed, stats.ends_unanswered), (0, 0, 0));
}

/// Another director forwarded the session's packets while it was cut off from the cluster.
#[test]
fn create_from_another_director_cancels_expiry() {
    let mut bench = Bench::new();
    let slot = bench.expired(1);
    let table = bench.table.clone();
    let session = table.session(slot);
    assert_eq!(bench.probes(END + 2_000, STEADY).len(), 1);
    assert_eq!(session.note_idle_reply(Side::Backend, END + 2_100), IdleVerdict::AwaitingPeer);
    session.note_reset(Side::Client);
    let mut recreated = session.describe(END + 2_500);
    recreated.client = DirectionState { age_ms: 100, seq: 9, ack: 9 };
    table.created(&recreated);
    assert!(session.replicated());
    assert_eq!(bench.probes(END + 3_000, STEADY), []);
    assert_eq!((table.stats().pass.expiring, table.stats().pass.established), (0, 1));
    // The next expiry starts from scratch.
    let end = END + 2 * IDLE;
    bench.expire(slot, end);
    assert_eq!(bench.probes(end + 1_999, STEADY), []);
    let again = bench.probes(end + 2_000, STEADY);
    assert!(again[0].client && again[0].backend);
    let verdict = session.note_idle_reply(Side::Client, end + 2_100);
    assert_eq!(verdict, IdleVerdict::AwaitingPeer, "the backend's earlier reply is discarded");
}

#[test]
fn verdict_waits_for_reply_from_other_end_or_reply_to_later_probe() {
    for (side, other) in [(Side::Client, Side::Backend), (Side::Backend, Side::Client)] {
        let mut bench = Bench::new();
        let first = bench.expired(1);
        let second = bench.expired(2);
        let third = bench.expired(3);
        bench.probes(END + 2_000, STEADY);
        let session = bench.table.session(first);
        let flags_before = session.describe(END).flags;
        assert_eq!(session.note_idle_reply(side, END + 2_001), IdleVerdict::AwaitingPeer);
        assert_eq!(session.note_idle_reply(other, END + 2_002), IdleVerdict::BothIdle);
        session.note_reset(other);
        assert_eq!(session.note_idle_reply(side, END + 3_001), IdleVerdict::PeerReset);
        assert_eq!(session.describe(END).flags, flags_before);
        // A duplicated reply does not count as the reply to a later probe. Neither does a reply that has an earlier
        // timestamp because another worker's clock is behind. Linux replies at most once every half second.
        let session = bench.table.session(second);
        for now in [2_001, 2_001, 2_380, 1_900, 2_200] {
            assert_eq!(
                session.note_idle_reply(side, END + now),
                IdleVerdict::AwaitingPeer,
                "{now}"
            );
        }
        assert_eq!(session.note_idle_reply(side, END + 2_500), IdleVerdict::PeerSilent);
        // Without a quorum, an expiry can last arbitrarily long.
        let session = bench.table.session(third);
        for late in [2_500_000, 4_194_000, 4_194_500, 5_000_000, 9_000_000, 90_000_000] {
            let mut again =
                [late, late + 1_000].map(|now| session.note_idle_reply(side, END + now));
            again[0] = IdleVerdict::AwaitingPeer;
            assert_eq!(again, [IdleVerdict::AwaitingPeer, IdleVerdict::PeerSilent], "{late}");
        }
    }
}

#[test]
fn packet_revives_expiring_session() {
    let mut bench = Bench::new();
    let slot = bench.expired(1);
    let table = bench.table.clone();
    let session = table.session(slot);
    let probe = bench.probes(END + 2_000, STEADY);
    session.revive();
    session.touch(Side::Client, END + 2_100, 9, 9);
    assert!(table.session_to_probe(&probe[0]).is_none());
    assert_eq!((table.stats().expiries_cancelled, table.unreplicated()), (1, 1));
    let creates = bench.creates(END + 2_200, STEADY);
    assert_eq!((creates.len(), creates[0].client.age_ms), (1, 100));
    table.created(&creates[0]);
    assert!(session.replicated());
}

#[test]
fn reset_turns_expiry_into_normal_close() {
    let mut bench = Bench::new();
    let slot = bench.expired(1);
    let table = bench.table.clone();
    bench.probes(END + 2_000, STEADY);
    table.session(slot).touch(Side::Client, END + 2_100, 9, 9);
    table.session(slot).set_flags(SessionFlags::RESET);
    for now in [END + 2_500, END + 3_000, END + 7_099] {
        assert_eq!(bench.probes(now, STEADY), []);
        assert_eq!(table.sessions(), 1);
    }
    bench.probes(END + 7_100, STEADY);
    assert_eq!(table.sessions(), 0);
}

#[test]
fn no_probes_are_sent_without_quorum() {
    let mut bench = Bench::new();
    bench.expired(1);
    let quorum_back = END + 500_000;
    for now in [END + 2_000, END + 40_000, quorum_back - 1] {
        assert_eq!(bench.probes(now, NO_QUORUM), []);
    }
    // After the quorum returns, other directors first get time to cancel the expiry.
    assert_eq!(bench.probes(quorum_back, STEADY), []);
    assert_eq!(bench.probes(quorum_back + 1_999, STEADY), []);
    assert_eq!(bench.probes(quorum_back + 2_000, STEADY).len(), 1);
}

#[test]
fn never_replicated_session_expires_without_quorum() {
    let mut bench = Bench::new();
    let never = ReplicateAfter::Never;
    let never_replicated =
        NewSession { replicate_after: never, ..new_session(1, 1, established()) };
    bench.table.open(never_replicated, 0).unwrap();
    bench.open(2, established(), 0);
    assert_eq!(bench.probes(IDLE, NO_QUORUM), []);
    // The other session waits for a quorum, because another director may have taken it over.
    assert_eq!(bench.table.stats().expired, 1);
    assert_eq!(bench.probes(IDLE + 2_000, NO_QUORUM).len(), 1);
    assert_eq!(bench.table.find(&key(1)), SessionLookup::Inconclusive);
}

#[test]
fn only_open_tcp_sessions_are_probed() {
    let (table, _handle) = table(64);
    let mut datagrams = record(3, 3, 1_000, established());
    datagrams.key.protocol = Protocol::Udp;
    datagrams.reply.protocol = Protocol::Udp;
    let closed = established().with(SessionFlags::RESET);
    let all = [record(1, 1, 1_000, OPENED), record(2, 2, 1_000, closed), datagrams];
    for remote in &all {
        table.created(remote);
        table.expired(&remote.key, &remote.incarnation);
    }
    assert_eq!((table.sessions(), table.stats().expired), (0, 0));
}

#[test]
fn mass_expiry_limits_probe_rate_and_table_use() {
    let (table, worker) = table(10_000);
    let mut bench = Bench { table, worker, ..Bench::new() };
    bench.sweeper = super::super::Sweeper::new(&bench.table);
    for n in 0..9_000 {
        bench.table.tick(1_000);
        bench.table.created(&SessionRecord { owner: ME, ..record(n, n, 1_000, established()) });
    }
    let policy = STEADY;
    let mut out = Vec::new();
    bench.sweeper.step(&bench.table, &bench.forwarding, END, &policy, 20_000, &mut out);
    for n in 0..9_000 {
        bench.table.expired(&key(n), &record(n, n, 1_000, established()).incarnation);
    }
    // A nearly full table frees expired sessions without probing them.
    let stats = bench.table.stats();
    assert_eq!((stats.sessions, stats.expired, stats.ends_unprobed), (8_749, 8_749, 502));
    let (mut probed, mut peak) = (0, 0);
    for step in 0..100 {
        let now = END + 2_000 + step * 10;
        bench.sweeper.step(&bench.table, &bench.forwarding, now, &policy, 20_000, &mut out);
        let ends: usize = bench
            .sweeper
            .take_probes()
            .map(|p| usize::from(p.client) + usize::from(p.backend))
            .sum();
        peak = peak.max(if step == 0 { 0 } else { ends });
        probed += ends;
    }
    assert!(peak <= 100, "{peak} ends were probed in 10 ms");
    assert!((10_000..=11_000).contains(&probed), "{probed} ends were probed in a second");
    assert_eq!(out, []);
}
