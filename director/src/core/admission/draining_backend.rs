//! Moves UDP flows away from draining backends that no longer serve them. A client that keeps sending from one port
//! would otherwise keep its session forever, unless a health check detects that the server is gone.
//!
//! A flow moves if its backend reports that the port is unreachable, or if the backend has *abandoned* it: discovery no
//! longer lists the backend, and the backend has since been silent for the idle timeout. A flow stays while its
//! listener has no other backend.

use holdfast_schema::session::SessionFlags;

use crate::core::{BatchContext, Core};
use crate::session::{Session, Slot};
use crate::tables::ListenerEntry;

fn can_move(ctx: &BatchContext<'_>, session: &Session<'_>) -> bool {
    !session.is_detached()
        && ctx.tables.listener_by_id(session.listener()).is_some_and(ListenerEntry::has_backend)
}

impl Core {
    /// Ends a UDP session after a "port unreachable" error, if its backend is draining. The `RESET` flag is replicated,
    /// because the error and the client's datagrams may reach different directors.
    #[cold]
    pub(in crate::core) fn end_flow_of_draining_backend(
        &mut self,
        ctx: &BatchContext<'_>,
        slot: Slot,
    ) {
        let session = self.table.session(slot);
        let is_draining = ctx.tables.backend(session.backend()).is_some_and(|b| b.draining);
        if is_draining && !session.flags().closing() && can_move(ctx, &session) {
            session.set_flags(SessionFlags::RESET);
            self.queue_registration(slot);
        }
    }

    /// Whether a client's datagram should open a new session on another backend, because the current session has ended
    /// or its backend has vanished and stayed silent.
    #[cold]
    pub(in crate::core) fn should_leave_draining_backend(
        &self,
        ctx: &BatchContext<'_>,
        slot: Slot,
    ) -> bool {
        let session = self.table.session(slot);
        (session.flags().closing() || session.is_abandoned(ctx.tables, ctx.now_ms))
            && can_move(ctx, &session)
    }
}
