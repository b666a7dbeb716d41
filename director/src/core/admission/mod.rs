//! Admits new flows and chooses their backends, and chooses another backend when a flow's backend has failed.
//!
//! Limits on open sessions ignore incomplete handshakes, so they are checked again at the client's ACK (`handshake`). A
//! handshake cannot change its backend, so it still completes if other directors have filled that backend since the SYN
//! and another backend has room. These gaps remain:
//!
//! - Directors exchange their counts in reports, so a limit can be exceeded between two reports.
//! - Forged packets count as open sessions with UDP and direct server return, and as new sessions in every mode.
//! - If the SYN and the ACK reach different directors, the ACK is not checked. The client's packets may later return to
//!   the first director. If a limit is reached by then, that director can drop the packets until the session is
//!   replicated.
//! - A `dnat` connection whose SYN-ACK passes through another director might not be counted until it is replicated.

mod allocation;
pub(super) mod backend_choice;
pub(super) mod choice;
pub(super) mod handshake;
mod hashed_ack;
pub(super) mod hashed_syn;
pub(super) mod holding;
mod inspection;
pub(super) mod limits;
pub(super) mod lost_backend;
pub(super) mod open_session;
pub(super) mod overload;
pub(super) mod prediction;
pub(super) mod time_wait;
pub(super) mod udp_replies;

use std::sync::Arc;

use holdfast_schema::flow::FlowKey;

use super::context::Context;
use crate::inspect::Journal;
use crate::session::Slot;
use crate::tables::{ForwardingTables, SynCopy};

/// The part of the core that opens sessions.
pub(crate) struct Admission {
    /// The `settings_version` of the forwarding tables during the latest batch of packets.
    settings_version: Option<u64>,
    /// Until this time, in milliseconds, a SYN may repeat one that was placed under an earlier configuration.
    reconfigured_until_ms: u64,
    next_lip: usize,
    /// The SYNs that have met an earlier connection, and wait to be repeated.
    repeats: Vec<(Slot, SynCopy)>,
    /// Receives the reason for each new session's backend.
    journal: Option<Arc<Journal>>,
}

impl Admission {
    pub(crate) fn new() -> Admission {
        Admission {
            settings_version: None,
            reconfigured_until_ms: 0,
            next_lip: 0,
            repeats: Vec::with_capacity(time_wait::MAX_REPEATS),
            journal: None,
        }
    }

    /// Prefetches what the opening of a session needs, so that the cache misses of a batch overlap.
    #[inline(never)]
    pub(crate) fn prefetch(&self, ctx: &Context, key: &FlowKey) {
        let Some(listener) = ctx.listener_at(key) else { return };
        ctx.sessions.opener().prefetch(key, listener.mode.is_direct().then(|| key.reversed()));
        if let Some(journal) = &self.journal {
            journal.prefetch_opened(&key.src);
        }
    }

    #[inline]
    pub(crate) fn follow_settings(&mut self, tables: &ForwardingTables, now_ms: u64) {
        let version = tables.settings_version;
        if self.settings_version.replace(version).is_some_and(|last| last != version) {
            self.reconfigured_until_ms =
                now_ms + u64::from(holdfast_schema::session::HALF_OPEN_LINGER_MS);
        }
    }
}
