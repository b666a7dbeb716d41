//! Splits a client's segments that exceed the backend's MSS, because a backend with a small MTU would drop them
//! silently. Such segments occur because the director must announce an MSS when it sends a SYN cookie, before it knows
//! the backend's MSS.
//!
//! An oversized segment is first parked in the waiting room, because only the code that releases parked packets can
//! emit several frames.

use holdfast_schema::flow::FlowKey;

use crate::core::context::Context;
use crate::core::counters::Count;
use crate::core::packet::frame::Frame;
use crate::core::packet::packet_meta::{Class, Meta, classify, is_fragment};
use crate::core::packet::tcp_edit::{remove_leading, segment_of, truncate};
use crate::session::{Lookup, Side};
use crate::syn_cookie::Cookie;
use crate::wire::tcp_fields::header_len;
use crate::wire::{ethernet, tcp};

/// The maximum frame length that the MSS in a SYN cookie permits.
pub(crate) const MAX_FRAME: usize = ethernet::HEADER_LEN + 1_500;

/// If a client's packet exceeds the backend's MSS and can be split, returns the maximum IP length of each resulting
/// packet.
pub(super) fn exceeded_len(cookie: Cookie, frame: &Frame<'_>, meta: &Meta) -> Option<usize> {
    let max_len =
        usize::from(cookie.segment_limit()?) + usize::from(meta.ip_header_len) + tcp::HEADER_LEN;
    let is_divisible =
        meta.is_midstream() && frame.len() <= MAX_FRAME && !is_fragment(frame.packet());
    (is_divisible && usize::from(meta.total_len) > max_len).then_some(max_len)
}

/// If a frame that leaves the waiting room holds an oversized segment, returns the maximum IP length of its parts.
pub(crate) fn part_len(ctx: &Context, frame: &Frame<'_>, key: &FlowKey) -> Option<usize> {
    let Lookup::Found(slot, Side::Client) = ctx.sessions.lookup(key) else { return None };
    let cookie = ctx.session(slot).cookie()?;
    let Ok(Class::Flow(_, meta)) = classify(frame.packet()) else { return None };
    exceeded_len(cookie, frame, &meta)
}

/// Moves the first part of an oversized segment's payload into `leading`, as a separate segment of `max_len` bytes. Returns
/// the metadata of that segment, or `None` if `frame` is unchanged.
pub(crate) fn split_leading(
    ctx: &Context,
    frame: &mut Frame<'_>,
    leading: &mut Frame<'_>,
    max_len: usize,
) -> Option<Meta> {
    let Ok(Class::Flow(_, meta)) = classify(frame.packet()) else { return None };
    leading.assign(frame.packet())?;
    truncate(leading, &meta, max_len)?;
    let Ok(Class::Flow(_, leading_meta)) = classify(leading.packet()) else { return None };
    let segment = segment_of(leading, &leading_meta)?;
    remove_leading(frame, &meta, segment.len().checked_sub(header_len(segment)?)?)?;
    ctx.count(Count::PacketsDivided);
    Some(leading_meta)
}
