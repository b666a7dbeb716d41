//! Runs the thread that empties the queues of the workers. This thread handles the workers' queries about unknown
//! sessions, and registers the new sessions that the workers' own commits and updates do not cover. A query wakes the thread, because a packet is waiting for
//! the answer. The thread finds new sessions by polling. After a short time without new sessions, it becomes *dormant*:
//! it wakes only for the heartbeats to the witnesses, and for the next new session.
//!
//! If a witness may have missed registrations, a *full resync* scans the session table and sends all young sessions
//! again.
//!
//! The thread also probes the peers, to find the witnesses that can acknowledge the workers' commits.

use std::sync::Arc;
use std::time::{Duration, Instant};

use holdfast_director::core::Count;
use holdfast_director::session::{SessionTable, YoungScan};
use holdfast_node_cluster::{Node, Shutdown};
use holdfast_node_os::clock::mono_ms;
use holdfast_schema::cluster::{DirectorId, Member};
use holdfast_schema::session::SessionRecord;
use holdfast_state_store::RegistrarHandle;
use holdfast_state_store::witness::{HEARTBEAT_MS, Surroundings};

use super::Sessions;
use super::misses::{Event, Misses};
use crate::forward::Forwarder;

/// The polling interval while work accumulates. Otherwise the interval doubles up to `IDLE_INTERVAL`, which equals the
/// interval between two batches of registrations.
const BUSY_INTERVAL: Duration = Duration::from_micros(500);
const IDLE_INTERVAL: Duration = Duration::from_millis(2);

/// The time without work after which the thread becomes dormant, in milliseconds.
const DORMANT_AFTER_MS: u64 = 100;

/// How long `opens_sessions` of the forwarder stays true after a new session, in milliseconds.
const OPENING_MS: u64 = 4_000;

/// The maximum numbers of queries and of new sessions that one poll takes from the queues. The limits prevent either
/// kind of work from starving the other.
const MAX_QUERIES: usize = 256;
const MAX_NEW_SESSIONS: usize = 512;

/// A poll that finds this many new sessions shortens the polling interval, so that the next poll can take all new
/// sessions. With fewer sessions, an earlier poll would only cost a wake-up, because no batch is due yet.
const BUSY_SESSIONS: usize = MAX_NEW_SESSIONS / 16;

/// The number of session table slots visited per poll during a full resync.
const RESYNC_SLOTS: usize = 2_048;

/// The shortest and the longest regular interval between probes. [`HEARTBEAT_MS`] lies in between, so that a dormant
/// thread wakes once for both.
const PROBE_INTERVAL: [Duration; 2] = [Duration::from_millis(80), Duration::from_millis(100)];

/// The facts about the peers that the store lacks.
fn surroundings(node: &Node, suspects: &[DirectorId]) -> Surroundings {
    let cluster = node.cluster();
    let epoch = cluster.as_ref().map_or(0, |cluster| cluster.membership_epoch);
    let has_copies = |member: &Member| {
        node.summaries.get(member.id).is_some_and(|summary| summary.has_copies(member, epoch))
    };
    let members = cluster.iter().flat_map(|cluster| cluster.members.values());
    Surroundings {
        second_copy: node.spec.second_copy,
        suspects: suspects.to_vec(),
        unconfirmed: members.filter(|member| !has_copies(member)).map(|member| member.id).collect(),
        ..Surroundings::default()
    }
}

