//! Forwards IP fragments, of which only the first carries the ports.
//!
//! The first fragment is processed like any packet, and its flow is recorded for all workers
//! ([`SessionTable::note_fragment`]). Later fragments are translated using that flow's session. Fragments that arrive
//! before the first one wait in the waiting room, keyed by their addresses and IP identification. Meanwhile the other
//! directors are queried, because the first fragment may have reached one of them: routers hash fragments on fewer
//! fields than whole packets.
//!
//! Clients that share a LIP may use the same IP identification at the same time. Translated fragments therefore get a
//! new identification. The new value is derived from the flow's ports, so all directors compute the same value.
//!
//! [`SessionTable::note_fragment`]: crate::session::SessionTable::note_fragment

use holdfast_schema::flow::{Addr, FlowKey, Protocol};
use holdfast_schema::session::{ForwardingMode, SessionFlags};

use super::forward::Obstacle;
use super::proxy_guard;
use super::send::{is_fragmentable, send};
use crate::core::counters::Count;
use crate::core::packet::frame::{Frame, Verdict};
use crate::core::packet::packet_meta::{self, Content, Meta, Segment};
use crate::core::packet::tcp_edit::MAX_OPTIONS;
use crate::core::recovery::kinds::MissKind;
use crate::core::recovery::miss::MissQuery;
use crate::core::recovery::waiting_release::Outcome;
use crate::core::{BatchContext, Core};
use crate::drop_reason::DropReason;
use crate::rewrite::{Action, Packet};
use crate::session::{Lookup, Side, Slot};
use crate::wire::ip::Fragment;
use crate::wire::{Ip, ethernet, ipv4, ipv6, tcp};

struct ParsedFragment {
    fragment: Fragment,
    src: Addr,
    dst: Addr,
    /// The key that all fragments of the packet share.
    key: FlowKey,
    meta: Meta,
}

impl ParsedFragment {
    fn parse(frame: &[u8]) -> Result<ParsedFragment, DropReason> {
        let ip = Ip::in_frame(frame)?;
        let fragment = ip.fragment().ok_or(DropReason::Internal)?;
        let (src, dst, is_v6) = (ip.src(), ip.dst(), matches!(ip, Ip::V6(_)));
        let protocol = match Protocol::from_number(ip.protocol()) {
            Some(protocol) => protocol,
            // Only the first fragment shows which protocol follows the extension headers.
            None if is_v6 && fragment.offset > 0 && ip.protocol() != ipv6::ICMP => Protocol::Udp,
            None => return Err(DropReason::Fragment),
        };
        // A later fragment must not overwrite the TCP header that was checked in the first (RFC 1858).
        if protocol == Protocol::Tcp && (1..tcp::HEADER_LEN).contains(&fragment.offset) {
            return Err(DropReason::FragmentTiny);
        }
        let meta = Meta {
            content: Content::Transport(Segment::default()),
            is_v6,
            ip_header_len: ip.header_len() as u8, // at most 240
            ttl: ip.ttl(),
            dont_fragment: !matches!(&ip, Ip::V4(ip) if !ip.dont_fragment()),
            total_len: ip.total_len(),
        };
        let key = FlowKey::of_fragment(src, dst, protocol, fragment.id);
        Ok(ParsedFragment { fragment, src, dst, key, meta })
    }

    /// Parses the flow key and the transport header of a first fragment.
    fn parse_flow(&self, frame: &[u8]) -> Result<(FlowKey, Meta), DropReason> {
        let ip = Ip::in_frame(frame)?;
        let (protocol, src_port, dst_port, segment) = match ip.payload().first_chunk() {
            // The UDP length covers the whole datagram, so it cannot be validated here.
            Some([a, b, c, d, _, _, _, _]) if ip.protocol() == ipv4::PROTOCOL_UDP => {
                let ports = [[*a, *b], [*c, *d]].map(u16::from_be_bytes);
                (Protocol::Udp, ports[0], ports[1], Segment::default())
            }
            _ => packet_meta::parse_transport(ip.protocol(), ip.payload())
                .map_err(|_| DropReason::FragmentTiny)?,
        };
        let key = FlowKey { src: self.src, dst: self.dst, src_port, dst_port, protocol };
        Ok((key, Meta { content: Content::Transport(segment), ..self.meta }))
    }
}

/// The IP identification of a packet's fragments after translation. The multipliers are odd, so two flows that differ
/// in only one port never map the same identification to the same result.
fn translated_id(id: u32, [a, b, c, d]: [u8; 4]) -> u32 {
    let (src, dst) = (u16::from_be_bytes([a, b]), u16::from_be_bytes([c, d]));
    id.wrapping_add(u32::from(src).wrapping_mul(0x9e37_79b1))
        .wrapping_add(u32::from(dst).wrapping_mul(0x85eb_ca77))
}

