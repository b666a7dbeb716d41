//! Handles three kinds of packets: those whose session is unknown, those whose session may be stale, and those whose
//! connection may have a second session on another director. These packets wait while the director queries the other
//! directors, or asks the connection's client and backend for their sequence numbers.

pub(super) mod answers;
mod denials;
pub(super) mod duplicate_session;
pub(super) mod revalidation;
pub(super) mod tcp_probe;
pub(super) mod unknown_session;

use holdfast_schema::flow::Protocol;

use super::config::hasher;
use super::context::Context;
use super::packet::Packet;
use super::query::kinds::MissKind;
use super::query::miss::MissQuery;
use denials::DenialCache;

/// The part of the core that finds sessions on other directors.
pub(crate) struct Recovery {
    denials: DenialCache,
    /// The flows whose session exists at most on an unreachable director.
    unreachable: DenialCache,
    /// Whether a datagram of an unknown flow causes a query, whatever its listener's `new-udp`.
    query_udp: bool,
}

impl Recovery {
    pub(crate) fn new(seed: u64) -> Recovery {
        Recovery {
            denials: DenialCache::new(hasher(seed, 2)),
            unreachable: DenialCache::new(hasher(seed, 2)),
            query_udp: false,
        }
    }

    pub(crate) fn set_query_udp(&mut self, enabled: bool) {
        self.query_udp = enabled;
    }

    /// The query for a packet's session.
    fn lookup_of(&self, ctx: &Context, packet: &Packet) -> MissQuery {
        let key = packet.key;
        let kind = match key.protocol {
            _ if self.denials.has_refusal(key) || self.unreachable.has_refusal(key) => {
                MissKind::Reset
            }
            _ if packet.meta.is_icmp_error => MissKind::IcmpError,
            _ if ctx.tables.is_lip(&key.dst) => MissKind::LipReply,
            _ if !ctx.tables.is_vip(&key.dst) => MissKind::DnatReply,
            Protocol::Tcp => MissKind::Tcp,
            Protocol::Udp => MissKind::Udp,
        };
        MissQuery::new(*key, kind)
    }
}
