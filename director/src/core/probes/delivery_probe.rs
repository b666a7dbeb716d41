//! Answers delivery probes: echo requests that a director sends through a router to a VIP or a LIP.
//!
//! A probe differs from an ordinary echo request in two ways. It is answered for every VIP and LIP, whatever the health
//! of the backends. Also, the reply goes straight back to the router that delivered the request. A route lookup would
//! not work for the reply, because this director may have sent the probe itself and has no next hop for its own
//! address.
//!
//! The probes test whether the routers deliver packets for these addresses. The data consists of a magic number, a
//! token of eight bytes and, since release 0.5.0, four zeros. The reply replaces the zeros with the director's ID and
//! the ID's complement, which leaves the checksum unchanged.

use holdfast_schema::flow::Addr;

use crate::core::counters::Count;
use crate::core::packet::frame::{Frame, Verdict};
use crate::core::packet::local_reply;
use crate::core::recovery::unknown_session;
use crate::core::{BatchContext, Core};
use crate::drop_reason::DropReason;
use crate::tables::NextHop;
use crate::wire::{Ip, ethernet, icmp};

/// The first bytes of a probe's echo data.
pub const DELIVERY_PROBE_MAGIC: [u8; 8] = *b"holdfast";

/// Whether an echo request is a delivery probe.
pub(in crate::core) fn is_probe(frame: &[u8]) -> bool {
    let data = Ip::in_frame(frame).ok().and_then(|ip| ip.payload().get(icmp::HEADER_LEN..));
    data.is_some_and(|data| data.starts_with(&DELIVERY_PROBE_MAGIC))
}

/// The next hop that leads back to the neighbour that delivered a frame.
fn return_hop(frame: &[u8]) -> Option<NextHop> {
    let (src_mac, rest) = frame.split_first_chunk()?;
    Some(NextHop { src_mac: *src_mac, dst_mac: *rest.first_chunk()?, mtu: u16::MAX })
}

fn write_responder(frame: &mut [u8], id: u16) -> Option<()> {
    const OFFSET: usize = icmp::HEADER_LEN + DELIVERY_PROBE_MAGIC.len() + 8;
    let ip = Ip::in_frame(frame).ok().filter(|ip| ip.payload().get(OFFSET..) == Some(&[0; 4]))?;
    let end = ethernet::HEADER_LEN + usize::from(ip.total_len());
    *frame.get_mut(..end)?.last_chunk_mut()? = (u32::from(id) << 16 | u32::from(!id)).to_be_bytes();
    Some(())
}

impl Core {
    /// Turns a probe into its reply.
    #[cold]
    pub(in crate::core) fn answer_delivery_probe(
        &mut self,
        ctx: &BatchContext<'_>,
        frame: &mut Frame<'_>,
        src: &Addr,
        dst: &Addr,
    ) -> Verdict {
        if !ctx.tables.is_vip(dst) && !ctx.tables.is_lip(dst) {
            return self.drop(DropReason::NotOurs);
        }
        let hop = return_hop(frame.packet()).filter(|hop| hop.dst_mac[0] & 1 == 0);
        let Some(hop) = hop.filter(|_| unknown_session::may_be_client(ctx.tables, src)) else {
            return self.drop(DropReason::BadSource);
        };
        if local_reply::echo(frame, &hop).is_none() {
            return self.drop(DropReason::Internal);
        }
        write_responder(frame.packet_mut(), self.table.me().0 as u16);
        self.counters.add(Count::AnsweredEcho, 1);
        Verdict::Transmit
    }
}
