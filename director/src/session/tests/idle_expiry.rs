//! Tests the expiry of idle connections: which director probes which end, and when.

use std::ops::Range;

use holdfast_schema::bucket::ShardId;
use holdfast_schema::flow::Protocol;
use holdfast_schema::session::{SessionFlags, SessionLookup, SessionSink};

use super::super::{Probe, SweepPolicy};
use super::sweep::{Bench, FLUSH, NO_QUORUM, OTHER_GONE, STEADY};
use super::*;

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

    /// Runs a pass in each second, and returns the second of each probe since `END`, with the probed ends.
    fn rounds(&mut self, seconds: Range<u64>, policy: SweepPolicy<'_>) -> Vec<(u64, &'static str)> {
        let mut rounds = Vec::new();
        for second in seconds {
            for probe in self.probes(END + second * 1_000, policy) {
                let ends = match (probe.client, probe.backend) {
                    (true, true) => "both",
                    (true, false) => "client",
                    _ => "backend",
                };
                rounds.push((second, ends));
            }
        }
        rounds
    }

    fn expire(&self, slot: Slot, now_ms: u64) {
        let session = self.table.session(slot);
        let key = session.key();
        let incarnation = session.incarnation();
        self.table.tick(now_ms);
        self.table.expired(&key, &incarnation);
    }
}

const MEMBER_DOWN: SweepPolicy<'static> = SweepPolicy { is_any_down: true, ..STEADY };

/// The probes of a silent end from this second on, followed by those that lead to resets.
fn minute(first: u64, end: &'static str) -> Vec<(u64, &'static str)> {
    let silent = (0..=60).step_by(5).map(|after| (first + after, end));
    silent.chain((65..68).map(|after| (first + after, "both"))).collect()
}

#[test]
fn session_is_freed_after_a_minute_of_unanswered_probes() {
    let mut bench = Bench::new();
    let slot = bench.expired(1);
    let table = bench.table.clone();
    assert_eq!(bench.probes(END, FLUSH), []);
    let stats = table.stats();
    assert_eq!((stats.sessions, stats.expired, stats.unreplicated), (1, 1, 0));
    assert_eq!((stats.pass.expiring, stats.pass.established, stats.pass.owned_open), (1, 0, 0));
    let mut rounds = bench.rounds(0..67, STEADY);
    assert!(!table.session(slot).is_given_up());
    rounds.extend(bench.rounds(67..70, STEADY));
    assert_eq!(rounds, minute(2, "backend"));
    assert!(table.session(slot).is_given_up());
    assert_eq!(bench.rounds(70..71, STEADY), []);
    let stats = table.stats();
    assert_eq!((stats.sessions, stats.ends_unanswered, stats.ends_unprobed), (0, 2, 0));
    bench.worker.quiescent();
    assert_eq!(table.reclaim(8), 1);
}

#[test]
fn client_gets_its_own_minute_after_the_backend_has_replied() {
    let mut bench = Bench::new();
    let slot = bench.expired(1);
    assert_eq!(bench.rounds(0..50, STEADY).len(), 10);
    bench.table.session(slot).note_backend_alive();
    assert_eq!(bench.rounds(50..200, STEADY), minute(50, "client"));
}

#[test]
fn silence_proves_nothing_while_a_member_is_down_or_the_quorum_is_lost() {
    for policy in [MEMBER_DOWN, NO_QUORUM] {
        let mut bench = Bench::new();
        let slot = bench.expired(1);
        let rounds = bench.rounds(0..600, policy);
        assert!(rounds.iter().all(|(_, ends)| *ends == "backend"));
        assert_eq!(rounds.len(), 13 + 8, "the probes slow down after a minute");
        assert!(!bench.table.session(slot).is_given_up());
        let rounds = bench.rounds(600..800, STEADY);
        assert_eq!(rounds, minute(rounds[0].0, "backend"));
    }
}

#[test]
fn short_failure_of_a_member_restarts_the_minute() {
    let mut bench = Bench::new();
    bench.expired(1);
    bench.rounds(0..58, STEADY);
    assert_eq!(bench.rounds(58..60, MEMBER_DOWN), []);
    assert_eq!(bench.rounds(60..200, STEADY), minute(62, "backend"));
}

