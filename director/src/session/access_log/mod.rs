//! Reports the ended sessions of listeners with `access-log`. The daemon takes the reports from a queue and formats them.
//!
//! Several directors hold a session, and exactly one of them must report it:
//!
//! 1. A close is reported at once, by the director that forwarded the reset or the client's FIN. That director sets the
//!    flag `LOGGED`, which reaches the others together with the close. The rule needs no owner, so it also holds
//!    while the owner's failure is still undetected.
//! 2. Any other end, and a close without that flag, is reported when the session is freed. The owner does so or, if
//!    the owner has departed, the leader of the session's shard.
//!
//! Nothing is allocated until the first listener has a log.
//!
//! A reset is reported by the director that forwards or sends it. After the client's FIN, its director reports the
//! close when it knows of both FINs. The thread that ends a session puts a report of fixed size into a queue of 65,536.
#![forbid(unsafe_code)]

mod report;
mod tally;

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use arc_swap::ArcSwap;
use crossbeam_queue::ArrayQueue;
use holdfast_schema::bucket::ShardSet;
use holdfast_schema::cluster::{DirectorId, ListenerId};
use holdfast_schema::session::SessionFlags;

pub use self::report::{EndReason, EndedSession};
pub(crate) use self::tally::Tally;
use self::tally::mark;
use super::lifecycle::tentative::is_udp;
use super::state::{State, Transition};
use super::stats::count;
use super::storage::index::Wait;
use super::storage::record::Record;
use super::{Session, SessionTable, Slot, SweepPolicy};

/// The maximum number of reports that wait for the daemon.
const QUEUE_CAPACITY: u32 = 65_536;

/// The maximum number of reports per second about sessions that may belong to a flood.
const ATTEMPTS_PER_SECOND: u64 = 10;

/// The state of the log.
pub(super) struct LogState {
    /// The listeners that have a log, sorted.
    listeners: ArcSwap<Vec<ListenerId>>,
    roles: ArcSwap<Roles>,
    /// One tally for each slot.
    tallies: Box<[Tally]>,
    queue: ArrayQueue<EndedSession>,
    /// The number of the last reported attempt. Each second has a range of [`ATTEMPTS_PER_SECOND`] numbers.
    last_attempt: AtomicU64,
    dropped: AtomicU64,
    skipped: AtomicU64,
}

pub(super) type LogCell = OnceLock<Box<LogState>>;

/// The parts of the sweep's policy that select the director that reports a freed session.
struct Roles {
    departed: Vec<DirectorId>,
    led_shards: ShardSet,
}

impl LogState {
    fn new(capacity: u32) -> LogState {
        LogState {
            listeners: ArcSwap::default(),
            roles: ArcSwap::from_pointee(Roles {
                departed: Vec::new(),
                led_shards: ShardSet::NONE,
            }),
            tallies: (0..capacity).map(|_| Tally::default()).collect(),
            queue: ArrayQueue::new(capacity.min(QUEUE_CAPACITY) as usize),
            last_attempt: AtomicU64::new(0),
            dropped: AtomicU64::new(0),
            skipped: AtomicU64::new(0),
        }
    }

    fn may_report_attempt(&self, now_ms: u64) -> bool {
        let first = now_ms / 1_000 * ATTEMPTS_PER_SECOND;
        let next =
            |last: u64| Some(first.max(last + 1)).filter(|n| *n < first + ATTEMPTS_PER_SECOND);
        self.last_attempt.try_update(Ordering::Relaxed, Ordering::Relaxed, next).is_ok()
    }
}

/// The reports of ended sessions.
#[derive(Clone, Copy)]
pub struct AccessLog<'t> {
    pub(super) table: &'t SessionTable,
}

