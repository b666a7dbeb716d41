//! Inserts the [PROXY protocol header](crate::wire::proxy) in front of a client's first byte.
//!
//! The header is added to each segment that starts at the client's first byte, until the backend has acknowledged the
//! header. [`Shift`] translates the sequence numbers of all other segments.
//!
//! [`proxy_guard`](crate::core::forwarding::proxy_guard) decides which segments may be forwarded at all.
//!
//! Open connections keep their PROXY protocol version when the listener changes. For the header, as for the TOA option,
//! directors reduce the MSS by the added length. They also remove data from a SYN (TCP Fast Open), and the client
//! retransmits the data. With TOA, Multipath TCP falls back to plain TCP, because its options would leave no room.

use holdfast_schema::proxy::HeaderKey;
use holdfast_schema::session::SessionFlags;

use super::frame::Frame;
use super::packet_meta::{Meta, Segment};
use super::tcp_edit::prepend_payload;
use crate::rewrite::{MAX_SEQ_DISTANCE, Shift};
use crate::session::{Session, Side};
use crate::wire::tcp_fields::CHECKSUM;
use crate::wire::{Delta, TcpFlags, checksum, proxy};

/// Adds the header to a client's segment if the segment needs it. Must not be called for SYNs. The same `shift` must be
/// applied afterwards, because the session's flags may change in between.
pub(crate) fn insert(
    frame: &mut Frame<'_>,
    meta: &Meta,
    session: &Session<'_>,
    shift: &Shift,
    mac_key: &HeaderKey,
) -> Option<Meta> {
    if meta.is_reset() || !shift.carries_header(meta.segment.seq) {
        return Some(*meta);
    }
    let header = proxy::header(&session.key(), session.flags(), mac_key);
    prepend_payload(frame, meta, header.get(..shift.header_len().into())?)
}

/// Erases the MAC from a client's segment that an ICMP error quotes. A client needs only the ports and the sequence
/// number, so everything from the TCP checksum, which depends on the MAC, becomes zero. Returns the change of the error's
/// checksum.
#[cold]
pub(crate) fn erase_mac(session: &Session<'_>, quoted: &mut [u8]) -> Delta {
    match quoted.get_mut(CHECKSUM..) {
        Some(rest) if session.flags().has(SessionFlags::PROXY_MAC) => {
            let change = Delta::NONE.sums(checksum::sum(rest), 0);
            rest.fill(0);
            change
        }
        _ => Delta::NONE,
    }
}

/// Returns the metadata of a backend's segment with the acknowledgement number that the client will see. If the segment
/// acknowledges the header, this fact is recorded in the session. The frame itself is edited later.
#[cold]
pub(crate) fn in_client_numbering(meta: &Meta, session: &Session<'_>) -> Meta {
    let segment = &meta.segment;
    if !segment.flags.has(TcpFlags::ACK) || segment.flags.has(TcpFlags::SYN) {
        return *meta;
    }
    let shift = session.shift();
    let ack = shift.for_client(segment.ack);
    let sent = session.seq_numbers(Side::Client).map_or(ack, |(end, _)| end);
    let plausible = ack.wrapping_sub(sent).wrapping_add(MAX_SEQ_DISTANCE) <= 2 * MAX_SEQ_DISTANCE;
    let answered = session.flags().has(SessionFlags::BACKEND_ANSWERED);
    if shift.covers_header(segment.ack) && plausible && answered {
        session.set_flags(SessionFlags::PROXY_HEADER_ACKED);
    }
    Meta { segment: Segment { ack, ..*segment }, ..*meta }
}
