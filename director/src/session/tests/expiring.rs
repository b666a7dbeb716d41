//! Tests of expiring idle connections: which director probes which end, and when.

use holdfast_schema::bucket::ShardId;
use holdfast_schema::flow::Protocol;
use holdfast_schema::session::{Known, SessionFlags, SessionSink};

use super::super::{Probe, SweepPolicy};
use super::sweeping::{ALONE, Bench, CALM, FLUSH, OTHER_GONE};
use super::*;
use crate::session::Rest;

/// The idle timeout of these tests' sessions, and a time at which it has passed.
const IDLE: u64 = 900_000;
const END: u64 = IDLE + 10_000;

impl Bench {
    /// Runs one pass of the sweep and returns the probes that it requests.
    fn probes(&mut self, now_ms: u64, policy: SweepPolicy<'_>) -> Vec<Probe> {
        assert_eq!(self.pass(now_ms, policy), [], "no change is proposed");
        self.sweeper.take_probes().collect()
    }

    /// A replicated session of this director, never used, that the store expires at `END`.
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
fn silent_ends_are_probed_thrice_then_dropped() {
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
        let probes = bench.probes(now, CALM);
        assert_eq!(probes.len(), 1);
        assert!(probes[0].client && probes[0].backend);
        assert!(table.probed(&probes[0]).is_some());
        assert_eq!(bench.probes(now + 999, CALM), []);
    }
    assert_eq!(table.stats().sessions, 1);
    assert_eq!(bench.probes(END + 5_000, CALM), []);
    let stats = table.stats();
    assert_eq!((stats.sessions, stats.ends_given_up, stats.ends_unprobed), (0, 2, 0));
    bench.worker.quiescent();
    assert_eq!(table.reclaim(8), 1);
}

#[test]
fn reset_end_is_not_probed_again() {
    let mut bench = Bench::new();
    let slot = bench.expired(1);
    let table = bench.table.clone();
    let first = bench.probes(END + 2_000, CALM);
    table.session(slot).note_reset(Side::Backend);
    let again = bench.probes(END + 3_000, CALM);
    assert_eq!((again[0].client, again[0].backend), (true, false));
    table.session(slot).note_reset(Side::Client);
    assert_eq!(bench.probes(END + 4_000, CALM), []);
    assert_eq!((table.sessions(), table.stats().ends_given_up), (0, 0));
    assert!(table.probed(&first[0]).is_none(), "a late probe finds no session");
}

#[test]
fn leader_probes_if_owner_has_departed() {
    let mut bench = Bench::new();
    bench.pass(1_000, CALM);
    bench.table.created(&record(1, 1, 1_000, established()));
    let (slot, _) = found(&bench.table, &key(1)).unwrap();
    bench.expire(slot, END);
    let shard = bench.forwarding.shard(Bucket::of_local_port(reply(1).dst_port));
    let (mine, others) = ([shard], [ShardId(shard.0 + 1)]);
    let leads = |leads| SweepPolicy { leads, ..CALM };
    let heir = |leads| SweepPolicy { leads, ..OTHER_GONE };
    assert_eq!(bench.probes(END + 2_000, leads(&mine)), [], "only the owner probes");
    assert_eq!(bench.probes(END + 3_000, heir(&others)), [], "only the shard's leader probes");
    // The owner dies during the expiry. The leader could die, too.
    assert_eq!(bench.probes(END + 4_000, heir(&mine)).len(), 1);
    assert_eq!(bench.table.stats().expired, 1);
}

