//! Defines the per-session state for connections that began with a SYN cookie.

use std::hash::Hasher;

use holdfast_schema::bucket::BucketKey;
use holdfast_schema::flow::FlowKey;
use holdfast_schema::session::SessionRecord;
use siphasher::sip::SipHasher13;

use super::options::NO_SCALE;
use super::{SynOptions, WINDOW_SCALE};

/// The client's packed options.
const CLIENT_OPTIONS: u32 = 0x7f;
/// The offset of the four bits that hold the backend's window scale.
const BACKEND_SCALE_SHIFT: u32 = 8;
/// Set once the backend has answered. Recording the answer sets bits but never clears any, as [`SessionRecord::merge`]
/// requires.
const ANSWERED: u32 = 1 << 12;
/// The offset of the 16-bit [segment limit](Cookie::segment_limit). These bits are 0 if there is no limit.
const LIMIT_SHIFT: u32 = 16;
/// The minimum value of `Cookie::segment_limit`. It leaves room for data even in a segment with the longest TCP
/// options.
const MIN_LIMIT: u16 = 64;

/// The values needed to translate between a session's two handshakes: the client's with a director, and the director's
/// with the backend. They change once, when the backend answers.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub struct Cookie {
    /// The number that is added to the backend's sequence numbers. Until the backend answers, it is the sequence number
    /// that the client expects next. If the backend refuses the SYN, its reset has sequence number 0, so this initial
    /// value translates the reset correctly.
    pub(crate) delta: u32,
    pub(crate) options: u32,
}

impl Cookie {
    /// The state of a cookie whose backend has not answered.
    pub fn new(cookie: u32) -> Cookie {
        Cookie { delta: cookie.wrapping_add(1), options: cookie & CLIENT_OPTIONS }
    }

    pub(crate) fn of(record: &SessionRecord) -> Cookie {
        Cookie { delta: record.isn_delta, options: record.cookie_options }
    }

    /// A keyed hash of the flow and its cookie, which is the same on all directors. Use it only before the backend has
    /// answered.
    pub fn fingerprint(self, flow: &FlowKey, key: &BucketKey) -> u64 {
        let mut hasher = SipHasher13::new_with_key(&key.0);
        hasher.write([flow.src.0, flow.dst.0].as_flattened());
        hasher.write([flow.src_port, flow.dst_port].map(u16::to_be_bytes).as_flattened());
        hasher.write(&self.delta.to_be_bytes());
        hasher.finish()
    }

    pub(crate) fn is_answered(self) -> bool {
        self.options & ANSWERED != 0
    }

    /// The state after the backend's first SYN-ACK, which has this sequence number and window scale.
    pub(crate) fn answered(self, isn: u32, scale: Option<u8>) -> Cookie {
        let scale = u32::from(scale.unwrap_or(NO_SCALE));
        Cookie {
            delta: self.delta.wrapping_sub(1).wrapping_sub(isn),
            options: self.options | scale << BACKEND_SCALE_SHIFT | ANSWERED,
        }
    }

    pub(crate) fn with_segment_limit(self, limit: Option<u16>) -> Cookie {
        let limit = limit.map_or(0, |limit| limit.max(MIN_LIMIT));
        Cookie { options: self.options | u32::from(limit) << LIMIT_SHIFT, ..self }
    }

    /// The backend's MSS limit. It is set only if the cookie's SYN-ACK may have announced a larger MSS to the client.
    pub(crate) fn segment_limit(self) -> Option<u16> {
        Some((self.options >> LIMIT_SHIFT) as u16).filter(|limit| *limit >= MIN_LIMIT)
    }

    pub(crate) fn client_options(self, is_v6: bool) -> SynOptions {
        SynOptions::unpack(self.options as u8, is_v6)
    }

    /// The left shift that converts an advertised window to the scale that its receiver expects. A negative value means
    /// a right shift.
    pub(crate) fn window_shift(self, from_backend: bool) -> i8 {
        let scale = |offset: u32| (self.options >> offset & 15) as u8;
        match (scale(0), scale(BACKEND_SCALE_SHIFT), from_backend) {
            (NO_SCALE, ..) => 0,
            // The client has negotiated window scaling with the director, but the backend has declined it. Convert the
            // client's windows to unscaled values.
            (client, NO_SCALE, false) => client.cast_signed(),
            (_, NO_SCALE, true) => -WINDOW_SCALE.cast_signed(),
            (_, _, false) => 0,
            (_, backend, true) => backend.cast_signed() - WINDOW_SCALE.cast_signed(),
        }
    }
}
