//! Tests the state machine of a shard. A closed session is kept for a short time, called its linger. Directors report a
//! session's activity to the shard in updates, which are also called reports or refreshes.

mod deadlines;
mod history;
mod journal;

use std::sync::Mutex;

use holdfast_schema::bucket::ShardId;
use holdfast_schema::cluster::{BackendId, DirectorId, ListenerId};
use holdfast_schema::flow::Protocol;
use holdfast_schema::session::{
    CLOSE_LINGER_MS, ForwardingMode, HALF_OPEN_LINGER_MS, SessionFlags, SessionLookup,
};
use proptest::prelude::*;

use super::*;

pub(crate) fn key(n: u16) -> FlowKey {
    let client = std::net::SocketAddr::from(([192, 0, 2, 1], 10_000 + n));
    FlowKey::new(Protocol::Tcp, client, "203.0.113.10:80".parse().unwrap())
}

pub(crate) fn record(n: u16, stamp: u64, age_ms: u32) -> SessionRecord {
    let established = SessionFlags::CLIENT_OPENED
        .with(SessionFlags::BACKEND_ANSWERED)
        .with(SessionFlags::ESTABLISHED);
    let half = DirectionState { age_ms, seq: 1, ack: 1 };
    SessionRecord {
        key: key(n),
        reply: key(n).reversed(),
        incarnation: Incarnation { stamp, creator: DirectorId(1), counter: u64::from(n), isn: 7 },
        generation: 0,
        listener: ListenerId(1),
        backend: BackendId(1),
        mode: ForwardingMode::FullNat,
        owner: DirectorId(1),
        flags: established,
        created_age_ms: age_ms,
        idle_timeout_ms: 60_000,
        isn_delta: 0,
        cookie_options: 0,
        client: half,
        backend_seen: half,
    }
}

fn update(n: u16, stamp: u64, from: u32, age_ms: u32, flags: SessionFlags) -> SessionUpdate {
    SessionUpdate {
        key: key(n),
        incarnation: record(n, stamp, 0).incarnation,
        from: DirectorId(from),
        owner: DirectorId(from),
        flags,
        client: Some(DirectionState { age_ms, seq: 100 + age_ms, ack: 2 }),
        backend_seen: None,
    }
}

pub(crate) fn entry(elapsed_ms: u32, changes: Vec<SessionChange>) -> Vec<u8> {
    let batches = vec![codec::encode(&ChangeBatch { changes })];
    codec::encode(&ShardEntry { elapsed_ms, batches })
}

fn shard() -> Shard {
    Shard::new()
}

#[derive(Default)]
struct RecordingSink(Mutex<Vec<String>>);

impl SessionSink for RecordingSink {
    fn created(&self, r: &SessionRecord) {
        self.0.lock().unwrap().push(format!("created {}", r.incarnation.stamp));
    }
    fn updated(&self, u: &SessionUpdate) {
        self.0.lock().unwrap().push(format!("updated {}", u.incarnation.stamp));
    }
    fn expired(&self, _: &FlowKey, i: &Incarnation) {
        self.0.lock().unwrap().push(format!("expired {}", i.stamp));
    }
    fn installed(&self, _: ShardId, _: &[SessionRecord]) {}
    fn duplicate_found(&self, _first: &SessionRecord) {}
    fn find(&self, _: &FlowKey) -> SessionLookup {
        SessionLookup::NotFound
    }
}

#[test]
fn late_changes_to_older_incarnation_are_ignored() {
    let (mut shard, sink) = (shard(), RecordingSink::default());
    let changes = vec![
        SessionChange::Create(record(1, 5, 0)),
        SessionChange::Create(record(1, 9, 0)),
        SessionChange::Create(record(1, 5, 0)),
        SessionChange::Update(update(1, 5, 2, 0, SessionFlags::RESET)),
        SessionChange::Expire {
            key: key(1),
            incarnation: record(1, 5, 0).incarnation,
            last_seen_ms: 1 << 40,
        },
    ];
    shard.apply(&entry(0, changes), Some(&sink)).unwrap();
    let kept = shard.find(&key(1)).unwrap();
    assert_eq!((kept.incarnation.stamp, kept.flags.closing()), (9, false));
    // A late `Create` passes the stored session to the sink, so that its sender learns of the newer session.
    assert_eq!(*sink.0.lock().unwrap(), ["created 5", "created 9", "created 9"]);
}