/// The owner returns without the sessions that expired in its absence.
#[test]
fn leader_probes_even_if_departed_owner_returns() {
    let mut bench = Bench::new();
    bench.pass(1_000, CALM);
    bench.table.created(&record(1, 1, 1_000, established()));
    let (slot, _) = found(&bench.table, &key(1)).unwrap();
    bench.expire(slot, END);
    let shard = [bench.forwarding.shard(Bucket::of_local_port(reply(1).dst_port))];
    let leads = SweepPolicy { leads: &shard, ..CALM };
    assert_eq!(bench.probes(END + 1_000, OTHER_GONE), []);
    assert_eq!(bench.probes(END + 2_000, CALM), [], "only the shard's leader probes");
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
    for (life, probed) in [(0, true), (1, false), (2, true)] {
        let mut bench = Bench::new();
        bench.pass(1_000, CALM);
        let mut said = record(1, 1, 1_000, established());
        said.incarnation.counter = life << 32 | 7;
        bench.table.created(&said);
        let (slot, _) = found(&bench.table, &key(1)).unwrap();
        bench.expire(slot, END);
        let shard = bench.forwarding.shard(Bucket::of_local_port(reply(1).dst_port));
        let (mine, others) = ([shard], [ShardId(shard.0 + 1)]);
        let leads = |leads| SweepPolicy { leads, ..CALM };
        for now in [END + 2_000, END + 3_000, END + 3_999] {
            assert_eq!(bench.probes(now, leads(&mine)), [], "the leader still waits for the owner");
        }
        assert_eq!(bench.probes(END + 4_000, leads(&others)), [], "only the shard's leader probes");
        for now in [END + 5_000, END + 6_000, END + 7_000] {
            let probes = bench.probes(now, leads(&mine));
            assert_eq!(probes.len(), usize::from(probed), "{life}");
        }
        assert_eq!(bench.probes(END + 8_000, leads(&mine)), []);
        let stats = bench.table.stats();
        let given_up = if probed { (0, 2) } else { (1, 0) };
        assert_eq!((stats.sessions, stats.ends_given_up), given_up);
    }
    // An owner that adopted the session may have done so before its latest restart.
    let mut bench = Bench::new();
    bench.pass(1_000, CALM);
    let mut said = record(1, 1, 1_000, established());
    said.incarnation.creator = DirectorId(3);
    said.incarnation.counter = 1 << 32;
    bench.table.created(&said);
    let (slot, _) = found(&bench.table, &key(1)).unwrap();
    bench.expire(slot, END);
    let shard = [bench.forwarding.shard(Bucket::of_local_port(reply(1).dst_port))];
    let leads = SweepPolicy { leads: &shard, ..CALM };
    assert_eq!(bench.probes(END + 4_000, leads).len(), 1);
    // The owner counts the outcome, because it has most likely probed the ends itself.
    for now in [END + 5_000, END + 6_000, END + 7_000] {
        bench.probes(now, leads);
    }
    let stats = bench.table.stats();
    assert_eq!((stats.sessions, stats.ends_given_up, stats.ends_unprobed), (0, 0, 0));
}

#[test]
fn query_returns_expiring_session_after_delay() {
    let mut bench = Bench::new();
    let slot = bench.expired(1);
    let told = |bench: &Bench, now_ms| {
        bench.table.tick(now_ms);
        bench.table.find(&key(1))
    };
    for now in [END, END + 999] {
        assert_eq!(told(&bench, now), Known::Unsure);
    }
    let said = told(&bench, END + 1_000).session().unwrap();
    assert_eq!(bench.table.find(&reply(1)).session(), Some(said.clone()));
    let known = bench.table.session(slot).describe(END + 1_000);
    assert_eq!((said.client.seq, said.flags), (known.client.seq, known.flags));
    // Idle beyond any timeout.
    assert_eq!(said.idle_ms(), u32::MAX);

    // The querying director installs it as expiring, and accepts probe replies at once.
    let (other, worker) = table(256);
    let mut asker = Bench { table: other, worker, ..Bench::new() };
    asker.sweeper = super::super::Sweeper::new(&asker.table);
    asker.pass(1_000, CALM);
    assert!(asker.table.learn(&said, END + 1_000));
    let (slot, _) = found(&asker.table, &reply(1)).unwrap();
    let table = asker.table.clone();
    let session = table.session(slot);
    assert_eq!(session.standing(), (established(), true));
    assert!(session.may_be_answered(END + 1_000));
    assert_eq!(session.numbers(Side::Client), Some((said.client.seq, said.client.ack)));
    assert_eq!((table.unreplicated(), table.stats().expired), (0, 1));
    // The querying director is the owner, which had lost the session.
    assert_eq!(asker.probes(END + 1_999, CALM), []);
    assert_eq!(asker.probes(END + 2_000, CALM).len(), 1);
    // A packet revives the session, with realistic ages.
    session.revive();
    session.touch(Side::Client, END + 2_100, 9, 9);
    let said = asker.creates(END + 2_100, FLUSH);
    assert_eq!((said[0].client.age_ms, said[0].backend_seen.age_ms), (0, IDLE as u32 + 1_100));
}