/// Runs until the daemon stops.
pub fn run(sessions: &Sessions, misses: &Misses) {
    let (node, Some(forwarder)) = (&sessions.node, sessions.forwarder.get()) else { return };
    let table = forwarder.sessions().clone();
    forwarder.on_queries().set_unpark();
    table.hooks.reregistration.set_unpark();
    let mut registration = Registration::default();
    let (mut more, mut pause) = (false, BUSY_INTERVAL);
    let (mut dormant, mut worked_ms) = (false, mono_ms());
    let (mut opened, mut opened_ms) = (0, 0);
    if let Some(link) = node.store.open_commit_link(node.spec.workers) {
        forwarder.set_commit_link(link);
    }
    let [mut probes_from, mut probes_by] = [Instant::now(); 2];
    let mut suspects = Arc::default();
    while !node.has_begun(Shutdown::Stopping) {
        if !more {
            std::thread::park_timeout(
                pause.min(probes_by.saturating_duration_since(Instant::now())),
            );
        }
        // A director that the LAN has just lost is probed at once, because new connections may be waiting for it.
        let lost = node.summaries.lost_on_lan.load_full();
        if Instant::now() >= probes_from || lost != suspects {
            suspects = lost;
            let due = node.store.protect(surroundings(node, &suspects));
            let interval = due.map_or(PROBE_INTERVAL, |due| [due; 2]);
            [probes_from, probes_by] = interval.map(|after| Instant::now() + after);
        }
        let mut queries = Vec::new();
        more = forwarder.take_queries(MAX_QUERIES, |worker, query| queries.push((worker, query)));
        let registrar = node.store.registrar();
        let is_busy = registrar.as_ref().is_some_and(|r| registration.poll(forwarder, &table, r));
        // A query may commit a SYN cookie to a session, and must not overtake that session's registration. Queries are
        // therefore sent after the registrations above.
        if !queries.is_empty() {
            misses.send(Event::Queries(queries));
        }
        let now_ms = mono_ms();
        if more || registration.has_new_sessions {
            worked_ms = now_ms;
        }
        let was_dormant = std::mem::replace(&mut dormant, now_ms >= worked_ms + DORMANT_AFTER_MS);
        if dormant != was_dormant {
            forwarder.set_dormant(dormant);
        }
        if std::mem::replace(&mut opened, table.counters().opened()) != opened {
            opened_ms = now_ms;
        }
        if forwarder.set_opens_sessions(now_ms < worked_ms.max(opened_ms) + OPENING_MS) {
            node.notify();
        }
        pause = if is_busy || more {
            BUSY_INTERVAL
        } else if dormant && was_dormant && pause >= IDLE_INTERVAL {
            let due_ms = registrar.map_or(HEARTBEAT_MS, |registrar| registrar.heartbeats_in_ms());
            Duration::from_millis(due_ms).max(IDLE_INTERVAL)
        } else {
            IDLE_INTERVAL.min(pause * 2)
        };
    }
    misses.send(Event::Stop);
}

/// The progress of registering new sessions with their witnesses.
#[derive(Default)]
struct Registration {
    walk: Option<YoungScan>,
    records: Vec<SessionRecord>,
    lost: u64,
    is_sole: bool,
    /// Whether the last poll found sessions to register.
    has_new_sessions: bool,
}

impl Registration {
    /// Registers the queued sessions and advances a full resync. Returns whether the next poll should follow soon.
    fn poll(
        &mut self,
        forwarder: &Forwarder,
        table: &Arc<SessionTable>,
        registrar: &RegistrarHandle,
    ) -> bool {
        let now_ms = mono_ms();
        self.records.clear();
        let take = |slot| self.records.extend(table.registrations().young_record(slot, now_ms));
        let mut behind = forwarder.take_young(MAX_NEW_SESSIONS, take);
        loop {
            if self.records.len() >= 2 * MAX_NEW_SESSIONS {
                behind = true;
                break;
            }
            let Some(slot) = table.duplicates().next_reregistration() else { break };
            self.records.extend(table.registrations().young_record(slot, now_ms));
        }
        let any = !self.records.is_empty();
        let many = self.records.len() >= BUSY_SESSIONS;
        self.has_new_sessions = any;
        if any {
            registrar.set_flooded(table.half_open().is_flooded());
            registrar.on_opened(&self.records);
        }
        // Check whether the workers have dropped any registrations before sending anything to the witnesses. A witness
        // that missed a registration must not tell other directors that a session does not exist.
        let lost = forwarder.count(Count::RegistrationsDropped);
        // The workers of a sole director register nothing, until their tables name a second director.
        let is_sole = forwarder.tables().directors() == 1;
        let has_gained_peer = std::mem::replace(&mut self.is_sole, is_sole) && !is_sole;
        if lost != self.lost || has_gained_peer {
            self.lost = lost;
            registrar.on_sessions_dropped();
        }
        if registrar.begin_walk_if_due() {
            self.walk = Some(YoungScan::default());
        }
        self.continue_resync(table, registrar, now_ms);
        registrar.send(behind);
        many || behind || self.walk.is_some()
    }

    fn continue_resync(&mut self, table: &SessionTable, registrar: &RegistrarHandle, now_ms: u64) {
        let Some(walk) = &mut self.walk else { return };
        let Some(room) = registrar.walk_capacity() else {
            self.walk = None;
            return;
        };
        self.records.clear();
        let limit = room.min(MAX_NEW_SESSIONS);
        let complete =
            walk.step(table, now_ms, RESYNC_SLOTS, limit, |record| self.records.push(record));
        registrar.on_walked(&self.records, complete);
        if complete {
            self.walk = None;
        }
    }
}
