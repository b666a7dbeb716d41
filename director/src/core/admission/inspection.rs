//! Connects the packet core to `holdfast explain` and `holdfast capture`. The core records why each new session got its
//! backend, and keeps captured sessions out of the fast lane.

use std::sync::Arc;

use holdfast_schema::cluster::BackendId;
use holdfast_schema::config::Scheduler;
use holdfast_schema::flow::FlowKey;
use holdfast_schema::inspect::{Choice, ChoiceMethod};

use super::choice::Method;
use super::open_session::Request;
use crate::core::{BatchContext, Core};
use crate::drop_reason::DropReason;
use crate::inspect::{Filter, Journal};
use crate::session::{Session, Slot};
use crate::tables::{ForwardingTables, ListenerEntry};

/// The core's part in operators' inspections.
#[derive(Default)]
pub(in crate::core) struct Inspection {
    journal: Option<Arc<Journal>>,
    /// The filter of the running capture.
    captured: Option<Filter>,
}

/// Describes why `method` led to `backend`. `waited` is whether the packet waited for other directors.
pub(super) fn describe_choice(
    tables: &ForwardingTables,
    listener: &ListenerEntry,
    (method, backend): (Method, BackendId),
    waited: bool,
) -> Choice {
    let persistent = listener.affinity.is_some();
    let (method, first) = match method {
        Method::First => (ChoiceMethod::First, None),
        Method::ServerId(named, _) => (ChoiceMethod::ServerId, Some(named)),
        Method::RoundRobin => (ChoiceMethod::RoundRobin, None),
        Method::LeastConnections => (ChoiceMethod::LeastConnections, None),
        Method::Bound(bound, _) if !persistent => (ChoiceMethod::RepeatedSyn, Some(bound)),
        Method::Bound(bound, _) if waited => (ChoiceMethod::NewPersistence, Some(bound)),
        Method::Bound(bound, _) => (ChoiceMethod::Persistence, Some(bound)),
        Method::Hash(hash) => {
            let method = match listener.options.scheduler {
                _ if persistent => ChoiceMethod::ClientHash,
                Scheduler::SourceHash => ChoiceMethod::ClientHash,
                Scheduler::Maglev | Scheduler::QuicLb => ChoiceMethod::FlowHash,
                Scheduler::RoundRobin | Scheduler::LeastConnections | Scheduler::First => {
                    ChoiceMethod::FallbackHash
                }
            };
            (method, tables.hashed_nth(listener, hash, 0).map(|first| first.id))
        }
    };
    Choice { method, skipped: first.is_some_and(|first| first != backend), retried: false }
}

impl Core {
    /// Sets the journal that receives the reason for each new session's backend.
    pub fn set_journal(&mut self, journal: Arc<Journal>) {
        self.inspection.journal = Some(journal);
    }

    /// Sets the filter of the sessions that must not enter the fast lane, because a capture needs their packets.
    pub fn set_captured(&mut self, filter: Option<Filter>) {
        self.inspection.captured = filter;
    }

    /// Whether a running capture needs the packets of a session.
    #[inline]
    pub(in crate::core) fn is_captured(
        &self,
        ctx: &BatchContext<'_>,
        session: &Session<'_>,
    ) -> bool {
        let filter = self.inspection.captured.as_ref();
        filter.is_some_and(|filter| filter.matches_session(ctx.tables, session))
    }

    /// Records why a client is reset. This needs an explicit call, because the worker records a reason only for dropped
    /// packets.
    pub(super) fn record_refusal(&self, ctx: &BatchContext<'_>, key: &FlowKey, reason: DropReason) {
        if let Some(journal) = &self.inspection.journal {
            journal.record_drop(key, reason, false, ctx.now_ns);
        }
    }

    /// Records why a new session got its backend.
    pub(super) fn record_choice(&self, ctx: &BatchContext<'_>, request: &Request<'_>, slot: Slot) {
        let Some(journal) = &self.inspection.journal else { return };
        let backend = self.table.session(slot).backend();
        let waited = ctx.placed().is_some();
        let mut choice =
            describe_choice(ctx.tables, request.listener, (request.method, backend), waited);
        if !request.refusals.backends().is_empty() {
            (choice.retried, choice.skipped) = (true, false);
        }
        journal.record_opened(request.key, backend, choice, ctx.now_ns);
    }
}
