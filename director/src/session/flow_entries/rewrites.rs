//! Derives a session's flow entries from the forwarding tables, and removes the entries that newer tables invalidate.
#![forbid(unsafe_code)]

use holdfast_schema::flow::{FlowKey, Protocol};

use crate::drop_reason::DropReason;
use crate::fast_lane::StoredRewrite;
use crate::rewrite::{Action, Rewrite};
use crate::session::FlowEntries;
use crate::session::storage::record::TIME_BASE_MS;
use crate::session::{Session, Side};
use crate::tables::ForwardingTables;

impl Session<'_> {
    /// Whether the tables permit the fast lane to forward this session. The fast lane checks no access lists.
    pub(in crate::session) fn may_use_fast_lane(
        &self,
        tables: &ForwardingTables,
        now_ms: u64,
    ) -> bool {
        let key = self.key();
        tables.listener_by_id(self.listener()).is_none_or(|listener| listener.options.fast_lane)
            && tables.access().denying(&key).is_none()
            && (key.protocol == Protocol::Tcp && !tables.has_endings()
                || self.tenure(tables, now_ms).permits_fast_lane(key.protocol))
    }

    /// Compiles the rewrite for each side whose packets pass through the director, the client's first. Returns `None`
    /// unless all next hops are resolved.
    pub(in crate::session) fn stored_rewrites(
        &self,
        tables: &ForwardingTables,
    ) -> Option<[Option<StoredRewrite>; 2]> {
        let stored = |side| {
            let resolved = |to: &FlowKey| tables.routes().resolved_reply_hop(to);
            let rewrite = Rewrite::compile(&self.direction(side), tables, resolved)?;
            // Only the rewrite of `dsr-l2` finds its next hop without `resolved`.
            let is_resolved = rewrite.action != Action::Keep
                || !tables.routes().resolved_hops(&rewrite.dst).is_empty();
            let hop = tables.routes().hop_ids().id(&rewrite.hop).filter(|_| is_resolved);
            Ok(StoredRewrite { rewrite, hop: hop.ok_or(DropReason::NoRoute)? })
        };
        match [Side::Client, Side::Backend].map(stored) {
            [Ok(to_backend), Ok(to_client)] => Some([Some(to_backend), Some(to_client)]),
            [Ok(to_backend), Err(DropReason::DirectReply)] => Some([Some(to_backend), None]),
            _ => None,
        }
    }
}

impl FlowEntries<'_> {
    /// Removes the flow entries that `tables` forbid or would compile differently. Call this method after giving the
    /// workers these tables. When it returns, no outdated entry exists, and no worker can insert one.
    pub fn revalidate(self, tables: &ForwardingTables) {
        let [before, ..] = self
            .table
            .flow_entries
            .versions
            .each_ref()
            .map(|lock| std::mem::replace(&mut *lock.write(), tables.entry_version));
        if before == tables.entry_version {
            return;
        }
        let may_differ = before.rewrites != tables.entry_version.rewrites;
        let now_ms = self.table.now().saturating_sub(TIME_BASE_MS);
        self.pause_where(|slot, session| {
            let is_current = |rewrites| self.has_rewrites(slot, &rewrites);
            !session.may_use_fast_lane(tables, now_ms)
                || may_differ && !session.stored_rewrites(tables).is_some_and(is_current)
        });
    }
}