impl<'t> AccessLog<'t> {
    #[inline]
    fn state(self) -> Option<&'t LogState> {
        self.table.access_log.get().map(|state| &**state)
    }

    /// Takes the oldest report.
    pub fn next(self) -> Option<EndedSession> {
        self.state()?.queue.pop()
    }

    /// The number of reports that were dropped because the queue was full.
    pub fn dropped(self) -> u64 {
        self.state().map_or(0, |log| log.dropped.load(Ordering::Relaxed))
    }

    /// The number of failed attempts and of a flood's flows that exceeded their rate limit, and were not reported.
    pub fn skipped(self) -> u64 {
        self.state().map_or(0, |log| log.skipped.load(Ordering::Relaxed))
    }

    /// The tally of a session, if its listener has a log.
    #[inline]
    pub(crate) fn tally(self, slot: Slot) -> Option<&'t Tally> {
        self.state()?.tallies.get(slot.0 as usize).filter(|tally| tally.has(mark::ACTIVE))
    }

    /// Sets the listeners that have a log, which must be sorted. Their open sessions are counted from now on.
    pub(super) fn configure(self, listeners: &[ListenerId]) {
        if self.state().map_or(listeners.is_empty(), |log| **log.listeners.load() == listeners) {
            return;
        }
        let create = || Box::new(LogState::new(self.table.slab.capacity()));
        let log = self.table.access_log.get_or_init(create);
        log.listeners.store(Arc::new(listeners.to_vec()));
        for (slot, tally) in (0..self.table.slab.high_water()).map(Slot).zip(&log.tallies) {
            let _guest = self.table.slab.epochs.guest();
            let session = self.table.session(slot);
            if session.record.live_version().is_none() || session.record.is_copy() {
                continue;
            }
            let is_logged = listeners.binary_search(&session.listener()).is_ok();
            if is_logged != tally.has(mark::ACTIVE) {
                tally.reset(if is_logged && !session.flags().closing() { mark::ACTIVE } else { 0 });
                // Only new flow entries start or stop counting bytes.
                self.table.flow_entries().pause(slot);
            }
        }
    }

    /// Follows the sweep's policy.
    pub(super) fn follow(self, policy: &SweepPolicy<'_>) {
        let Some(log) = self.state() else { return };
        let led_shards = policy.led_shards.iter().copied().collect();
        let roles = log.roles.load();
        if roles.departed != policy.departed || roles.led_shards != led_shards {
            log.roles.store(Arc::new(Roles { departed: policy.departed.to_vec(), led_shards }));
        }
    }

    /// Resets the tally of a slot that gets a new session.
    #[inline]
    pub(super) fn begin(self, slot: Slot, state: State) {
        let Some(log) = self.state() else { return };
        let Some(tally) = log.tallies.get(slot.0 as usize) else { return };
        let session = self.table.session(slot);
        if state.is_copy() || log.listeners.load().binary_search(&session.listener()).is_err() {
            tally.reset(0);
        } else if session.record.last_local_packet() == 0 {
            // The session comes from another director or an earlier process.
            tally.reset(mark::ACTIVE);
        } else {
            tally.reset(mark::ACTIVE | mark::WHOLE);
        }
    }

    /// Records that another director has forwarded packets of a session.
    #[inline]
    pub(super) fn note_shared(self, slot: Slot) {
        if let Some(tally) = self.tally(slot) {
            tally.clear(mark::WHOLE);
        }
    }

    /// Reports a session if a transition has closed it, and this director has forwarded the deciding packet.
    #[inline]
    pub(super) fn observe(self, record: Record<'_>, old: State, new: State, cause: Transition) {
        if self.state().is_some() && old.flags() != new.flags() && !old.flags().closing() {
            self.observe_flags(self.table.slab.slot_of(record), old, new, cause);
        }
    }

    #[inline(never)]
    fn observe_flags(self, slot: Slot, old: State, new: State, cause: Transition) {
        let Some(tally) = self.tally(slot) else { return };
        let flags = new.flags();
        let is_local = matches!(cause, Transition::FlagsSet(_) | Transition::Observed(_));
        if !is_local {
            tally.clear(mark::WHOLE);
        } else if flags.has(SessionFlags::CLIENT_FIN) && !old.flags().has(SessionFlags::CLIENT_FIN)
        {
            tally.set(mark::CLIENT_FIN);
        }
        if !flags.closing() || flags.has(SessionFlags::LOGGED) && !is_local {
            return;
        }
        let session = self.table.session(slot);
        let reason = match flags.has(SessionFlags::RESET) {
            // The end has answered a probe.
            true if is_local && old.has_timed_out() => EndReason::Idle,
            true if is_local => tally.cause_of_reset(),
            false if tally.has(mark::CLIENT_FIN) => EndReason::of_close(&session, tally),
            _ => return,
        };
        session.record.mark_logged();
        self.report(&session, tally, new, reason);
    }

    /// Reports a session that this thread has just freed, unless that is another director's task. `state` is the
    /// session's last state before that.
    #[inline(never)]
    fn report_freed(self, slot: Slot, tally: &Tally, state: State, reason: EndReason) {
        let session = self.table.session(slot);
        if !state.flags().closing() {
            if self.is_responsible(&session, state) {
                self.report(&session, tally, state, reason);
            }
        } else if !state.flags().has(SessionFlags::LOGGED) && self.is_responsible(&session, state) {
            self.report(&session, tally, state, EndReason::of_close(&session, tally));
        }
    }

    fn is_responsible(self, session: &Session<'_>, state: State) -> bool {
        let Some(log) = self.state() else { return false };
        let roles = log.roles.load();
        let is_orphaned = state.is_expiring() && state.is_orphaned();
        let has_departed = roles.departed.binary_search(&session.owner()).is_ok();
        // The leader may not have a session that the store never had.
        let was_stored = state.is_stored() || state.is_expiring() && !state.is_never_replicated();
        if was_stored && (is_orphaned || has_departed) {
            let shard = self.table.shards().shard_of(session.bucket());
            shard.is_some_and(|shard| roles.led_shards.contains(shard))
        } else {
            state.is_owned()
        }
    }

    fn report(self, session: &Session<'_>, tally: &Tally, state: State, reason: EndReason) {
        let Some(log) = self.state() else { return };
        let Some(reason) = reason.reported_as(session, state.flags()) else { return };
        if !tally.set(mark::REPORTED) {
            return;
        }
        let is_attempt = !state.flags().established()
            && (!is_udp(session.record) || reason == EndReason::Evicted);
        if (is_attempt || state.is_tentative()) && !log.may_report_attempt(self.table.now()) {
            count(&log.skipped);
        } else if log.queue.push(EndedSession::new(session, tally, reason)).is_err() {
            count(&log.dropped);
        }
    }
}

impl SessionTable {
    /// Like [`SessionTable::free`], for a session whose connection is over. A session that goes on at another director,
    /// or that never forwarded a packet, is only freed.
    #[inline]
    pub(super) fn end(&self, slot: Slot, version: u64, wait: Wait, reason: EndReason) -> bool {
        let Some(tally) = self.access_log().tally(slot) else {
            return self.free(slot, version, wait);
        };
        let state = self.record(slot).state();
        let is_freed = self.free(slot, version, wait);
        if is_freed {
            self.access_log().report_freed(slot, tally, state, reason);
        }
        is_freed
    }
}

impl Session<'_> {
    /// Closes the session on this director's own decision.
    pub(crate) fn reset(&self, reason: EndReason) {
        if let Some(tally) = self.table.access_log().tally(self.slot) {
            tally.expect_reset(reason);
        }
        self.set_flags(SessionFlags::RESET);
    }
}