/// A director that has no quorum and is short of memory for sessions frees half-open sessions, even replicated ones.
/// The sink therefore needs the full record again when a session becomes established.
#[test]
fn newly_established_session_is_sent_to_sink_in_full() {
    let (mut shard, sink) = (shard(), RecordingSink::default());
    let half_open = |n| {
        let mut record = record(n, 5, 0);
        record.flags = SessionFlags::CLIENT_OPENED;
        SessionChange::Create(record)
    };
    let notifications = |shard: &mut Shard, n, flags| {
        let established = SessionChange::Update(update(n, 5, 2, 0, flags));
        shard.apply(&entry(0, vec![established]), Some(&sink)).unwrap();
        std::mem::take(&mut *sink.0.lock().unwrap())
    };
    shard.apply(&entry(0, vec![half_open(1), half_open(2)]), None).unwrap();
    let established = SessionFlags::ESTABLISHED;
    assert_eq!(notifications(&mut shard, 1, SessionFlags::BACKEND_ANSWERED), ["updated 5"]);
    assert_eq!(notifications(&mut shard, 1, established), ["updated 5", "created 5"]);
    assert_eq!(
        notifications(&mut shard, 1, established),
        ["updated 5"],
        "the full session is sent only once"
    );
    let closed = established.with(SessionFlags::RESET);
    assert_eq!(
        notifications(&mut shard, 2, closed),
        ["updated 5"],
        "a closed session is not sent in full"
    );
}

#[test]
fn negative_control_applies_changes_to_wrong_incarnation() {
    let mut shard = shard();
    shard.set_without_incarnations();
    let late = update(1, 5, 2, 0, SessionFlags::RESET);
    let changes = vec![SessionChange::Create(record(1, 9, 0)), SessionChange::Update(late)];
    shard.apply(&entry(0, changes), None).unwrap();
    assert!(shard.find(&key(1)).unwrap().flags.closing());
    // A newer session is also mistaken for the stored one.
    shard.apply(&entry(0, vec![SessionChange::Create(record(1, 11, 0))]), None).unwrap();
    assert_eq!(shard.find(&key(1)).unwrap().incarnation.stamp, 9);
}

#[test]
fn half_open_duplicate_does_not_replace_established_session() {
    // The client retransmits its SYN, and the router now sends it to director 2. That director opens a duplicate
    // session with a newer stamp.
    let mut duplicate = record(1, 9, 0);
    duplicate.incarnation.creator = DirectorId(2);
    duplicate.flags = SessionFlags::CLIENT_OPENED;
    let established = || SessionChange::Create(record(1, 5, 0));
    let half_open = || SessionChange::Create(duplicate.clone());
    for changes in [vec![established(), half_open()], vec![half_open(), established()]] {
        let mut shard = shard();
        shard.apply(&entry(0, changes), None).unwrap();
        assert_eq!(shard.find(&key(1)).unwrap().incarnation.stamp, 5);
        // A new connection of the client has another initial sequence number.
        let mut next = duplicate.clone();
        next.incarnation.isn = 8;
        shard.apply(&entry(0, vec![SessionChange::Create(next)]), None).unwrap();
        assert_eq!(shard.find(&key(1)).unwrap().incarnation.isn, 8);
    }
    // The established session wins even after it has closed, because the client will not complete another handshake.
    let mut closed = record(1, 5, 0);
    closed.flags = closed.flags.with(SessionFlags::RESET);
    let mut shard = shard();
    shard.apply(&entry(0, vec![SessionChange::Create(closed), half_open()]), None).unwrap();
    assert_eq!(shard.find(&key(1)).unwrap().incarnation.stamp, 5);
}

#[test]
fn older_half_open_duplicate_wins_in_any_order() {
    let older = SessionRecord { flags: SessionFlags::CLIENT_OPENED, ..record(1, 5, 0) };
    let mut newer = SessionRecord { flags: SessionFlags::CLIENT_OPENED, ..record(1, 9, 0) };
    newer.incarnation.creator = DirectorId(2);
    for (first, second) in [(&older, &newer), (&newer, &older)] {
        let mut shard = shard();
        let creates = [first, second].map(|record| SessionChange::Create(record.clone()));
        shard.apply(&entry(0, creates.to_vec()), None).unwrap();
        assert_eq!(shard.find(&key(1)).unwrap().incarnation, older.incarnation);
    }
}

