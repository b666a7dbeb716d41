//! Splits a client's segments that exceed the backend's MSS, because a backend with a small MTU would drop them
//! silently. Such segments occur because the director must announce an MSS when it sends a SYN cookie, before it knows
//! the backend's MSS.
//!
//! An oversized segment is first parked in the waiting room, because only the code that releases parked packets can
//! emit several frames.

use holdfast_schema::flow::FlowKey;

use crate::core::counters::Count;
use crate::core::packet::frame::{Frame, HEADROOM, Verdict};
use crate::core::packet::packet_meta::{Class, Meta, classify, is_fragment};
use crate::core::packet::tcp_edit::{remove_leading, segment_of, truncate};
use crate::core::{BatchContext, Core, Release};
use crate::session::{Lookup, Side};
use crate::syn_cookie::Cookie;
use crate::wire::tcp_fields::header_len;
use crate::wire::{ethernet, tcp};

/// The maximum frame length that the MSS in a SYN cookie permits.
const MAX_FRAME: usize = ethernet::HEADER_LEN + 1_500;

/// If a client's packet exceeds the backend's MSS and can be split, returns the maximum IP length of each resulting
/// packet.
pub(super) fn exceeded_len(cookie: Cookie, frame: &Frame<'_>, meta: &Meta) -> Option<usize> {
    let max_len =
        usize::from(cookie.segment_limit()?) + usize::from(meta.ip_header_len) + tcp::HEADER_LEN;
    let is_divisible =
        meta.is_midstream() && frame.len() <= MAX_FRAME && !is_fragment(frame.packet());
    (is_divisible && usize::from(meta.total_len) > max_len).then_some(max_len)
}

impl Core {
    /// Splits an oversized segment as it leaves the waiting room. Removes the first part of the payload from `frame`,
    /// and processes that part as a separate segment. Returns `None` if the frame is unchanged.
    pub(in crate::core) fn release_leading(
        &mut self,
        ctx: &BatchContext<'_>,
        frame: &mut Frame<'_>,
        key: &FlowKey,
        release: &mut Release<'_>,
    ) -> Option<Verdict> {
        let Lookup::Found(slot, Side::Client) = self.table.lookup(key) else { return None };
        let cookie = self.table.session(slot).cookie()?;
        let Ok(Class::Flow(_, meta)) = classify(frame.packet()) else { return None };
        let max_len = exceeded_len(cookie, frame, &meta)?;
        let mut bytes = [0; HEADROOM + MAX_FRAME];
        bytes.get_mut(HEADROOM..HEADROOM + frame.len())?.copy_from_slice(frame.packet());
        let mut leading = Frame::new(&mut bytes, HEADROOM, frame.len());
        truncate(&mut leading, &meta, max_len)?;
        let Ok(Class::Flow(_, leading_meta)) = classify(leading.packet()) else { return None };
        let segment = segment_of(&mut leading, &leading_meta)?;
        remove_leading(frame, &meta, segment.len().checked_sub(header_len(segment)?)?)?;
        self.counters.add(Count::PacketsDivided, 1);
        let verdict = self.process_flow(ctx, &mut leading, key, &leading_meta, None);
        if verdict != Verdict::Parked {
            release(&mut leading, verdict);
        }
        Some(verdict)
    }
}
