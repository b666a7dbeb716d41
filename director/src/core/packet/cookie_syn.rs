//! Reconstructs the SYN of a client that was answered with a SYN cookie.

use super::frame::Frame;
use crate::session::Session;
use crate::syn_cookie::write_segment;
use crate::wire::TcpFlags;
use crate::wire::emit::BareSegment;
use crate::wire::tcp_fields::WINDOW;

/// The window that the SYN to the backend advertises. The backend learns the real window from the client's first
/// segment.
const SYN_WINDOW: u16 = 64_240;

/// Overwrites a frame with the client's SYN, reconstructed from the session and the options in its cookie.
pub(crate) fn write_syn(frame: &mut Frame<'_>, session: &Session<'_>) -> Option<()> {
    let key = session.key();
    let syn = BareSegment {
        src: (key.src, key.src_port),
        dst: (key.dst, key.dst_port),
        seq: session.incarnation().isn,
        ack: 0,
        flags: TcpFlags::SYN,
    };
    let options = session.cookie()?.client_options(!key.src.is_v4());
    write_segment(frame, [[0; 6]; 2], &syn, SYN_WINDOW, &options.bytes())
}

/// The window of a TCP segment.
pub(crate) fn window_of(segment: &[u8]) -> Option<u16> {
    Some(u16::from_be_bytes(*segment.get(WINDOW..)?.first_chunk()?))
}
