//! Compiles one direction of a session into a [`Rewrite`].

use holdfast_schema::cluster::{BackendId, ListenerId};
use holdfast_schema::config::Tunnel;
use holdfast_schema::flow::{Addr, FlowKey};
use holdfast_schema::session::ForwardingMode;

use super::apply::TTL_DELTA;
use super::{Action, Rewrite, Shift, Splice, tunnel};
use crate::drop_reason::DropReason;
use crate::tables::{BackendEntry, ForwardingTables, ListenerEntry, NextHop};
use crate::wire::checksum::{fold, sum};
use crate::wire::ip::address_sum;
use crate::wire::{ethernet, ipv4};

#[derive(Clone, Copy, Debug)]
pub(crate) struct Direction {
    /// The key of this direction's packets.
    pub(crate) key: FlowKey,
    /// The key of the other direction's packets.
    pub(crate) other: FlowKey,
    /// Whether this direction's packets come from the backend.
    pub(crate) from_backend: bool,
    pub(crate) mode: ForwardingMode,
    pub(crate) listener: ListenerId,
    pub(crate) backend: BackendId,
    pub(crate) shift: Option<Shift>,
    pub(crate) splice: Option<Splice>,
}

impl ListenerEntry {
    /// Builds the client-to-backend direction of a connection. Not for full NAT.
    pub(crate) fn direction(&self, key: &FlowKey, backend: &BackendEntry) -> Direction {
        let src_port = self.backend_port(backend, key.dst_port);
        Direction {
            key: *key,
            other: FlowKey { src: backend.addr, src_port, ..key.reversed() },
            from_backend: false,
            mode: self.mode,
            listener: self.id,
            backend: backend.id,
            shift: None,
            splice: None,
        }
    }
}

/// One of this director's LIPs in the same address family as `to`.
pub(crate) fn own_lip(tables: &ForwardingTables, to: &Addr) -> Option<Addr> {
    tables.own_lips().iter().find(|lip| lip.is_v4() == to.is_v4()).copied()
}

fn port_bytes(src: u16, dst: u16) -> [u8; 4] {
    (u32::from(src) << 16 | u32::from(dst)).to_be_bytes()
}

/// The checksum delta that replaces words with the sum `old` by words with the sum `new` (RFC 1624).
fn delta(old: u64, new: u64) -> u16 {
    fold(u64::from(!fold(old)) + new)
}

/// The sum of those fields of a new IPv4 header that are equal in all packets of a flow.
fn constant_header_sum(addresses: u64, protocol: u8) -> u16 {
    fold(0x4500 + u64::from(protocol) + addresses)
}

impl Rewrite {
    /// Compiles the rewrite for one direction of a session. `route` returns the next hop towards a flow's source. The
    /// error is the reason why the direction's packets must be dropped.
    ///
    /// The fast lane caches the result. `tables/entry_version.rs` must therefore compare every value that
    /// this function reads from `tables`.
    #[inline]
    pub(crate) fn compile(
        direction: &Direction,
        tables: &ForwardingTables,
        route: impl FnOnce(&FlowKey) -> Option<NextHop>,
    ) -> Result<Rewrite, DropReason> {
        let Direction { ref key, ref other, from_backend, mode, shift, splice, .. } = *direction;
        let backend = || tables.backend(direction.backend).ok_or(DropReason::NoBackend);
        // The listener is found by its ID, because the session's port may now belong to another listener.
        let listener = || tables.listener_by_id(direction.listener).ok_or(DropReason::NoListener);
        match (mode, from_backend) {
            (ForwardingMode::FullNat | ForwardingMode::Dnat, _) => {
                let hop = route(other).ok_or(DropReason::NoRoute)?;
                Ok(Rewrite { shift, splice, from_backend, ..Rewrite::translating(key, other, hop) })
            }
            // Replies bypass the directors. A reply that arrives here anyway cannot be forwarded.
            (ForwardingMode::DsrL2 | ForwardingMode::DsrTunnel, true) => {
                Err(DropReason::DirectReply)
            }
            (ForwardingMode::DsrL2, false) => {
                // The backend must be a direct neighbour. The packet is still addressed to the VIP, so a router would
                // send it back to a director.
                let to = backend()?.addr;
                let hop = tables.routes().neighbour(&to).ok_or(DropReason::NoRoute)?;
                listener()?;
                Ok(Rewrite::keeping(to, hop))
            }
            (ForwardingMode::DsrTunnel, false) => {
                let to = backend()?.addr;
                let lip = own_lip(tables, &to);
                let outer = FlowKey {
                    src: to,
                    dst: lip.filter(|_| tables.routes().depend_on_source()).unwrap_or(key.src),
                    ..key.reversed()
                };
                let hop = route(&outer).ok_or(DropReason::NoRoute)?;
                let kind = listener()?.options.tunnel;
                let from = lip.ok_or(DropReason::NoLip)?;
                Ok(Rewrite::encapsulating(key, kind, from, to, hop))
            }
        }
    }