#[test]
fn expiring_answer_spares_live_copy_and_crowded_table() {
    let mut bench = Bench::new();
    bench.expired(1);
    bench.table.tick(END + 1_000);
    let said = bench.table.find(&key(1)).session().unwrap();
    // A director that already has the session follows its own replica of the store.
    let (other, _worker) = table(256);
    other.tick(END);
    other.created(&SessionRecord { client: HalfSeen { age_ms: 5, ..said.client }, ..said.clone() });
    other.tick(END + 1_000);
    assert!(other.learn(&said, END + 1_000));
    let known = other.find(&key(1)).session().unwrap();
    assert_eq!((known.client.age_ms, other.stats().expired), (1_005, 0));
    let (crowded, _worker) = table(8);
    for n in 2..9 {
        crowded.open(new_session(n, n, established()), END).unwrap();
    }
    assert!(!crowded.learn(&said, END + 1_000));
    assert_eq!(crowded.sessions(), 7);
    // A session that closes while expiring is neither reported nor denied.
    let (slot, _) = found(&bench.table, &key(1)).unwrap();
    bench.table.session(slot).set_flags(SessionFlags::RESET);
    assert_eq!(bench.table.find(&key(1)), Known::Unsure);
}

#[test]
fn session_probed_by_another_director_is_eventually_freed() {
    let mut bench = Bench::new();
    bench.pass(1_000, CALM);
    bench.table.created(&record(1, 1, 1_000, established()));
    let (slot, _) = found(&bench.table, &key(1)).unwrap();
    bench.expire(slot, END);
    assert_eq!(bench.probes(END + 34_000, CALM), []);
    assert_eq!(bench.table.sessions(), 1, "the owner may have many sessions to probe");
    assert_eq!(bench.probes(END + 35_000, CALM), []);
    let stats = bench.table.stats();
    assert_eq!((stats.sessions, stats.ends_unprobed, stats.ends_given_up), (0, 0, 0));
}

/// Another director forwarded the session while that director was partitioned.
#[test]
fn create_from_another_director_cancels_expiry() {
    let mut bench = Bench::new();
    let slot = bench.expired(1);
    let table = bench.table.clone();
    let session = table.session(slot);
    assert_eq!(bench.probes(END + 2_000, CALM).len(), 1);
    assert_eq!(session.shows_rest(Side::Backend, END + 2_100), Rest::One);
    session.note_reset(Side::Client);
    let mut veto = session.describe(END + 2_500);
    veto.client = HalfSeen { age_ms: 100, seq: 9, ack: 9 };
    table.created(&veto);
    assert!(session.replicated());
    assert_eq!(bench.probes(END + 3_000, CALM), []);
    assert_eq!((table.stats().pass.expiring, table.stats().pass.established), (0, 1));
    // The next expiry starts from scratch.
    let end = END + 2 * IDLE;
    bench.expire(slot, end);
    assert_eq!(bench.probes(end + 1_999, CALM), []);
    let again = bench.probes(end + 2_000, CALM);
    assert!(again[0].client && again[0].backend);
    let rest = session.shows_rest(Side::Client, end + 2_100);
    assert_eq!(rest, Rest::One, "the backend's earlier reply is discarded");
}

#[test]
fn idle_end_waits_for_peer_or_second_probe() {
    for (side, other) in [(Side::Client, Side::Backend), (Side::Backend, Side::Client)] {
        let mut bench = Bench::new();
        let first = bench.expired(1);
        let second = bench.expired(2);
        let third = bench.expired(3);
        bench.probes(END + 2_000, CALM);
        let session = bench.table.session(first);
        let said = session.describe(END).flags;
        assert_eq!(session.shows_rest(side, END + 2_001), Rest::One);
        assert_eq!(session.shows_rest(other, END + 2_002), Rest::Both);
        session.note_reset(other);
        assert_eq!(session.shows_rest(side, END + 3_001), Rest::Alone);
        assert_eq!(session.describe(END).flags, said);
        // A duplicated reply does not count as the reply to a later probe, nor does one that another worker's clock
        // dates earlier. Linux replies at most every half second.
        let session = bench.table.session(second);
        for now in [2_001, 2_001, 2_380, 1_900, 2_200] {
            assert_eq!(session.shows_rest(side, END + now), Rest::One, "{now}");
        }
        assert_eq!(session.shows_rest(side, END + 2_500), Rest::Silent);
        // Without a quorum, an expiry can last arbitrarily long.
        let session = bench.table.session(third);
        for late in [2_500_000, 4_194_000, 4_194_500, 5_000_000, 9_000_000, 90_000_000] {
            let mut again = [late, late + 1_000].map(|now| session.shows_rest(side, END + now));
            again[0] = Rest::One;
            assert_eq!(again, [Rest::One, Rest::Silent], "{late}");
        }
    }
}