#[test]
fn both_ends_are_probed_beside_the_previous_release() {
    let mut bench = Bench::new();
    bench.expired(1);
    assert_eq!(bench.rounds(0..3, SweepPolicy { probes_both_ends: true, ..STEADY }), [(2, "both")]);
}

#[test]
fn endpoint_is_not_probed_after_being_reset() {
    let mut bench = Bench::new();
    let slot = bench.expired(1);
    let table = bench.table.clone();
    bench.rounds(0..67, STEADY);
    let first = bench.probes(END + 67_000, STEADY);
    table.session(slot).note_reset(Side::Backend);
    assert_eq!(bench.rounds(68..69, STEADY), [(68, "client")]);
    table.session(slot).note_reset(Side::Client);
    assert_eq!(bench.rounds(69..70, STEADY), []);
    assert_eq!((table.sessions(), table.stats().ends_unanswered), (0, 0));
    assert!(table.expiry().session_to_probe(&first[0]).is_none(), "a late probe finds no session");
}

/// A session whose owner has not restarted since it created the session.
fn of_steady_owner() -> SessionRecord {
    let mut remote = record(1, 1, 1_000, established());
    remote.incarnation.counter |= 1 << 32;
    remote
}

#[test]
fn leader_probes_if_owner_has_departed() {
    let mut bench = Bench::new();
    bench.pass(1_000, STEADY);
    bench.table.created(&of_steady_owner());
    let (slot, _) = lookup_slot(&bench.table, &key(1)).unwrap();
    bench.expire(slot, END);
    let shard = bench.forwarding.shard(Bucket::of_local_port(reply(1).dst_port));
    let own_shard = [shard];
    let other_shard = [ShardId(shard.0 + 1)];
    let leads = |led_shards| SweepPolicy { led_shards, ..STEADY };
    let owner_gone = |led_shards| SweepPolicy { led_shards, ..OTHER_GONE };
    assert_eq!(bench.probes(END + 2_000, leads(&own_shard)), [], "only the owner probes");
    assert_eq!(
        bench.probes(END + 4_000, owner_gone(&other_shard)),
        [],
        "only the shard's leader probes"
    );
    // The owner dies during the expiry, so the shard's leader probes. The leader could die, too.
    assert_eq!(bench.probes(END + 6_000, owner_gone(&own_shard)).len(), 1);
    assert_eq!(bench.table.stats().expired, 1);
}

/// When the owner returns, it no longer has the sessions that expired in its absence, so it cannot probe their ends.
#[test]
fn leader_probes_even_if_departed_owner_returns() {
    let mut bench = Bench::new();
    bench.pass(1_000, STEADY);
    bench.table.created(&of_steady_owner());
    let (slot, _) = lookup_slot(&bench.table, &key(1)).unwrap();
    bench.expire(slot, END);
    let shard = [bench.forwarding.shard(Bucket::of_local_port(reply(1).dst_port))];
    let leads = SweepPolicy { led_shards: &shard, ..STEADY };
    assert_eq!(bench.probes(END + 1_000, OTHER_GONE), []);
    assert_eq!(bench.probes(END + 3_000, STEADY), [], "only the shard's leader probes");
    assert_eq!(bench.probes(END + 5_000, leads).len(), 1);
    // At the session's next expiry, the owner is responsible again.
    bench.table.session(slot).revive();
    bench.table.created(&of_steady_owner());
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
        let rounds = bench.rounds(0..100, SweepPolicy { led_shards: &[shard], ..STEADY });
        assert_eq!(rounds, if probed { minute(2, "backend") } else { Vec::new() }, "{boot_count}");
        let stats = bench.table.stats();
        assert_eq!((stats.sessions, stats.ends_unanswered), (0, if probed { 2 } else { 0 }));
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
    assert_eq!(bench.rounds(0..100, leads), minute(2, "backend"));
    // The leader leaves it to the owner to count the outcome, because the owner has most likely probed the ends too.
    let stats = bench.table.stats();
    assert_eq!((stats.sessions, stats.ends_unanswered, stats.ends_unprobed), (0, 0, 0));
}

