//! Joins the two handshakes of a session that began with a [SYN cookie](crate::syn_cookie). The client treats the
//! cookie as the backend's initial sequence number, and was given a fixed window scale. The backend chooses its own
//! values, so sequence numbers and windows must be translated.

use super::shift::edit_sack_edges;
use crate::syn_cookie::Cookie;
use crate::wire::tcp_fields::{ACKNOWLEDGEMENT, SEQUENCE, WINDOW, header_len, update_checksum};
use crate::wire::{Delta, TcpFlags, tcp};

/// The translation of sequence numbers and windows for one direction of a session that began with a SYN cookie.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Splice {
    /// The number that is added to the backend's sequence numbers, and subtracted from the client's acknowledgements.
    pub(crate) delta: u32,
    /// The number of bits, from -7 to 14, by which windows are shifted to the left.
    pub(crate) window_shift: i8,
}

impl Splice {
    pub(crate) fn new(cookie: Cookie, from_backend: bool) -> Splice {
        Splice { delta: cookie.delta, window_shift: cookie.window_shift(from_backend) }
    }

    /// Converts a window to the receiver's scale, rounding up. Rounding down could shrink the window below one segment,
    /// and the sender would then stall until a timer fires. If the sender overruns the real window, it retransmits the
    /// excess bytes.
    fn window(self, window: u16) -> u16 {
        let scaled = (u64::from(window) << (8 + self.window_shift)).div_ceil(1 << 8);
        u16::try_from(scaled).unwrap_or(u16::MAX)
    }

    /// Edits a segment. A SYN is left unchanged, because it opens another connection. Returns `None` if the options are
    /// malformed.
    #[inline(always)]
    pub(super) fn apply(self, segment: &mut [u8], from_backend: bool) -> Option<()> {
        let header: &mut [u8; tcp::HEADER_LEN] = segment.first_chunk_mut()?;
        let flags = TcpFlags(header[13]);
        if flags.has(TcpFlags::SYN) || !from_backend && !flags.has(TcpFlags::ACK) {
            return Some(());
        }
        let (position, added) = if from_backend {
            (SEQUENCE, self.delta)
        } else {
            (ACKNOWLEDGEMENT, self.delta.wrapping_neg())
        };
        let number = header.get_mut(position..)?.first_chunk_mut()?;
        let new = u32::from_be_bytes(*number).wrapping_add(added).to_be_bytes();
        let mut change = Delta::NONE.quad(std::mem::replace(number, new), new);
        if self.window_shift != 0 {
            let window = header.get_mut(WINDOW..)?.first_chunk_mut()?;
            let old = u16::from_be_bytes(*window);
            *window = self.window(old).to_be_bytes();
            change = change.word(old, self.window(old));
        }
        update_checksum(header, change)?;
        if from_backend || header_len(header)? == tcp::HEADER_LEN {
            Some(())
        } else {
            edit_sack_edges(segment, |edge| edge.wrapping_add(added))
        }
    }

    /// Translates the sequence number quoted in an ICMP error back to the value that the backend sent. The backend
    /// validates that number (RFC 5927 section 4.1).
    pub(super) fn restore_quote(self, quoted: &mut [u8]) -> Option<()> {
        let field: &mut [u8; 4] = quoted.get_mut(SEQUENCE..)?.first_chunk_mut()?;
        *field = u32::from_be_bytes(*field).wrapping_sub(self.delta).to_be_bytes();
        Some(())
    }
}
