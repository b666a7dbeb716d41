//! The thread that empties the workers' queues. It handles queries about unknown sessions and registers new sessions
//! with their witnesses. A query wakes the thread, because a packet is waiting for the answer; new sessions are
//! polled for.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use holdfast_director::core::Count;
use holdfast_director::session::{SessionTable, YoungWalk};
use holdfast_schema::session::SessionRecord;
use holdfast_state_store::Registrar;

use super::misses::Misses;
use crate::clock::mono_ms;
use crate::forward::Forwarder;
use crate::node::Node;

/// Polling intervals in the absence of queries: `BUSY` after a poll that found work, rising to `IDLE` without work.
const BUSY: Duration = Duration::from_micros(500);
const IDLE: Duration = Duration::from_millis(2);

/// Maximum queries and new sessions taken per poll, so that neither kind starves the other.
const QUESTIONS: usize = 256;
const OPENED: usize = 512;

/// The number of slots visited per poll during a full resync.
const SLOTS: usize = 2_048;

/// Runs until the daemon stops.
pub fn run(node: &Arc<Node>, misses: &Misses) {
    let Some(forwarder) = node.forwarder.get() else { return };
    let table = forwarder.sessions().clone();
    let mut telling = Telling::default();
    let (mut more, mut pause) = (false, BUSY);
    while !node.stopping.load(Ordering::Relaxed) {
        if !more {
            forwarder.wait_for_questions(pause);
        }
        let ask = |worker, question| misses.ask(worker, question);
        more = forwarder.take_questions(QUESTIONS, ask);
        let told = node
            .store
            .registrar()
            .is_some_and(|registrar| telling.visit(forwarder, &table, &registrar));
        pause = if told || more { BUSY } else { IDLE.min(pause * 2) };
    }
}

/// The progress of registering new sessions with their witnesses.
#[derive(Default)]
struct Telling {
    walk: Option<YoungWalk>,
    records: Vec<SessionRecord>,
    lost: u64,
}

impl Telling {
    /// Registers the queued sessions and advances a full resync. Returns whether there was any work.
    fn visit(
        &mut self,
        forwarder: &Forwarder,
        table: &Arc<SessionTable>,
        registrar: &Registrar,
    ) -> bool {
        let now_ms = mono_ms();
        self.records.clear();
        let take = |slot| self.records.extend(table.young(slot, now_ms));
        let mut behind = forwarder.take_young(OPENED, take);
        loop {
            if self.records.len() >= 2 * OPENED {
                behind = true;
                break;
            }
            let Some(slot) = table.next_said_again() else { break };
            self.records.extend(table.young(slot, now_ms));
        }
        let any = !self.records.is_empty();
        if any {
            registrar.opened(&self.records);
        }
        // Check for dropped registrations before sending anything: a witness that missed one must not deny sessions.
        let lost = forwarder.count(Count::RegistrationsDropped);
        if lost != self.lost {
            self.lost = lost;
            registrar.missed();
        }
        if registrar.begins_walk() {
            self.walk = Some(YoungWalk::default());
        }
        self.walk_on(table, registrar, now_ms);
        registrar.send(behind) || any || behind || self.walk.is_some()
    }

    fn walk_on(&mut self, table: &SessionTable, registrar: &Registrar, now_ms: u64) {
        let Some(walk) = &mut self.walk else { return };
        let Some(room) = registrar.room() else {
            self.walk = None;
            return;
        };
        self.records.clear();
        let most = room.min(OPENED);
        let complete = walk.step(table, now_ms, SLOTS, most, |record| self.records.push(record));
        registrar.walked(&self.records, complete);
        if complete {
            self.walk = None;
        }
    }
}