#[test]
fn packet_revives_expiring_session() {
    let mut bench = Bench::new();
    let slot = bench.expired(1);
    let table = bench.table.clone();
    let session = table.session(slot);
    let probe = bench.probes(END + 2_000, CALM);
    session.revive();
    session.touch(Side::Client, END + 2_100, 9, 9);
    assert!(table.probed(&probe[0]).is_none());
    assert_eq!((table.stats().vetoed, table.unreplicated()), (1, 1));
    let said = bench.creates(END + 2_200, CALM);
    assert_eq!((said.len(), said[0].client.age_ms), (1, 100));
    table.created(&said[0]);
    assert!(session.replicated());
}

#[test]
fn reset_turns_expiry_into_normal_close() {
    let mut bench = Bench::new();
    let slot = bench.expired(1);
    let table = bench.table.clone();
    bench.probes(END + 2_000, CALM);
    table.session(slot).touch(Side::Client, END + 2_100, 9, 9);
    table.session(slot).set_flags(SessionFlags::RESET);
    for now in [END + 2_500, END + 3_000, END + 7_099] {
        assert_eq!(bench.probes(now, CALM), []);
        assert_eq!(table.sessions(), 1);
    }
    bench.probes(END + 7_100, CALM);
    assert_eq!(table.sessions(), 0);
}

#[test]
fn no_probes_are_sent_without_quorum() {
    let mut bench = Bench::new();
    bench.expired(1);
    let back = END + 500_000;
    for now in [END + 2_000, END + 40_000, back - 1] {
        assert_eq!(bench.probes(now, ALONE), []);
    }
    // After the quorum returns, other directors first get time to cancel the expiry.
    assert_eq!(bench.probes(back, CALM), []);
    assert_eq!(bench.probes(back + 1_999, CALM), []);
    assert_eq!(bench.probes(back + 2_000, CALM).len(), 1);
}

#[test]
fn never_replicated_session_expires_without_quorum() {
    let mut bench = Bench::new();
    let never = ReplicateAfter::Never;
    let private = NewSession { replicate_after: never, ..new_session(1, 1, established()) };
    bench.table.open(private, 0).unwrap();
    bench.open(2, established(), 0);
    assert_eq!(bench.probes(IDLE, ALONE), []);
    // The other session waits for a quorum, because another director may have taken it over.
    assert_eq!(bench.table.stats().expired, 1);
    assert_eq!(bench.probes(IDLE + 2_000, ALONE).len(), 1);
    assert_eq!(bench.table.find(&key(1)), Known::Unsure);
}

#[test]
fn only_open_tcp_sessions_are_probed() {
    let (table, _handle) = table(64);
    let mut datagrams = record(3, 3, 1_000, established());
    datagrams.key.protocol = Protocol::Udp;
    datagrams.reply.protocol = Protocol::Udp;
    let closed = established().with(SessionFlags::RESET);
    let all = [record(1, 1, 1_000, OPENED), record(2, 2, 1_000, closed), datagrams];
    for said in &all {
        table.created(said);
        table.expired(&said.key, &said.incarnation);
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
    let policy = CALM;
    let mut out = Vec::new();
    bench.sweeper.step(&bench.table, &bench.forwarding, END, &policy, 20_000, &mut out);
    for n in 0..9_000 {
        bench.table.expired(&key(n), &record(n, n, 1_000, established()).incarnation);
    }
    // A nearly full table frees expired sessions without probing them.
    let stats = bench.table.stats();
    assert_eq!((stats.sessions, stats.expired, stats.ends_unprobed), (8_749, 8_749, 502));
    let (mut probed, mut most) = (0, 0);
    for step in 0..100 {
        let now = END + 2_000 + step * 10;
        bench.sweeper.step(&bench.table, &bench.forwarding, now, &policy, 20_000, &mut out);
        let ends: usize = bench
            .sweeper
            .take_probes()
            .map(|p| usize::from(p.client) + usize::from(p.backend))
            .sum();
        most = most.max(if step == 0 { 0 } else { ends });
        probed += ends;
    }
    assert!(most <= 100, "{most} in 10 ms");
    assert!((10_000..=11_000).contains(&probed), "{probed} in a second");
    assert_eq!(out, []);
}