#[test]
fn late_create_does_not_restore_closed_session() {
    let mut shard = shard();
    let late = || SessionChange::Create(record(1, 5, 0));
    let close = SessionChange::Update(update(1, 5, 1, 0, SessionFlags::RESET));
    let expire = || SessionChange::Expire {
        key: key(1),
        incarnation: record(1, 5, 0).incarnation,
        last_seen_ms: 1 << 40,
    };
    shard.apply(&entry(1_000, vec![late(), close, expire(), late()]), None).unwrap();
    assert!(shard.is_empty());
    // A tombstone (the marker of an expired, closed session) blocked the late `Create`. A replica that is loaded from
    // the shard's stored records has the tombstone too.
    let mut other = Shard::load(shard.image()).unwrap();
    other.apply(&entry(CLOSE_LINGER_MS, vec![late()]), None).unwrap();
    assert!(other.is_empty());
    // A director that still sees packets may re-create the session, because its record has the closing flags.
    let mut cancel = record(1, 5, 0);
    cancel.flags = cancel.flags.with(SessionFlags::RESET);
    shard.apply(&entry(0, vec![SessionChange::Create(cancel)]), None).unwrap();
    assert_eq!(shard.len(), 1);
    // The client's next connection from the same port is another session.
    let next = SessionChange::Create(record(1, 9, 0));
    other.apply(&entry(0, vec![next, late()]), None).unwrap();
    assert_eq!(other.find(&key(1)).unwrap().incarnation.stamp, 9);
    // A session that expired while idle has no tombstone, so a live director can re-create it.
    let mut idle = Shard::new();
    idle.apply(&entry(0, vec![late(), expire(), late()]), None).unwrap();
    assert_eq!(idle.len(), 1);
}

#[test]
fn tombstones_expire() {
    let mut shard = shard();
    let mut closed = record(1, 5, 0);
    closed.flags = closed.flags.with(SessionFlags::RESET);
    let expire = SessionChange::Expire {
        key: key(1),
        incarnation: closed.incarnation,
        last_seen_ms: 1 << 40,
    };
    shard.apply(&entry(0, vec![SessionChange::Create(closed), expire]), None).unwrap();
    let has_tombstones = |dirty: &Dirty, present: bool| {
        dirty.records.iter().any(|(k, v)| k.first() == Some(&b't') && v.is_some() == present)
    };
    assert!(has_tombstones(&shard.take_dirty(), true));
    shard.apply(&entry(32_000, vec![]), None).unwrap();
    assert!(has_tombstones(&shard.take_dirty(), false));
    assert_eq!(shard.image().len(), 1, "only the clock record remains");
}

#[test]
fn later_report_replaces_whole_direction_state() {
    let mut shard = shard();
    shard.apply(&entry(1_000, vec![SessionChange::Create(record(1, 5, 100))]), None).unwrap();
    let older = SessionChange::Update(update(1, 5, 1, 200, SessionFlags::CLIENT_FIN));
    shard.apply(&entry(0, vec![older]), None).unwrap();
    let kept = shard.find(&key(1)).unwrap();
    assert_eq!((kept.client.seq, kept.client.age_ms), (1, 100), "an older report is ignored");
    assert!(kept.flags.has(SessionFlags::CLIENT_FIN), "the flags of an older report are merged");
    let newer = SessionChange::Update(update(1, 5, 2, 50, SessionFlags::default()));
    shard.apply(&entry(0, vec![newer]), None).unwrap();
    let kept = shard.find(&key(1)).unwrap();
    assert_eq!((kept.client.seq, kept.client.age_ms), (150, 50));
    assert_eq!(kept.owner, DirectorId(2), "the director that forwards the client becomes owner");
    // The shard's clock advances in steps, so two reports from one handshake can have the same time.
    let mut at_once = update(1, 5, 2, 50, SessionFlags::default());
    at_once.client.as_mut().unwrap().ack = 77;
    shard.apply(&entry(0, vec![SessionChange::Update(at_once)]), None).unwrap();
    assert_eq!(shard.find(&key(1)).unwrap().client.ack, 77, "the later report wins a tie");
}

