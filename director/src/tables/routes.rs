//! Looks up the next hops of packets in the forwarding tables.

use holdfast_schema::flow::{Addr, FlowKey};

use super::ForwardingTables;
use super::next_hop_ids::NextHopIds;
use super::next_hops::{NextHop, NextHops, Route, hop_of_flow};

/// The routes and next hops of [`ForwardingTables`].
#[derive(Clone, Copy)]
pub struct Routes<'t> {
    pub(super) tables: &'t ForwardingTables,
}

impl<'t> Routes<'t> {
    /// The routes for packets from this director's LIP to `dst`.
    #[inline]
    pub(super) fn routes_from_lip(self, dst: &Addr) -> &'t NextHops {
        self.tables.next_hops.for_source(|| {
            self.tables.own_lips().iter().find(|lip| lip.is_v4() == dst.is_v4()).copied()
        })
    }

    /// The next hops from this director's LIP towards an address.
    #[inline]
    pub fn next_hops(self, dst: &Addr) -> &'t [NextHop] {
        self.routes_from_lip(dst).get(dst)
    }

    /// The next hops from one address towards another.
    #[inline]
    pub(crate) fn hops_between(self, src: &Addr, dst: &Addr) -> &'t [NextHop] {
        self.tables.next_hops.for_source(|| Some(*src)).get(dst)
    }

    /// Whether the next hops depend on a packet's source.
    #[inline]
    pub(crate) fn depend_on_source(self) -> bool {
        self.tables.next_hops.has_source_tables()
    }

    /// The next hop towards the sender of a flow.
    #[inline]
    pub(crate) fn reply_hop(self, key: &FlowKey) -> Option<NextHop> {
        hop_of_flow(self.hops_between(&key.dst, &key.src), key)
    }

    /// Returns the next hops towards `dst`, provided that their MAC addresses are confirmed. The fast lane must not use
    /// an unconfirmed next hop, because it would keep using it after the neighbour has been resolved.
    pub(crate) fn resolved_hops(self, dst: &Addr) -> &'t [NextHop] {
        self.routes_from_lip(dst).resolved(dst)
    }

    /// Like [`Routes::reply_hop`], but only with a confirmed MAC address.
    pub(crate) fn resolved_reply_hop(self, key: &FlowKey) -> Option<NextHop> {
        hop_of_flow(self.tables.next_hops.for_source(|| Some(key.dst)).resolved(&key.src), key)
    }

    /// The next hop towards an address in the director's own subnet.
    pub fn neighbour(self, dst: &Addr) -> Option<NextHop> {
        self.tables.next_hops.neighbour(dst)
    }

    /// The smallest MTU of all next hops, or 0 if there is none.
    pub(crate) fn smallest_mtu(self) -> u16 {
        self.tables.next_hops.resolved_hops().map(|hop| hop.mtu).min().unwrap_or(0)
    }

    /// The next-hop IDs that the fast lane uses.
    pub(crate) fn hop_ids(self) -> &'t NextHopIds {
        &self.tables.hop_ids
    }

    /// The route towards an address. Unlike [`Routes::next_hops`], this requests no address resolution.
    pub fn route_to(self, dst: &Addr) -> Route {
        self.routes_from_lip(dst).route(dst).cloned().unwrap_or(Route::Unusable)
    }

    /// Like [`Routes::route_to`], for packets from `src`.
    pub fn route_between(self, src: &Addr, dst: &Addr) -> Route {
        self.tables
            .next_hops
            .for_source(|| Some(*src))
            .route(dst)
            .cloned()
            .unwrap_or(Route::Unusable)
    }
}