/// Rewrites the IP identification of a fragment. `ports` are the flow's ports after translation. The frame must still
/// hold the original identification, or the low 16 bits of it if the fragment was translated from IPv6 to IPv4.
fn rewrite_id(frame: &mut Frame<'_>, ports: [u8; 4]) -> Option<()> {
    let ip = Ip::in_frame(frame.packet()).ok()?;
    let (fragment, is_v6) = (ip.fragment()?, matches!(ip, Ip::V6(_)));
    let id = translated_id(fragment.id, ports);
    let ip = frame.packet_mut().get_mut(ethernet::HEADER_LEN..)?;
    match is_v6 {
        true => {
            ip.get_mut(fragment.id_offset..)?.first_chunk_mut().map(|to| *to = id.to_be_bytes())
        }
        false => ip.first_chunk_mut().map(|header| ipv4::set_identification(header, id as u16)),
    }
}

/// Rewrites the identification of a first fragment, unless it is forwarded without address translation.
fn rewrite_first_id(frame: &mut Frame<'_>, original: &ParsedFragment) -> Option<()> {
    let ip = Ip::in_frame(frame.packet()).ok()?;
    if (ip.src(), ip.dst()) == (original.src, original.dst) {
        return None;
    }
    let ports = *ip.payload().first_chunk()?;
    rewrite_id(frame, ports)
}

impl Core {
    /// Processes an IP fragment.
    #[cold]
    #[inline(never)]
    pub(in crate::core) fn process_fragment(
        &mut self,
        ctx: &BatchContext<'_>,
        frame: &mut Frame<'_>,
    ) -> Verdict {
        match ParsedFragment::parse(frame.packet()) {
            Ok(parsed) if parsed.fragment.offset == 0 => {
                self.process_first_fragment(ctx, frame, &parsed)
            }
            Ok(parsed) => self.process_later_fragment(ctx, frame, &parsed),
            Err(reason) => self.drop(reason),
        }
    }

    fn process_first_fragment(
        &mut self,
        ctx: &BatchContext<'_>,
        frame: &mut Frame<'_>,
        parsed: &ParsedFragment,
    ) -> Verdict {
        let (key, meta) = match parsed.parse_flow(frame.packet()) {
            Ok(flow) => flow,
            Err(reason) => return self.drop(reason),
        };
        if let Some(verdict) = self.drop_if_denied(ctx, &key) {
            return verdict;
        }
        let forwarded = self.counters.forwarded_packets();
        let verdict = self.process_flow(ctx, frame, &key, &meta, None);
        // If the count of forwarded packets has not grown, the fragment is waiting, was dropped, or was replaced by a
        // reply.
        if self.counters.forwarded_packets() > forwarded {
            self.counters.add(Count::FragmentsForwarded, 1);
            if !self.table.note_fragment(&parsed.key, &key) {
                self.counters.add(Count::FragmentsForgotten, 1);
            }
            let _ = rewrite_first_id(frame, parsed);
            self.room.wake(&parsed.key);
        }
        verdict
    }

    fn process_later_fragment(
        &mut self,
        ctx: &BatchContext<'_>,
        frame: &mut Frame<'_>,
        parsed: &ParsedFragment,
    ) -> Verdict {
        let Some(key) = self.table.flow_of_fragment(&parsed.key) else {
            return self.wait_for_first_fragment(ctx, frame, parsed);
        };
        if let Some(verdict) = self.drop_if_denied(ctx, &key) {
            return verdict;
        }
        let (slot, side) = match self.table.lookup(&key) {
            Lookup::Found(slot, side) => (slot, side),
            Lookup::Absent => return self.drop(DropReason::FragmentAlone),
            Lookup::Contended => {
                self.counters.add(Count::ContendedLookups, 1);
                return self.park(ctx, frame, &parsed.key);
            }
        };
        self.table.catch_up(slot);
        let mut result = self.forward_later_fragment(ctx, frame, parsed, &key, (slot, side));
        let is_last = result.is_ok() && !parsed.fragment.more;
        let reparsed;
        if let Err(Obstacle::Fragment(max_len)) = result {
            if let Err(reason) = self.split_packet(ctx, frame, max_len) {
                return self.drop(reason);
            }
            reparsed = ParsedFragment::parse(frame.packet());
            result = match &reparsed {
                Ok(parsed) => self.forward_later_fragment(ctx, frame, parsed, &key, (slot, side)),
                Err(reason) => Err(Obstacle::Drop(*reason)),
            };
        }
        match result {
            Ok(()) => {}
            Err(Obstacle::Drop(reason)) => return self.drop(reason),
            Err(_) => return self.drop(DropReason::TooBig),
        }
        self.counters.add(Count::FragmentsForwarded, 1);
        self.count_forwarded((slot, side), frame.len() as u64, false);
        if side == Side::Client && is_last {
            self.count_last_fragment(ctx, &key, slot);
        }
        Verdict::Transmit
    }

