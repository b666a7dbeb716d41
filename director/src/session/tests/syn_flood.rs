//! Tests that during a SYN flood new sessions find room, and that clients that complete their handshake in time keep
//! their sessions.

use holdfast_schema::session::SessionSink;

use super::*;

/// The number of sessions that are opened during one client's handshake, which lasts 100 ms in a flood of 10,000 SYNs
/// per second.
const ROUND_TRIP: u32 = 1_000;

const HALF_OPEN: u32 = 16_384;

/// Opens `sessions` sessions, ten per millisecond. Every hundredth belongs to a real client, which completes its
/// handshake after one round trip. Returns the number of real clients, and how many of them lost their session.
fn flood(table: &SessionTable, sessions: u32, ports: impl Fn(u32) -> u32) -> (u32, u32) {
    let worker = table.slab.epochs.register();
    let mut clients = std::collections::VecDeque::new();
    let mut lost = (0, 0);
    for n in 0..sessions {
        let now_ms = 1_000 + u64::from(n / 10);
        let slot = table
            .opener()
            .open(new_session(n, ports(n), OPENED), now_ms)
            .expect("the table has room for a new session");
        if n % 100 == 0 {
            clients.push_back((n, slot));
        }
        if clients.front().is_some_and(|(flow, _)| n >= flow + ROUND_TRIP) {
            let (flow, slot) = clients.pop_front().unwrap();
            lost.0 += 1;
            match table.verify(slot, Side::Client, &key(flow)) {
                Some(session) => session.set_flags(established()),
                None => lost.1 += 1,
            }
        }
        while table.duplicates().next_reset().is_some() {}
        worker.quiescent();
    }
    lost
}

/// Invariant: A SYN flood does not lock out a client that answers in time.
#[test]
fn real_clients_survive_a_syn_flood() {
    let table = SessionTable::seeded(4 * HALF_OPEN, HALF_OPEN, ME, 1, 1);
    let (clients, lost) = flood(&table, 60_000, |n| n % 400_000);
    assert!(lost * 100 <= clients, "{lost} of {clients} real clients lost their session");
    let stats = table.stats();
    assert!(stats.half_open <= HALF_OPEN && stats.half_open_full == 0, "{stats:?}");
    assert!(stats.half_open_evicted >= u64::from(60_000 - HALF_OPEN - clients - 20), "{stats:?}");
}

#[test]
fn flood_leaves_the_last_slots_to_established_sessions() {
    let table = SessionTable::seeded(1_024, 256, ME, 1, 1);
    let worker = table.slab.epochs.register();
    for n in 0..1_400 {
        let flags = if n < 896 { established() } else { OPENED };
        table
            .opener()
            .open(new_session(n, n, flags), 0)
            .expect("the table has room for a new session");
        while table.duplicates().next_reset().is_some() {}
        worker.quiescent();
        table.reclaim(64);
    }
    assert!(table.sessions() < 1_000, "{}", table.sessions());
}

#[test]
fn full_port_class_evicts_half_open_sessions() {
    let table = SessionTable::seeded(4 * HALF_OPEN, HALF_OPEN, ME, 1, 1);
    let worker = table.slab.epochs.register();
    // All sessions use one port class, in which 252 of the 1,008 ports may be half-open.
    for n in 0..900 {
        let slot = table
            .opener()
            .open(new_session(n, 64 * n, OPENED), u64::from(n))
            .expect("the table has room for a new session");
        assert!(table.verify(slot, Side::Client, &key(n)).is_some());
        worker.quiescent();
    }
    assert_eq!((table.stats().half_open, table.stats().half_open_evicted), (252, 900 - 252));
    let reset = table
        .duplicates()
        .next_reset()
        .expect("a reset is queued for the evicted session's backend");
    assert_eq!(reset.seq, 8);
}

