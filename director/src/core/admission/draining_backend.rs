//! Moves UDP flows away from draining backends that no longer serve them. A client that keeps sending from one port
//! would otherwise keep its session forever, unless a health check detects that the server is gone.
//!
//! A flow moves if its backend reports that the port is unreachable, or if the backend has *abandoned* it: discovery no
//! longer lists the backend, and the backend has since been silent for the idle timeout. A flow stays while its
//! listener has no other backend.

use crate::core::context::Context;
use crate::core::protection::Protection;
use crate::session::{EndReason, Session};
use crate::tables::ListenerEntry;

fn can_move(ctx: &Context, session: &Session<'_>) -> bool {
    !session.is_detached() && ctx.listener_of(session).is_some_and(ListenerEntry::has_backend)
}

/// Ends a UDP session after a "port unreachable" error, if its backend is draining. The `RESET` flag is replicated,
/// because the error and the client's datagrams may reach different directors.
#[cold]
pub(crate) fn end_flow_of_draining_backend(
    ctx: &Context,
    protection: &mut Protection,
    session: &Session<'_>,
) {
    let is_draining = ctx.tables.backend(session.backend()).is_some_and(|b| b.draining);
    if is_draining && !session.flags().closing() && can_move(ctx, session) {
        session.reset(EndReason::Refused);
        protection.register(ctx, session.slot());
    }
}

/// Whether a client's datagram should open a new session on another backend, because the current session has ended
/// or its backend has vanished and stayed silent.
#[cold]
pub(crate) fn should_leave_draining_backend(ctx: &Context, session: &Session<'_>) -> bool {
    (session.flags().closing() || session.is_abandoned(ctx.tables, ctx.now_ms))
        && can_move(ctx, session)
}
