//! Records for `holdfast explain` why each new session got its backend.

use std::sync::Arc;

use holdfast_schema::cluster::BackendId;
use holdfast_schema::config::Scheduler;
use holdfast_schema::flow::FlowKey;
use holdfast_schema::inspect::{Choice, ChoiceMethod};

use super::Admission;
use super::choice::Method;
use super::open_session::Request;
use crate::core::context::Context;
use crate::drop_reason::DropReason;
use crate::inspect::Journal;
use crate::session::Session;
use crate::tables::{ForwardingTables, ListenerEntry};

/// Describes why `method` led to `backend`. `waited` is whether the packet waited for other directors.
pub(super) fn describe_choice(
    tables: &ForwardingTables,
    listener: &ListenerEntry,
    method: Method,
    backend: BackendId,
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

impl Admission {
    pub(crate) fn set_journal(&mut self, journal: Arc<Journal>) {
        self.journal = Some(journal);
    }

    /// Records why a client is reset. This needs an explicit call, because the worker records a reason only for dropped
    /// packets.
    pub(crate) fn record_refusal(&self, ctx: &Context, key: &FlowKey, reason: DropReason) {
        if let Some(journal) = &self.journal {
            journal.record_drop(key, reason, false, ctx.now_ns);
        }
    }

    /// Records why a new session got its backend.
    pub(super) fn record_choice(
        &self,
        ctx: &Context,
        request: &Request<'_>,
        session: &Session<'_>,
    ) {
        let Some(journal) = &self.journal else { return };
        let backend = session.backend();
        let waited = ctx.placed().is_some();
        let mut choice =
            describe_choice(ctx.tables, request.listener, request.method, backend, waited);
        if !request.refusals.backends().is_empty() {
            choice.retried = true;
            choice.skipped = false;
        }
        journal.record_opened(request.key, backend, choice, ctx.now_ns);
    }
}