/// During a planned change, a session can be proposed before its backend has answered.
#[test]
fn delayed_report_without_numbers_does_not_hide_known_numbers() {
    let unseen = DirectionState { age_ms: 0, seq: 0, ack: 0 };
    let early = SessionRecord { backend_seen: unseen, ..record(1, 5, 0) };
    for reports in [[early.clone(), record(1, 5, 20)], [record(1, 5, 20), early]] {
        let mut shard = shard();
        shard.apply(&entry(0, reports.map(SessionChange::Create).into()), None).unwrap();
        let kept = shard.find(&key(1)).unwrap().backend_seen;
        assert_eq!(kept, DirectionState { age_ms: 0, seq: 1, ack: 1 });
    }
}

#[test]
fn refresh_cancels_a_proposed_expiry() {
    let (mut shard, sink) = (shard(), RecordingSink::default());
    shard.apply(&entry(0, vec![SessionChange::Create(record(1, 5, 0))]), Some(&sink)).unwrap();
    let expire = SessionChange::Expire {
        key: key(1),
        incarnation: record(1, 5, 0).incarnation,
        last_seen_ms: 0,
    };
    let refresh = SessionChange::Update(update(1, 5, 1, 0, SessionFlags::default()));
    shard.apply(&entry(10, vec![refresh, expire.clone()]), Some(&sink)).unwrap();
    assert_eq!(shard.len(), 1);
    let late = SessionChange::Expire {
        key: key(1),
        incarnation: record(1, 5, 0).incarnation,
        last_seen_ms: 10,
    };
    shard.apply(&entry(0, vec![late]), Some(&sink)).unwrap();
    assert!(shard.is_empty());
    assert_eq!(sink.0.lock().unwrap().last().unwrap(), "expired 5");
}

/// How long an open session from [`record`] may go without a report. This is the sum of the idle timeout, the delay
/// with which an owner may report a packet (a quarter of the timeout), and the time to detect an owner's death.
const MAX_UNREPORTED_MS: u32 = 60_000 + 15_000 + 2_000;

const ALIVE: OwnerStatus = OwnerStatus { incarnation: 0, down: false };

/// Returns the number of sessions that the leader finds due for expiry in one step.
fn due(expiry: &mut Expiry, shard: &Shard, now_ms: u64, owner: OwnerStatus) -> usize {
    expiry.step(shard, now_ms, &|_| owner).len()
}

#[test]
fn closed_and_idle_sessions_become_due_for_expiry() {
    let mut shard = shard();
    let mut closed = record(2, 5, 0);
    closed.flags = closed.flags.with(SessionFlags::RESET);
    let changes = vec![SessionChange::Create(record(1, 5, 0)), SessionChange::Create(closed)];
    shard.apply(&entry(0, changes), None).unwrap();
    let due = |shard: &Shard| due(&mut Expiry::default(), shard, 10_000, ALIVE);
    assert_eq!(due(&shard), 0);
    shard.apply(&entry(CLOSE_LINGER_MS + 1, vec![]), None).unwrap();
    assert_eq!(due(&shard), 1, "only the closed session is due");
    shard.apply(&entry(MAX_UNREPORTED_MS - CLOSE_LINGER_MS - 1, vec![]), None).unwrap();
    assert_eq!(due(&shard), 1, "the owner may not have reported the last packet yet");
    shard.apply(&entry(1, vec![]), None).unwrap();
    assert_eq!(due(&shard), 2);
}

#[test]
fn half_open_session_expires_after_linger_plus_grace_period() {
    let mut shard = shard();
    let mut half_open = record(1, 5, 0);
    half_open.flags = SessionFlags::CLIENT_OPENED;
    half_open.idle_timeout_ms = 900_000;
    let limit = HALF_OPEN_LINGER_MS + HALF_OPEN_LINGER_MS / 4 + 2_000;
    shard.apply(&entry(0, vec![SessionChange::Create(half_open)]), None).unwrap();
    shard.apply(&entry(limit, vec![]), None).unwrap();
    assert_eq!(due(&mut Expiry::default(), &shard, 10_000, ALIVE), 0);
    shard.apply(&entry(1, vec![]), None).unwrap();
    assert_eq!(due(&mut Expiry::default(), &shard, 10_000, ALIVE), 1);
}

