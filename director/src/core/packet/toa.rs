//! Inserts and removes the TOA option, a TCP option of kind 254 that carries the client's address and port.
//!
//! A backend trusts this option on every connection from a LIP.
//! Therefore the option is removed from all client segments of all full-NAT listeners. On a `toa` listener the
//! director then adds its own option to each client segment until the backend has acknowledged data, because any of
//! these segments may be the one that completes the handshake.
//!
//! Segments with malformed options are dropped, and so are fragments that could overwrite options. The option kinds of
//! other TOA implementations, such as 200, are not removed. The agent accepts the option only from a LIP, only in the
//! segment that completes the handshake, and never on a connection to a VIP.

use holdfast_schema::flow::FlowKey;

use super::frame::Frame;
use super::packet_meta::{Meta, Segment};
use super::tcp_edit::{NO_OPERATION, edit_options, prepend_option, segment_of};
use crate::rewrite::is_just_before;
use crate::session::{Session, Side};
use crate::wire::proxy::address_bytes;
use crate::wire::tcp;

const KIND: u8 = 254;

/// The kind of the timestamps option (RFC 7323).
const TIMESTAMPS: u8 = 8;

/// If a segment's sequence number is within this distance of the backend's last acknowledgement, the segment is assumed
/// to belong to the session's connection rather than to a later connection from the same port. Initial sequence numbers
/// take 64 ms or more to advance by 2^20. Mistaking a segment for part of a later connection only adds a needless
/// option.
const MAX_SEQ_DISTANCE: u32 = 1 << 20;

/// The length of the option for this client.
pub(crate) fn option_len(key: &FlowKey) -> u16 {
    4 + address_bytes(&key.src).len() as u16
}

/// Replaces every option of kind 254 by padding. Returns `None` if the options are malformed: a backend might then
/// parse them differently, so the segment must be dropped.
#[inline]
pub(crate) fn remove(frame: &mut Frame<'_>, meta: &Meta) -> Option<()> {
    let segment = segment_of(frame, meta)?;
    if tcp::has_usual_options(segment) { Some(()) } else { blank_options(segment) }
}

#[inline(never)]
fn blank_options(segment: &mut [u8]) -> Option<()> {
    edit_options(segment, |option| {
        if let [KIND, ..] = option {
            option.fill(NO_OPERATION);
        }
    })
}

/// Inserts the client's address as the first option. If the client's options leave no room, only its timestamps are
/// kept: a client must not be able to hide its address by filling the option space.
pub(crate) fn insert(frame: &mut Frame<'_>, meta: &Meta, key: &FlowKey) -> Option<Meta> {
    let len = option_len(key);
    let [high, low] = key.src_port.to_be_bytes();
    let bytes = [KIND, len as u8, high, low].into_iter();
    let mut option = [0; 20];
    let bytes = bytes.chain(address_bytes(&key.src).iter().copied());
    option.iter_mut().zip(bytes).for_each(|(to, from)| *to = from);
    let option = option.get(..len.into())?;
    prepend_option(frame, meta, option, |_| true).or_else(|| {
        let mut first = true;
        prepend_option(frame, meta, option, |other| {
            matches!(other, [TIMESTAMPS, 10, ..]) && std::mem::take(&mut first)
        })
    })
}

/// Whether the backend may still be waiting for the segment that completes the handshake.
pub(crate) fn handshake_may_be_open(session: &Session<'_>) -> bool {
    let first = session.incarnation().isn.wrapping_add(1);
    // If no director has seen a packet from the backend, its sequence and acknowledgement numbers are both zero.
    let backend = session.seq_numbers(Side::Backend).filter(|numbers| *numbers != (0, 0));
    !session.flags().established()
        || backend.is_none_or(|(_, ack)| ack == first || is_just_before(ack, first))
}

/// Whether a client's segment needs the option. The option is needed if the segment may complete a handshake, either of
/// the session's connection or of a later connection from the same port.
pub(crate) fn is_needed(session: &Session<'_>, segment: &Segment) -> bool {
    let acked = session.seq_numbers(Side::Backend).map_or(segment.seq, |(_, ack)| ack);
    handshake_may_be_open(session)
        || session.had_foreign_syn()
        || segment.seq.wrapping_sub(acked).wrapping_add(MAX_SEQ_DISTANCE) > 2 * MAX_SEQ_DISTANCE
}
