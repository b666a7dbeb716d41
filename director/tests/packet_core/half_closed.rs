//! Tests a client that closes its direction of a connection and then waits for a slow response. The tests use direct
//! server return, so the director sees only the client's packets.
//!
//! The store is the set of Raft groups that replicate sessions to all directors. The sweep is the periodic scan of the
//! session table, which frees ended sessions and proposes changes to the store.

use holdfast_director::session::{SweepPolicy, Sweeper};
use holdfast_schema::config::ListenerOptions;
use holdfast_schema::flow::Protocol;
use holdfast_schema::session::{ForwardingMode, SessionChange, SessionSink};

use super::dual_stack::{Case, write};
use super::support::MS;
use super::support::packet::{ACK, FIN, SYN};

const TCP: Protocol = Protocol::Tcp;
const IDLE_TIMEOUT_MS: u64 = 900_000;

fn director() -> Case {
    Case::new(ForwardingMode::DsrTunnel, (false, false), ListenerOptions::default())
}

fn send(case: &mut Case, tcp: (u8, u32, u32)) {
    case.lab.sent(&write(&case.to_vip(TCP, tcp, b"")));
}

fn half_close(case: &mut Case) {
    for tcp in [(SYN, 100, 0), (ACK, 101, 901), (FIN | ACK, 101, 901)] {
        send(case, tcp);
    }
}

/// Advances the time, and returns the changes that one pass of the sweep proposes.
fn sweep_after(case: &mut Case, ms: u64) -> Vec<SessionChange> {
    let (lab, mut out) = (&mut case.lab, Vec::new());
    lab.advance_ms(ms);
    let now_ms = lab.now_ns / MS;
    Sweeper::new(&lab.table).step(
        &lab.table,
        &lab.tables,
        now_ms,
        &SweepPolicy::STEADY,
        10_000,
        &mut out,
    );
    out.into_iter().map(|(_, change)| change).collect()
}

#[test]
fn half_closed_session_stays_for_the_idle_timeout() {
    let mut case = director();
    half_close(&mut case);
    assert_eq!(sweep_after(&mut case, IDLE_TIMEOUT_MS - 5_000), []);
    assert!(case.session(TCP).is_some());
    sweep_after(&mut case, 5_000);
    assert!(case.session(TCP).is_none());
}

#[test]
fn half_closed_session_is_kept_after_the_store_expires_it() {
    let (mut owner, mut other) = (director(), director());
    half_close(&mut owner);
    let record = owner.session(TCP).unwrap();
    sweep_after(&mut other, 0);
    other.lab.table.created(&record);
    sweep_after(&mut other, 61_000);
    other.lab.table.expired(&record.key, &record.incarnation);
    assert_eq!(sweep_after(&mut other, 600_000), []);
    send(&mut other, (ACK, 102, 2_349));
}

#[test]
fn half_closed_session_with_ongoing_reply_is_replicated() {
    let mut case = director();
    half_close(&mut case);
    let closed = case.session(TCP).unwrap();
    let mut proposed = Vec::new();
    for n in 1..80 {
        proposed.extend(sweep_after(&mut case, 100));
        send(&mut case, (ACK, 102, 901 + n * 1_448));
    }
    let Some(SessionChange::Create(record)) = proposed.first() else { panic!("{proposed:?}") };
    assert!(record.supersedes(&closed) && !record.flags.closing());
    assert_eq!(record.backend, closed.backend);
}

#[test]
fn session_stays_closing_when_client_acks_backend_fin() {
    let mut case = director();
    half_close(&mut case);
    sweep_after(&mut case, 10_000);
    send(&mut case, (ACK, 102, 902));
    assert!(case.session(TCP).unwrap().flags.closing());
}

#[test]
fn closed_sessions_are_evicted_from_a_half_full_table() {
    let mut case = director();
    case.lab.skip_counter_slot_checks();
    for port in 1..=6_000 {
        case.client.set_port(port);
        half_close(&mut case);
    }
    sweep_after(&mut case, 59_000);
    assert_eq!(case.lab.table.sessions(), 6_000);
    sweep_after(&mut case, 3_000);
    assert_eq!(case.lab.table.sessions(), case.lab.table.stats().capacity / 2 - 1);
}
