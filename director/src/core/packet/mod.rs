//! Parses, edits and generates single packets. These functions keep no state.

pub(super) mod cookie_syn;
pub(super) mod fragment;
pub(super) mod frame;
pub(super) mod local_reply;
pub(super) mod packet_meta;
pub(super) mod proxy_header;
pub(super) mod tcp_edit;
pub(super) mod tcp_state;
pub(super) mod toa;

use holdfast_schema::flow::{FlowKey, Protocol};

use frame::Frame;
use packet_meta::{Meta, is_fragment};
use tcp_edit::segment_of;

/// A packet of a flow, or an ICMP error about it, on its way through the core.
pub(crate) struct Packet<'p, 'f> {
    pub(crate) frame: &'p mut Frame<'f>,
    pub(crate) key: &'p FlowKey,
    /// Once the packet is validated, the sequence numbers in here are those that the client sees.
    pub(crate) meta: Meta,
}

impl Packet<'_, '_> {
    #[inline]
    pub(crate) fn bytes(&self) -> &[u8] {
        self.frame.packet()
    }

    #[inline]
    pub(crate) fn is_tcp(&self) -> bool {
        self.key.protocol == Protocol::Tcp
    }

    pub(crate) fn is_fragment(&self) -> bool {
        is_fragment(self.bytes())
    }

    /// The transport header and the payload.
    #[inline]
    pub(crate) fn transport(&mut self) -> Option<&mut [u8]> {
        segment_of(self.frame, &self.meta)
    }
}