/// The client may have completed the handshake of a reopened session through another director.
#[test]
fn evicting_reopened_session_does_not_reset_backend() {
    let table = SessionTable::seeded(64, 1, ME, 1, 1);
    let _worker = table.slab.epochs.register();
    let remote = record(1, 1, 5_000, established());
    table.created(&remote);
    let (old, _) = lookup_slot(&table, &key(1)).unwrap();
    table.opener().reopen(old, remote.backend, remote.mode, 0x8000_0000, 1_000, 60).unwrap();
    table.opener().open(new_session(2, 2, OPENED), 70).unwrap();
    assert_eq!(lookup_slot(&table, &key(1)), None);
    assert!(table.duplicates().next_reset().is_none());
    table.opener().open(new_session(3, 3, OPENED), 80).unwrap();
    assert_eq!(table.duplicates().next_reset().map(|reset| reset.reply), Some(reply(2)));
}

/// With DNAT and direct server return, all clients behind one shared address fall into a few port classes.
#[test]
fn half_open_dnat_sessions_are_not_limited_per_port_class() {
    let table = SessionTable::seeded(4 * HALF_OPEN, HALF_OPEN, ME, 1, 1);
    for n in 0..900 {
        let new = NewSession { mode: ForwardingMode::Dnat, ..new_session(n, 64 * n, OPENED) };
        table.opener().open(new, u64::from(n)).expect("the table has room for a new session");
    }
    assert_eq!((table.stats().half_open, table.stats().half_open_evicted), (900, 0));
}

/// A flush replicates all sessions at once, before a director drains or stops.
#[test]
fn flush_does_not_wait_for_half_open_sessions_during_flood() {
    let table = SessionTable::seeded(4 * HALF_OPEN, HALF_OPEN, ME, 1, 1);
    table.tick(1_000);
    table.opener().open(new_session(0, 0, established()), 1_000).unwrap();
    table.opener().open(new_session(1, 1, OPENED), 1_000).unwrap();
    assert_eq!((table.flush().unreplicated(), table.flush().unreplicated_before(2_000)), (2, 2));
    for n in 2..8_000 {
        table.opener().open(new_session(n, n, OPENED), 1_000).unwrap();
    }
    assert!(table.half_open().is_flooded());
    let copy = record(9_000, 9_000, 5, OPENED.with(SessionFlags::BACKEND_ANSWERED));
    table.remote().install(&copy, 1_000).unwrap();
    assert_eq!((table.flush().unreplicated(), table.flush().unreplicated_before(2_000)), (1, 1));
    let resynced = |now_ms| {
        let mut count = 0;
        super::super::YoungScan::default().step(&table, now_ms, 1 << 20, 1 << 20, |_| count += 1);
        count
    };
    assert!(resynced(1_999) > 4_096);
    assert_eq!(resynced(2_000), 1, "a resync omits the sessions that have stayed half-open");
}

#[test]
fn flush_waits_for_cookie_sessions_during_flood() {
    let table = SessionTable::seeded(64, 4, ME, 1, 1);
    let answered = new_session(0, 0, OPENED.with(SessionFlags::BACKEND_ANSWERED));
    let cookie = Some(crate::syn_cookie::Cookie::default());
    table.opener().open(NewSession { cookie, ..answered }, 1_000).unwrap();
    for n in 1..10 {
        table.opener().open(new_session(n, n, OPENED), 1_000).unwrap();
    }
    assert!(table.half_open().is_flooded());
    assert_eq!((table.flush().unreplicated(), table.flush().unreplicated_before(2_000)), (1, 1));
}

/// A client repeats a lost ACK after one second, so its half-open session must survive that long. The flood in this
/// test fills the pool in three seconds.
#[test]
fn session_outlasts_the_retransmission_of_its_ack() {
    let table = SessionTable::seeded(12_000, 3_000, ME, 1, 1);
    for n in 0..20_000 {
        table.tick(u64::from(n));
        table.opener().open(new_session(n, n, OPENED), u64::from(n)).unwrap();
        table.reclaim(64);
        assert!(lookup_slot(&table, &key(n.saturating_sub(1_100))).is_some(), "session {n}");
    }
}