#[test]
fn query_returns_expiring_session() {
    let mut bench = Bench::new();
    let slot = bench.expired(1);
    bench.table.tick(END + 1_000);
    let answer = bench.table.find(&key(1)).session().unwrap();
    assert_eq!(bench.table.find(&reply(1)).session(), Some(answer.clone()));
    let known = bench.table.session(slot).describe(END + 1_000);
    assert_eq!((answer.client.seq, answer.flags), (known.client.seq, known.flags));
    // The reported idle time exceeds every timeout.
    assert_eq!(answer.idle_ms(), u32::MAX);

    // The querying director installs the session as expiring.
    let (other, worker) = table(256);
    let mut querier = Bench { table: other, worker, ..Bench::new() };
    querier.sweeper = super::super::Sweeper::new(&querier.table);
    querier.pass(1_000, STEADY);
    assert!(querier.table.duplicates().learn(&answer, END + 1_000));
    let (slot, _) = lookup_slot(&querier.table, &reply(1)).unwrap();
    let table = querier.table.clone();
    let session = table.session(slot);
    assert_eq!(session.flags_and_expiring(), (established(), true));
    assert_eq!(session.seq_numbers(Side::Client), Some((answer.client.seq, answer.client.ack)));
    assert_eq!((table.flush().unreplicated(), table.stats().expired), (0, 1));
    // The querying director is the owner and had lost the session, so it probes the ends.
    assert_eq!(querier.rounds(2..4, STEADY), [(3, "backend")]);
    // A packet revives the session, which then reports realistic ages again.
    session.revive();
    session.touch(Side::Client, END + 3_100, 9, 9);
    let creates = querier.creates(END + 3_100, FLUSH);
    assert_eq!(
        (creates[0].client.age_ms, creates[0].backend_seen.age_ms),
        (0, IDLE as u32 + 2_100)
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
    assert!(other.duplicates().learn(&answer, END + 1_000));
    let known = other.find(&key(1)).session().unwrap();
    assert_eq!((known.client.age_ms, other.stats().expired), (1_005, 0));
    let (crowded, _worker) = table(8);
    for n in 2..9 {
        crowded.opener().open(new_session(n, n, established()), END).unwrap();
    }
    assert!(!crowded.duplicates().learn(&answer, END + 1_000));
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
    assert_eq!(bench.probes(END + 88_000, STEADY), []);
    assert_eq!(bench.table.sessions(), 1, "the owner may have many sessions to probe");
    assert_eq!(bench.probes(END + 90_000, STEADY), []);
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
    session.note_backend_alive();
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
    assert!(!again[0].client && again[0].backend, "the backend's earlier reply is discarded");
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
    assert!(table.expiry().session_to_probe(&probe[0]).is_none());
    assert_eq!((table.stats().expiries_cancelled, table.flush().unreplicated()), (1, 1));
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
    let creates = bench.creates(END + 2_200, STEADY);
    assert!(creates.len() == 1 && creates[0].flags.closing(), "the others learn of the reset");
    for now in [END + 2_500, END + 3_000, END + 7_099] {
        assert_eq!(bench.probes(now, STEADY), []);
        assert_eq!(table.sessions(), 1);
    }
    bench.probes(END + 7_100, STEADY);
    assert_eq!(table.sessions(), 0);
}

#[test]
fn never_replicated_session_expires_without_quorum() {
    let mut bench = Bench::new();
    let never = ReplicateAfter::Never;
    let never_replicated =
        NewSession { replicate_after: never, ..new_session(1, 1, established()) };
    bench.table.opener().open(never_replicated, 0).unwrap();
    bench.open(2, established(), 0);
    assert_eq!(bench.probes(IDLE, NO_QUORUM), []);
    // The other session waits for a quorum, because another director may have taken it over.
    assert_eq!(bench.table.stats().expired, 1);
    assert_eq!(bench.probes(IDLE + 2_000, NO_QUORUM).len(), 1);
    assert_eq!(bench.table.find(&key(1)), SessionLookup::Inconclusive);
    bench.rounds(0..100, NO_QUORUM);
    assert_eq!(bench.table.sessions(), 1);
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
    let mut probed = 0;
    let mut peak = 0;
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
    assert_eq!(probed, 8_749, "each backend is probed once");
    assert_eq!(out, []);
}
