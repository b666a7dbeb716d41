//! Forwards the fragments that follow the first fragment of a packet.

use holdfast_schema::flow::{FlowKey, Protocol};
use holdfast_schema::session::{ForwardingMode, SessionFlags};

use super::fragmenter::split_packet;
use super::proxy_guard;
use super::send::{is_fragmentable, send};
use crate::core::admission::udp_replies::count_last_fragment;
use crate::core::context::{Context, Found};
use crate::core::counters::Count;
use crate::core::egress::Egress;
use crate::core::packet::fragment::{ParsedFragment, rewrite_id};
use crate::core::packet::frame::Frame;
use crate::core::step::Obstacle;
use crate::core::support::Support;
use crate::drop_reason::DropReason;
use crate::rewrite::{Action, Rewrite, Shape};
use crate::wire::tcp;
use crate::wire::tcp_fields::MAX_OPTIONS;

/// Forwards a later fragment with the session of its first fragment, and splits it if it exceeds the next hop's MTU. `key`
/// is the key of its flow.
pub(crate) fn forward_later_fragment(
    ctx: &Context,
    support: &mut Support,
    frame: &mut Frame<'_>,
    parsed: &ParsedFragment,
    key: &FlowKey,
    found: Found,
) -> Result<(), DropReason> {
    ctx.sessions.flow_entries().catch_up(found.slot());
    let compile = |egress: &mut Egress| check_and_compile(ctx, egress, parsed, key.protocol, found);
    let is_last = send_later_fragment(ctx, support, frame, parsed, key.protocol, compile)?;
    support.egress.count_forwarded(ctx, found, frame.len(), false);
    if found.is_from_client() && is_last {
        count_last_fragment(ctx, &mut support.protection, key, &found.session);
    }
    Ok(())
}

/// Rewrites a later fragment with the result of `compile`. Returns whether the frame then holds the packet's last
/// fragment.
pub(super) fn send_later_fragment(
    ctx: &Context,
    support: &mut Support,
    frame: &mut Frame<'_>,
    parsed: &ParsedFragment,
    protocol: Protocol,
    compile: impl FnOnce(&mut Egress) -> Result<Rewrite, Obstacle>,
) -> Result<bool, DropReason> {
    // A later fragment never causes an ICMP error (RFC 1122 section 3.2.2).
    let reason = |obstacle| match obstacle {
        Obstacle::Drop(reason) => reason,
        _ => DropReason::TooBig,
    };
    if parsed.meta.ttl <= 1 {
        return Err(DropReason::TtlExpired);
    }
    let rewrite = compile(&mut support.egress).map_err(reason)?;
    let mut result = translate(&rewrite, frame, parsed, protocol);
    let is_last = result.is_ok() && !parsed.fragment.more;
    if let Err(Obstacle::Fragment(max_len)) = result {
        split_packet(ctx, &mut support.waiting, frame, max_len)?;
        let parsed = ParsedFragment::parse(frame.packet())?;
        result = translate(&rewrite, frame, &parsed, protocol);
    }
    result.map_err(reason)?;
    ctx.count(Count::FragmentsForwarded);
    Ok(is_last)
}

/// Returns the session's rewrite, unless the fragment must not reach the session's other end.
fn check_and_compile(
    ctx: &Context,
    egress: &mut Egress,
    parsed: &ParsedFragment,
    protocol: Protocol,
    found: Found,
) -> Result<Rewrite, Obstacle> {
    // The fragment could overwrite TCP options that were checked in the first fragment.
    let checked = protocol == Protocol::Tcp && found.session.mode() == ForwardingMode::FullNat;
    if checked && found.is_from_client() && parsed.fragment.offset < tcp::HEADER_LEN + MAX_OPTIONS {
        return Err(Obstacle::Drop(DropReason::FragmentTiny));
    }
    // The connection has ended, but this fragment could still complete a segment whose first fragment was forwarded
    // earlier. A session with a PROXY header must not deliver data after its end.
    let flags = found.session.flags();
    if found.is_from_client()
        && flags.has(SessionFlags::PROXY_HEADER)
        && proxy_guard::has_ended(flags)
    {
        return Err(Obstacle::Drop(DropReason::ProxyHeader));
    }
    egress.compile(ctx, found)
}

/// Rewrites a later fragment in the same way as the first fragment.
fn translate(
    rewrite: &Rewrite,
    frame: &mut Frame<'_>,
    parsed: &ParsedFragment,
    protocol: Protocol,
) -> Result<(), Obstacle> {
    let shape = Shape { has_ports: false, ..parsed.meta.shape(protocol) };
    send(rewrite, frame, &parsed.meta, &shape, rewrite.mtu(is_fragmentable(&parsed.meta)))?;
    match rewrite.action {
        Action::Translate => {
            rewrite_id(frame, rewrite.ports).ok_or(Obstacle::Drop(DropReason::Internal))
        }
        _ => Ok(()),
    }
}
