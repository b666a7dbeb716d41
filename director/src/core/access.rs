//! Drops the packets of clients that a listener's `allow` and `deny` lists deny.
//!
//! The XDP program drops most of these packets. A worker receives those that the program cannot parse, and those that
//! arrive while the program's maps are being updated. The check precedes the session lookup, so it applies to new and
//! to existing sessions.

use holdfast_schema::flow::FlowKey;

use super::packet::packet_meta::Content;
use super::{Batch, BatchContext, Core, DropReason, Verdict};

impl Core {
    /// Drops a TCP or UDP packet if its sender is denied.
    pub(super) fn drop_if_denied(
        &mut self,
        ctx: &BatchContext<'_>,
        key: &FlowKey,
    ) -> Option<Verdict> {
        ctx.tables.access().denying(key)?.count_drop();
        Some(self.drop(DropReason::ClientDenied))
    }

    /// Drops the packets of denied clients, and removes them from the batch. ICMP errors are not filtered, because they
    /// come from routers.
    #[inline(never)]
    pub(super) fn filter_batch(
        &mut self,
        ctx: &BatchContext<'_>,
        batch: &mut Batch,
        verdicts: &mut [Verdict],
    ) {
        let mut metas = batch.metas.iter();
        batch.keys.retain(|key| {
            let Some((index, meta)) = metas.next() else { return false };
            let Some(verdict) = verdicts.get_mut(*index) else { return false };
            let is_transport = matches!(meta.content, Content::Transport(_));
            let dropped = if is_transport { self.drop_if_denied(ctx, key) } else { None };
            // An admitted packet receives its final verdict later.
            *verdict = dropped.unwrap_or(Verdict::Parked);
            dropped.is_none()
        });
        batch.metas.retain(|(index, _)| verdicts.get(*index) == Some(&Verdict::Parked));
    }
}