/// The owner saw a packet just before the idle timeout ended, and died before reporting the packet. The owner's death
/// is detected two seconds later.
#[test]
fn session_does_not_expire_before_owner_death_is_detected() {
    for end in [OwnerStatus { down: true, ..ALIVE }, OwnerStatus { incarnation: 1, ..ALIVE }] {
        let (mut shard, mut expiry) = (shard(), Expiry::default());
        shard.apply(&entry(0, vec![SessionChange::Create(record(1, 5, 0))]), None).unwrap();
        shard.apply(&entry(60_000 + 15_000 - 1, vec![]), None).unwrap();
        assert_eq!(due(&mut expiry, &shard, 10_000, ALIVE), 0);
        shard.apply(&entry(2_000, vec![]), None).unwrap();
        assert_eq!(due(&mut expiry, &shard, 20_000, end), 0);
        shard.apply(&entry(60_000, vec![]), None).unwrap();
        assert_eq!(
            due(&mut expiry, &shard, 30_000, end),
            0,
            "idle time counts from the owner's death"
        );
    }
}

/// The owner may have seen unreported packets until its death.
#[test]
fn idle_time_counts_from_owner_failure() {
    let mut shard = shard();
    shard.apply(&entry(0, vec![SessionChange::Create(record(1, 5, 0))]), None).unwrap();
    let mut expiry = Expiry::default();
    shard.apply(&entry(59_000, vec![]), None).unwrap();
    assert_eq!(due(&mut expiry, &shard, 10_000, ALIVE), 0);
    let dead = OwnerStatus { down: true, ..ALIVE };
    assert_eq!(due(&mut expiry, &shard, 20_000, dead), 0);
    // The leader allows one more refresh period, because another director may have taken the session over and would
    // report the failover only with its next refresh.
    shard.apply(&entry(MAX_UNREPORTED_MS, vec![]), None).unwrap();
    assert_eq!(due(&mut expiry, &shard, 30_000, dead), 0);
    shard.apply(&entry(1, vec![]), None).unwrap();
    assert_eq!(due(&mut expiry, &shard, 40_000, dead), 1);
    assert_eq!(
        due(&mut Expiry::default(), &shard, 40_000, dead),
        0,
        "a new leader counts idle time from the start of its leadership"
    );
}

/// Another director may have taken the session over, received the client's packets and died before reporting them. With
/// direct server return (DSR), the backend's replies bypass the directors, so they cannot probe the backend to find out
/// whether the connection is alive.
#[test]
fn dsr_idle_time_counts_from_last_failure_of_any_director() {
    for (mode, kept) in [(ForwardingMode::FullNat, 0), (ForwardingMode::DsrTunnel, 1)] {
        let (mut shard, mut expiry) = (shard(), Expiry::default());
        let session = SessionRecord { mode, ..record(1, 5, 0) };
        shard.apply(&entry(0, vec![SessionChange::Create(session)]), None).unwrap();
        let mut due = |shard: &Shard, now_ms: u64, incarnation: u64| {
            let other = (DirectorId(2), OwnerStatus { incarnation, ..ALIVE });
            expiry.observe_members(shard, [(DirectorId(1), ALIVE), other].into_iter());
            due(&mut expiry, shard, now_ms, ALIVE)
        };
        assert_eq!(due(&shard, 10_000, 0), 0);
        shard.apply(&entry(MAX_UNREPORTED_MS - 1, vec![]), None).unwrap();
        assert_eq!(due(&shard, 20_000, 1), 0);
        shard.apply(&entry(MAX_UNREPORTED_MS, vec![]), None).unwrap();
        assert_eq!(due(&shard, 30_000, 1), 1 - kept, "{mode:?}");
        shard.apply(&entry(1, vec![]), None).unwrap();
        assert_eq!(due(&shard, 40_000, 1), 1, "{mode:?}");
    }
}

#[test]
fn connections_do_not_expire_while_every_serving_director_is_down() {
    use holdfast_schema::cluster::MemberState::{Active, Drained};
    for (others, is_down, expired) in [(Drained, true, 0), (Active, true, 1), (Drained, false, 1)] {
        let mut cluster = crate::control::tests::Cluster::of(3).record.cluster;
        for member in cluster.members.values_mut() {
            (member.state, member.down) =
                if member.id == DirectorId(3) { (Active, is_down) } else { (others, false) };
        }
        let (mut shard, mut expiry) = (shard(), Expiry::default());
        shard.apply(&entry(0, vec![SessionChange::Create(record(1, 5, 0))]), None).unwrap();
        shard.apply(&entry(MAX_UNREPORTED_MS + 1, vec![]), None).unwrap();
        expiry.observe_service(&shard, &cluster);
        assert_eq!(due(&mut expiry, &shard, 10_000, ALIVE), expired);
        shard.apply(&entry(MAX_UNREPORTED_MS + 1, vec![]), None).unwrap();
        assert_eq!(due(&mut expiry, &shard, 20_000, ALIVE), 1);
    }
}

