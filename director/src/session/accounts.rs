//! Counts sessions by listener and backend.
#![forbid(unsafe_code)]

use holdfast_schema::flow::Protocol;
use holdfast_schema::session::SessionFlags;

use super::record::{Record, TIME_BASE_MS, state};
use super::stats::count;
use super::table::SessionTable;
use super::{Side, Slot};
use crate::accounts::{Account, Accounts, Counted, Failure, Sums};
use crate::tables::Configured;

/// The gauges that count a session.
#[derive(Clone, Copy)]
struct Gauges {
    owned: bool,
    replicated: bool,
    unreplicated: bool,
}

impl Gauges {
    fn of(bits: u64) -> Gauges {
        let open = bits & (state::DETACHED | state::DEAD | state::EXPIRING) == 0
            && !SessionFlags((bits & state::FLAGS) as u16).closing();
        let owned = open && bits & state::OWNED != 0;
        let replicated = open && bits & state::ACKED != 0;
        Gauges { owned, replicated, unreplicated: owned && !replicated }
    }
}

impl SessionTable {
    /// The counters by listener and backend, and the sums for sessions that got no counter slot.
    pub fn counted(&self) -> (Vec<Counted>, Sums) {
        self.accounts.read()
    }

    #[inline]
    pub(crate) fn accounts(&self) -> &Accounts {
        &self.accounts
    }

    /// The counter slot of a session.
    #[inline]
    pub(crate) fn account(&self, slot: Slot) -> Account {
        self.record(slot).account()
    }

    pub(super) fn count_opened(&self, slot: Slot) {
        count(&self.counts.opened);
        self.accounts.opened(self.account(slot));
    }

    /// Updates the gauges after a session's state has changed.
    #[inline]
    pub(super) fn count_session(&self, record: Record<'_>, old: u64, new: u64) {
        let (old, new) = (Gauges::of(old), Gauges::of(new));
        if new.owned != old.owned {
            self.accounts.sessions(record.account(), new.owned);
        }
        if new.replicated != old.replicated {
            self.accounts.replicated(record.account(), new.replicated);
        }
        if new.unreplicated != old.unreplicated {
            self.accounts.unreplicated(record.account(), new.unreplicated);
        }
    }

    /// Counts a failed connection if a session that just timed out was never established. Only the owner counts it.
    pub(super) fn count_if_failed(&self, slot: Slot) {
        let record = self.record(slot);
        let (bits, flags) = (record.get(super::record::word::STATE), record.flags());
        if bits & state::OWNED == 0
            || flags.established()
            || flags.closing()
            || record.key(Side::Client).unpack().protocol != Protocol::Tcp
        {
            return;
        }
        // With direct server return, no director sees the backend's answer.
        let answered = flags.has(SessionFlags::BACKEND_ANSWERED) || record.mode().is_direct();
        let why = if answered { Failure::Unfinished } else { Failure::Unanswered };
        self.accounts.failed(record.account(), why);
    }

    pub(super) fn close_accounts(&self, configured: &Configured) {
        self.accounts.close(configured, self.now() - TIME_BASE_MS);
    }
}
