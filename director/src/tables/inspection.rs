//! Provides the lookups with which an operator's request reads the forwarding tables without changing their state.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use holdfast_schema::flow::Addr;

use super::{ForwardingTables, ListenerEntry, Route};

impl ListenerEntry {
    /// A copy of the listener whose rotation advances without affecting the workers.
    pub(crate) fn with_private_rotation(&self) -> ListenerEntry {
        let turn = Arc::new(AtomicU64::new(self.turn.load(Ordering::Relaxed)));
        ListenerEntry { turn, ..self.clone() }
    }
}

impl ForwardingTables {
    /// The route towards an address. Unlike [`ForwardingTables::next_hops`], this requests no address resolution.
    pub fn route_to(&self, dst: &Addr) -> Route {
        self.routes_from_lip(dst).route(dst).cloned().unwrap_or(Route::Unusable)
    }

    /// Like [`ForwardingTables::route_to`], for packets from `src`.
    pub fn route_between(&self, src: &Addr, dst: &Addr) -> Route {
        self.next_hops.for_source(|| Some(*src)).route(dst).cloned().unwrap_or(Route::Unusable)
    }
}