/// An owner may restart before it is declared down. The restart still loses the activity that it had not reported.
#[test]
fn idle_time_counts_from_owner_restart() {
    let mut shard = shard();
    shard.apply(&entry(0, vec![SessionChange::Create(record(1, 5, 0))]), None).unwrap();
    let mut expiry = Expiry::default();
    shard.apply(&entry(59_000, vec![]), None).unwrap();
    assert_eq!(due(&mut expiry, &shard, 10_000, ALIVE), 0);
    let restarted = OwnerStatus { incarnation: 1, ..ALIVE };
    assert_eq!(due(&mut expiry, &shard, 20_000, restarted), 0);
    shard.apply(&entry(MAX_UNREPORTED_MS, vec![]), None).unwrap();
    assert_eq!(due(&mut expiry, &shard, 30_000, restarted), 0);
    let mut later = record(2, 5, MAX_UNREPORTED_MS + 1);
    later.incarnation.counter |= 1 << 32;
    shard.apply(&entry(1, vec![SessionChange::Create(later)]), None).unwrap();
    assert_eq!(
        due(&mut expiry, &shard, 40_000, restarted),
        2,
        "a session created after the restart expires too"
    );
    let new_leader = &mut Expiry::default();
    assert_eq!(
        due(new_leader, &shard, 40_000, restarted),
        1,
        "a new leader expires only the session created after the restart"
    );
}

/// Two directors each saw one FIN. The second director reports its FIN more than one linger period after seeing it.
#[test]
fn linger_begins_when_both_fins_are_applied() {
    let mut shard = shard();
    let fin = |from, age_ms, flags| SessionChange::Update(update(1, 5, from, age_ms, flags));
    let first = fin(1, 0, SessionFlags::CLIENT_FIN);
    shard.apply(&entry(0, vec![SessionChange::Create(record(1, 5, 0)), first]), None).unwrap();
    let late = 2 * CLOSE_LINGER_MS;
    let second = || fin(2, late - 1, SessionFlags::BACKEND_FIN);
    shard.apply(&entry(late, vec![second()]), None).unwrap();
    let due = |shard: &Shard| due(&mut Expiry::default(), shard, 10_000, ALIVE);
    shard.apply(&entry(CLOSE_LINGER_MS, vec![second()]), None).unwrap();
    assert_eq!(due(&shard), 0);
    shard.apply(&entry(1, vec![]), None).unwrap();
    assert_eq!(due(&shard), 1, "a repeated report does not restart the linger");
}

#[test]
fn shard_clock_follows_leader_clock_in_capped_steps() {
    let mut expiry = Expiry::default();
    assert_eq!(expiry.elapsed(5_000), 0, "a new leader does not advance the clock at first");
    assert_eq!(expiry.elapsed(5_300), 300);
    assert_eq!(expiry.elapsed(90_000), MAX_CLOCK_STEP_MS);
    assert!(!expiry.clock_due(95_000, &shard()), "an empty shard needs no clock");
}

#[test]
fn full_shard_drops_and_counts_new_sessions() {
    let mut shard = Shard { max_sessions: 1, ..shard() };
    let changes =
        vec![SessionChange::Create(record(1, 5, 0)), SessionChange::Create(record(2, 5, 0))];
    let done = shard.apply(&entry(0, changes), None).unwrap();
    assert_eq!((done.changes, done.full, shard.len()), (2, 1, 1));
}

#[test]
fn an_entry_that_does_not_decode_changes_nothing() {
    let mut shard = shard();
    let good =
        codec::encode(&ChangeBatch { changes: vec![SessionChange::Create(record(1, 5, 0))] });
    let batches = vec![good, vec![1, 2, 3]];
    let bad = codec::encode(&ShardEntry { elapsed_ms: 50, batches });
    assert!(shard.apply(&bad, None).is_err());
    assert_eq!((shard.len(), shard.clock_ms()), (0, 0));
}

