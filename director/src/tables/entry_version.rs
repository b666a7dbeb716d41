//! Detects the changes of the tables after which the fast lane's flow entries must be revalidated.

use std::sync::atomic::{AtomicU64, Ordering};

use super::forwarding::{BackendEntry, ForwardingTables, ListenerEntry};

/// The version of those parts of the tables on which flow entries depend. Neither field ever decreases.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug)]
pub(crate) struct EntryVersion {
    /// Increases when a session may have lost its permission to use the fast lane.
    permissions: u64,
    /// Increases when a compiled rewrite may have become wrong.
    pub(crate) rewrites: u64,
}

impl EntryVersion {
    pub(super) fn of(new: &ForwardingTables, previous: Option<&ForwardingTables>) -> EntryVersion {
        static NEXT: AtomicU64 = AtomicU64::new(1);
        let next = NEXT.fetch_add(1, Ordering::Relaxed);
        let Some(old) = previous else { return EntryVersion { permissions: next, rewrites: next } };
        let EntryVersion { permissions, rewrites } = old.entry_version;
        EntryVersion {
            permissions: if revokes_permissions(old, new) { next } else { permissions },
            rewrites: if changes_rewrites(old, new) { next } else { rewrites },
        }
    }
}

fn revokes_permissions(old: &ForwardingTables, new: &ForwardingTables) -> bool {
    let is_disabled = |new: &ListenerEntry| {
        !new.options.fast_lane && old.listener_by_id(new.id).is_none_or(|old| old.options.fast_lane)
    };
    new.access.may_deny_more_than(&old.access)
        || new.fences.revokes_since(&old.fences)
        || new.standings.moves_flows_since(&old.standings)
        || new.listeners.iter().any(is_disabled)
}

/// Only direct server return takes more than next hops from the tables: the backend's address, the kind of tunnel, and
/// the tunnel's source.
fn changes_rewrites(old: &ForwardingTables, new: &ForwardingTables) -> bool {
    let has_new_source = |is_v4| {
        let [old, new] = [old, new].map(|t| t.own_lips.iter().find(|lip| lip.is_v4() == is_v4));
        old.is_some() && old != new
    };
    let has_new_tunnel = |new: &ListenerEntry| {
        old.listener_by_id(new.id).is_some_and(|old| old.options.tunnel != new.options.tunnel)
    };
    let has_moved =
        |new: &BackendEntry| old.backend(new.id).is_some_and(|old| old.addr != new.addr);
    [true, false].into_iter().any(has_new_source)
        || new.listeners.iter().any(has_new_tunnel)
        || new.backends.values().any(has_moved)
        || !new.next_hops.preserves(&old.next_hops)
}