    /// The rewrite that passes packets to the neighbour `to` with their own addresses.
    #[inline]
    pub(crate) fn keeping(to: Addr, hop: NextHop) -> Rewrite {
        Rewrite {
            action: Action::Keep,
            src: to,
            dst: to,
            ports: [0; 4],
            ip_delta: 0,
            l4_delta: 0,
            flow_label: 0,
            shift: None,
            splice: None,
            from_backend: false,
            hop,
        }
    }

    /// The rewrite that gives packets with the key `key` the reverse of the key `other`.
    #[inline]
    pub(crate) fn translating(key: &FlowKey, other: &FlowKey, hop: NextHop) -> Rewrite {
        let old = address_sum(&key.src, &key.dst);
        let new = address_sum(&other.dst, &other.src);
        let old_ports = u64::from(key.src_port) + u64::from(key.dst_port);
        let new_ports = u64::from(other.src_port) + u64::from(other.dst_port);
        Rewrite {
            action: Action::Translate,
            src: other.dst,
            ports: port_bytes(other.dst_port, other.src_port),
            ip_delta: if key.src.is_v4() {
                delta(old, new + u64::from(TTL_DELTA))
            } else {
                constant_header_sum(new, key.protocol.number())
            },
            l4_delta: delta(old + old_ports, new + new_ports),
            ..Rewrite::keeping(other.src, hop)
        }
    }

    /// The rewrite that puts packets with the key `key` into a tunnel from `src` to `dst`.
    pub(crate) fn encapsulating(
        key: &FlowKey,
        kind: Tunnel,
        src: Addr,
        dst: Addr,
        hop: NextHop,
    ) -> Rewrite {
        let action = Action::from(kind);
        let is_v6 = !key.src.is_v4();
        let ports = match kind {
            Tunnel::Ipip => [0; 4],
            Tunnel::Gre if is_v6 => port_bytes(0, ethernet::TYPE_IPV6),
            Tunnel::Gre => port_bytes(0, ethernet::TYPE_IPV4),
            Tunnel::Gue => port_bytes(tunnel::source_port(key), tunnel::GUE_PORT),
        };
        let addresses = address_sum(&src, &dst);
        // A valid segment or datagram sums to the negative of its pseudo header, and a valid IPv4 header sums to zero.
        // The addresses in an IPv6 header cancel those in the pseudo header.
        let inner_addresses = if is_v6 { 0 } else { address_sum(&key.src, &key.dst) };
        let inner = inner_addresses + u64::from(key.protocol.number());
        Rewrite {
            action,
            src,
            ports,
            ip_delta: constant_header_sum(addresses, tunnel::protocol(action, is_v6)),
            l4_delta: delta(inner, addresses + u64::from(ipv4::PROTOCOL_UDP) + sum(&ports)),
            flow_label: if dst.is_v4() { 0 } else { tunnel::flow_label(key) },
            ..Rewrite::keeping(dst, hop)
        }
    }
}