#[test]
fn frozen_records_ignore_later_changes() {
    let mut shard = shard();
    let create = |n| SessionChange::Create(record(n, 5, 0));
    shard.apply(&entry(0, (0..300).map(create).collect()), None).unwrap();
    let (before, frozen) = (shard.image(), shard.freeze());
    let incarnation = record(200, 5, 0).incarnation;
    let changes = vec![
        create(300),
        SessionChange::Update(update(1, 5, 2, 0, SessionFlags::RESET)),
        SessionChange::Expire { key: key(200), incarnation, last_seen_ms: 0 },
    ];
    shard.apply(&entry(10, changes), None).unwrap();
    assert!(shard.image() != before && frozen.eq(before));
}

fn any_change() -> impl Strategy<Value = SessionChange> {
    let create = (0..4u16, 1..4u64, 0..500u32)
        .prop_map(|(n, stamp, age)| SessionChange::Create(record(n, stamp, age)));
    let updates =
        (0..4u16, 1..4u64, 1..4u32, 0..500u32, 0..128u16).prop_map(|(n, s, from, age, f)| {
            SessionChange::Update(update(n, s, from, age, SessionFlags(f)))
        });
    let expire = (0..4u16, 1..4u64, 0..2_000u64).prop_map(|(n, stamp, last_seen_ms)| {
        let incarnation = record(n, stamp, 0).incarnation;
        SessionChange::Expire { key: key(n), incarnation, last_seen_ms }
    });
    prop_oneof![create, updates, expire]
}

type Records = Vec<(Vec<u8>, Vec<u8>)>;

fn state(shard: &Shard) -> (u64, Records) {
    let mut image = shard.image();
    image.sort();
    (shard.clock_ms(), image)
}

proptest! {
    /// Two replicas that apply the same log reach the same state, regardless of the content, order and repetition of
    /// the proposals. A replica that is built from a snapshot and the rest of the log reaches that state too.
    #[test]
    fn replicas_with_same_log_reach_same_state(log in prop::collection::vec((0..300u32, prop::collection::vec(any_change(), 0..6)), 1..20), cut in 0..20usize) {
        let (mut one, mut two) = (shard(), shard());
        let cut = cut.min(log.len());
        let mut late = None;
        let mut checkpoint = std::collections::BTreeMap::new();
        for (i, (elapsed, changes)) in log.iter().enumerate() {
            if i == cut {
                late = Some(Shard::load(one.image()).unwrap());
            }
            let entry = entry(*elapsed, changes.clone());
            one.apply(&entry, None).unwrap();
            two.apply(&entry, None).unwrap();
            if let Some(late) = &mut late {
                late.apply(&entry, None).unwrap();
            }
            if i % 3 == 0 {
                let dirty = two.take_dirty();
                for (key, value) in dirty.records {
                    match value {
                        Some(value) => checkpoint.insert(key, value),
                        None => checkpoint.remove(&key),
                    };
                }
            }
        }
        prop_assert_eq!(state(&one), state(&two));
        if let Some(late) = late {
            prop_assert_eq!(state(&late), state(&one));
        }
        for (key, value) in two.take_dirty().records {
            match value {
                Some(value) => checkpoint.insert(key, value),
                None => checkpoint.remove(&key),
            };
        }
        prop_assert_eq!(state(&Shard::load(checkpoint).unwrap()), state(&one));
    }

    /// Applying a change twice has the same effect as applying it once, except for the session's `generation`.
    #[test]
    fn applying_change_twice_equals_applying_it_once(change in any_change(), before in prop::collection::vec(any_change(), 0..8)) {
        let (mut once, mut twice) = (shard(), shard());
        for shard in [&mut once, &mut twice] {
            shard.apply(&entry(1_000, before.clone()), None).unwrap();
        }
        once.apply(&entry(0, vec![change.clone()]), None).unwrap();
        twice.apply(&entry(0, vec![change.clone(), change]), None).unwrap();
        let neutral = |shard: &Shard| {
            let mut all = shard.records();
            for r in all.iter_mut() { r.generation = 0; }
            all.sort_by_key(|r| r.key);
            all
        };
        prop_assert_eq!(neutral(&once), neutral(&twice));
    }
}