    /// Forwards a later fragment in the same way as the first fragment. A later fragment never causes an ICMP error
    /// (RFC 1122 section 3.2.2).
    fn forward_later_fragment(
        &mut self,
        ctx: &BatchContext<'_>,
        frame: &mut Frame<'_>,
        parsed: &ParsedFragment,
        key: &FlowKey,
        (slot, side): (Slot, Side),
    ) -> Result<(), Obstacle> {
        let drop_for = |reason| Obstacle::Drop(reason);
        if parsed.meta.ttl <= 1 {
            return Err(drop_for(DropReason::TtlExpired));
        }
        let session = self.table.session(slot);
        // The fragment could overwrite TCP options that were checked in the first fragment.
        let checked = key.protocol == Protocol::Tcp && session.mode() == ForwardingMode::FullNat;
        if checked && side == Side::Client && parsed.fragment.offset < tcp::HEADER_LEN + MAX_OPTIONS
        {
            return Err(drop_for(DropReason::FragmentTiny));
        }
        // The connection has ended, but this fragment could still complete a segment whose first fragment was forwarded
        // earlier. A session with a PROXY header must not deliver data after its end.
        let flags = session.flags();
        if side == Side::Client
            && flags.has(SessionFlags::PROXY_HEADER)
            && proxy_guard::has_ended(flags)
        {
            return Err(drop_for(DropReason::ProxyHeader));
        }
        let rewrite = self.compile(ctx, (slot, side))?;
        let packet = Packet { has_ports: false, ..parsed.meta.packet(key.protocol) };
        send(&rewrite, frame, (&parsed.meta, &packet), rewrite.mtu(is_fragmentable(&parsed.meta)))?;
        match rewrite.action {
            Action::Translate => {
                rewrite_id(frame, rewrite.ports).ok_or(drop_for(DropReason::Internal))
            }
            _ => Ok(()),
        }
    }

    /// Puts a fragment into the waiting room and queries the other directors. The packet's first fragment is either
    /// late or went to another director.
    fn wait_for_first_fragment(
        &mut self,
        ctx: &BatchContext<'_>,
        frame: &mut Frame<'_>,
        parsed: &ParsedFragment,
    ) -> Verdict {
        let (tables, src) = (ctx.tables, &parsed.src);
        let to_vip = tables.is_vip(&parsed.dst);
        let is_dnat_reply = || {
            let mut protocols = [Protocol::Tcp, Protocol::Udp].into_iter();
            protocols.any(|protocol| tables.is_dnat_source(src, 0, protocol))
        };
        if !to_vip && !tables.is_lip(&parsed.dst) && !is_dnat_reply() {
            return self.drop(DropReason::NotOurs);
        }
        if ctx.outcome.is_some_and(|outcome| outcome != Outcome::Found) {
            return self.drop(DropReason::FragmentAlone);
        }
        let query = MissQuery::new(parsed.key, MissKind::Fragment);
        let admitted = self.admit_query(ctx, (&parsed.key, query), query.kind.row().priority);
        let Ok(flow) = admitted else { return self.drop(DropReason::FragmentBudget) };
        // This check visits every listener of the VIP, so the budget must limit it too.
        if tables.access().denies_on_all_ports(&parsed.dst, src) {
            return self.drop(DropReason::ClientDenied);
        }
        self.enter(ctx, frame.packet(), &flow)
            .map_or_else(|reason| self.drop(reason), |_| Verdict::Parked)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn different_ports_give_different_identifications() {
        let ports = |src: u16, dst: u16| {
            let ([a, b], [c, d]) = (src.to_be_bytes(), dst.to_be_bytes());
            [a, b, c, d]
        };
        for id in [0, 1, 0xffff] {
            let mut seen = vec![false; 1 << 16];
            let by_source = (0..=u16::MAX).map(|port| translated_id(id, ports(port, 53)) as u16);
            by_source.for_each(|id| assert!(!std::mem::replace(&mut seen[usize::from(id)], true)));
            let mut seen = vec![false; 1 << 16];
            let by_destination =
                (0..=u16::MAX).map(|port| translated_id(id, ports(53, port)) as u16);
            by_destination
                .for_each(|id| assert!(!std::mem::replace(&mut seen[usize::from(id)], true)));
        }
    }
}
