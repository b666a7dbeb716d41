//! Moves frames through a queue pair, which consists of the rings and the packet memory of one receive queue.
//!
//! A chunk is in one of four states: in the free list, lent to the kernel for receiving (fill ring, receive ring), held
//! by the worker during a batch, or lent to the kernel for sending (transmit ring, completion ring). The packet core
//! rewrites a forwarded frame in place. The frame is then sent from the same chunk.

mod reassembly;

use std::io;
use std::sync::Arc;

use self::reassembly::{ReassembledPacket, Reassembler, XDP_PKT_CONTD};
use super::PacketCore;
use super::counters::{IoCounters, add};
use crate::core::{BATCH, DropReason, Frame, Verdict};
use crate::fast_lane::{self, Ticket};
use crate::xdp::Rings;
use crate::xdp::ring::{CompletionRing, Descriptor, FillRing, RxObserver, RxRing, TxRing};
use crate::xdp::umem::{Chunk, Umem};

/// A callback that sends a packet if the packet must leave through another interface. It returns the result of
/// sending, or `None` if the packet does not belong on another interface.
pub(crate) type OtherInterface<'e> = dyn FnMut(&[u8]) -> Option<Result<(), DropReason>> + 'e;

/// The number of frames in a typical small batch. Such a batch is processed with smaller arrays, because initialising
/// full-size arrays would take most of the processing time.
const SMALL_BATCH: usize = 4;

/// The maximum number of kicks (system calls that make the kernel send) per flush. Any remaining frames wait for the
/// worker's next loop iteration.
const MAX_KICKS: u32 = 32;

/// The maximum number of tickets that wait to be reported to the fast lane. A ticket is the serial number of a packet
/// that the fast lane has passed to the worker. Omitting a ticket is harmless: the fast lane merely passes one more
/// packet to the worker.
const MAX_TICKETS: usize = 1_024;

/// A received frame that the worker holds.
#[derive(Debug)]
struct HeldFrame {
    chunk: Chunk,
    /// The reassembled frame, if it is longer than a chunk.
    reassembled: Option<Box<[u8]>>,
    start: usize,
    length: usize,
}

/// The rings and packet memory of one queue.
#[derive(Debug)]
pub(crate) struct QueuePair {
    umem: Umem,
    fill: FillRing,
    completion: CompletionRing,
    rx: RxRing,
    tx: TxRing,
    free: Vec<Chunk>,
    /// The number of free chunks that are reserved for copies of packets. Without this reserve, the receive ring and
    /// the fill ring could hold all chunks. Every packet that leaves the waiting room would then be dropped for lack of
    /// a chunk.
    reserve: usize,
    held: [Option<HeldFrame>; BATCH],
    reassembler: Reassembler,
    counters: Arc<IoCounters>,
    /// The tickets (serial numbers from the fast lane) of the frames taken from the receive ring.
    tickets: Vec<Ticket>,
    /// The network card's alias (a synthetic MAC address used inside the director) and its real MAC address. `None` for
    /// the private veth pair, where the BPF programs translate between the two.
    pub(crate) card: Option<([u8; 6], [u8; 6])>,
}

impl QueuePair {
    /// Takes ownership of the rings and gives the kernel chunks to receive into.
    pub(crate) fn new(rings: Rings, counters: Arc<IoCounters>) -> QueuePair {
        let Rings { umem, frame_bytes, chunks: free, fill, completion, rx, tx } = rings;
        let held = [const { None }; BATCH];
        let reassembler = if frame_bytes > umem.chunk_bytes() {
            // Allocate for one packet more than a full batch, because the next packet may be partly received.
            Reassembler::new(BATCH + 1, frame_bytes as usize)
        } else {
            Reassembler::default()
        };
        let mut queue_pair = QueuePair {
            umem,
            fill,
            completion,
            rx,
            tx,
            reserve: free.len() / 8,
            free,
            held,
            reassembler,
            counters,
            tickets: Vec::with_capacity(MAX_TICKETS),
            card: None,
        };
        queue_pair.refill();
        queue_pair
    }

    /// Reclaims the chunks of sent frames and gives the kernel free chunks to receive into.
    pub(crate) fn recycle(&mut self) {
        while let Some(address) = self.completion.pop() {
            match self.umem.reclaim(address) {
                Some((chunk, _)) => self.free.push(chunk),
                None => add(&self.counters.bad_descriptor, 1),
            }
        }
        self.completion.release();
        self.refill();
    }

    /// The number of free chunks that the fill ring may take.
    pub(crate) fn spare_chunks(&self) -> usize {
        self.free.len().saturating_sub(self.reserve)
    }

    fn refill(&mut self) {
        let room = self.spare_chunks().min(self.fill.free_entries() as usize);
        if room == 0 {
            return;
        }
        for _ in 0..room {
            let Some(chunk) = self.free.pop() else { break };
            // There is room, so the push succeeds.
            self.fill.push(self.umem.lend(chunk));
        }
        self.fill.publish();
    }

    /// Receives a batch and passes it to the packet core. Frames to be sent go into the transmit ring, unless
    /// `other_interface` sends them through another interface. Returns the number of frames received.
    pub(crate) fn forward<C: PacketCore>(
        &mut self,
        now_ns: u64,
        core: &mut C,
        other_interface: Option<&mut OtherInterface<'_>>,
    ) -> usize {
        let count = self.receive();
        match count {
            0 => {}
            1..=SMALL_BATCH => {
                self.process_held::<C, SMALL_BATCH>(count, now_ns, core, other_interface)
            }
            _ => self.process_held::<C, BATCH>(count, now_ns, core, other_interface),
        }
        count
    }

    /// Passes the held frames (at most `CAPACITY`) to the packet core and carries out its verdicts.
    fn process_held<C: PacketCore, const CAPACITY: usize>(
        &mut self,
        count: usize,
        now_ns: u64,
        core: &mut C,
        mut other_interface: Option<&mut OtherInterface<'_>>,
    ) {
        // The core sets a verdict for every frame. If the core missed a frame, that frame would be dropped.
        let mut verdicts = [Verdict::Drop(DropReason::Internal); CAPACITY];
        let umem = &self.umem;
        let Some(held) = self.held.first_chunk_mut::<CAPACITY>() else { return };
        let mut frames = held.each_mut().map(|held| match held {
            Some(HeldFrame { reassembled: Some(bytes), start, length, .. }) => {
                Frame::new(bytes, *start, *length)
            }
            Some(HeldFrame { chunk, start, length, .. }) => {
                Frame::new(umem.bytes(chunk), *start, *length)
            }
            None => Frame::new(&mut [], 0, 0),
        });
        if let Some((alias, _)) = self.card {
            let destinations =
                frames[..count].iter_mut().filter_map(|f| f.packet_mut().first_chunk_mut());
            destinations.for_each(|destination| *destination = alias);
        }
        core.process(now_ns, &mut frames[..count], &mut verdicts[..count]);
        let extents = frames.map(|frame| (frame.offset(), frame.len()));
        for index in 0..count {
            let Some(mut held) = self.held[index].take() else { continue };
            let (start, length) = extents[index];
            let mut verdict = verdicts[index];
            if let Some(other_interface) =
                other_interface.as_mut().filter(|_| verdict == Verdict::Transmit)
            {
                let bytes = match &held.reassembled {
                    Some(bytes) => bytes,
                    None => &*self.umem.bytes(&mut held.chunk),
                };
                if let Some(sent) =
                    other_interface(bytes.get(start..start + length).unwrap_or_default())
                {
                    if let Err(reason) = sent {
                        core.on_unsent(reason);
                    }
                    // The other interface sent a copy of the frame. `Parked` makes the code below free the original.
                    verdict = Verdict::Parked;
                }
            }
            let sent = match (verdict, held.reassembled) {
                (Verdict::Transmit, None) => self.transmit(held.chunk, start, length),
                (Verdict::Transmit, Some(bytes)) => {
                    let packet = bytes.get(start..start + length).unwrap_or_default();
                    let sent = self.transmit_multi_buffer(held.chunk, packet);
                    self.reassembler.recycle(bytes);
                    sent
                }
                (_, reassembled) => {
                    self.free.push(held.chunk);
                    if let Some(bytes) = reassembled {
                        self.reassembler.recycle(bytes);
                    }
                    Ok(())
                }
            };
            if let Err(reason) = sent {
                core.on_unsent(reason);
            }
        }
    }

    /// Fills `held` from the receive ring, starting at index 0.
    fn receive(&mut self) -> usize {
        let mut count = 0;
        while count < BATCH {
            let Some(descriptor) = self.rx.pop() else { break };
            let Some((mut chunk, mut start)) = self.umem.reclaim(descriptor.address) else {
                add(&self.counters.bad_descriptor, 1);
                continue;
            };
            let mut length = descriptor.length as usize;
            let continued = self.reassembler.has_partial();
            if !continued {
                let bytes = self.record_ticket(&mut chunk, start, length);
                (start, length) = (start + bytes, length - bytes);
            }
            let held = if continued || descriptor.options & XDP_PKT_CONTD != 0 {
                self.append_buffer(chunk, (start, length), descriptor.options & XDP_PKT_CONTD != 0)
            } else {
                Some(HeldFrame { chunk, reassembled: None, start, length })
            };
            if held.is_some() {
                self.held[count] = held;
                count += 1;
            }
        }
        self.rx.release();
        add(&self.counters.received, count as u64);
        count
    }

    /// Records the ticket at the start of a frame, if there is one. Returns the ticket's length in bytes.
    #[inline]
    fn record_ticket(&mut self, chunk: &mut Chunk, start: usize, length: usize) -> usize {
        let frame = self.umem.bytes(chunk).get(start..start + length);
        let Some((ticket, bytes)) = frame.and_then(fast_lane::ticket) else { return 0 };
        self.tickets.pop_if(|last| last.queue == ticket.queue);
        if self.tickets.len() < MAX_TICKETS {
            self.tickets.push(ticket);
        }
        bytes
    }

    /// Appends a buffer to a multi-buffer packet. Returns the packet if this was its last buffer.
    #[cold]
    fn append_buffer(
        &mut self,
        chunk: Chunk,
        extent: (usize, usize),
        continued: bool,
    ) -> Option<HeldFrame> {
        self.free.extend(self.reassembler.add(&self.umem, chunk, extent));
        if continued {
            return None;
        }
        match self.reassembler.finish()? {
            Ok(ReassembledPacket { bytes, length, chunk }) => Some(HeldFrame {
                chunk,
                reassembled: Some(bytes),
                start: reassembly::START,
                length,
            }),
            Err(chunk) => {
                self.free.push(chunk);
                add(&self.counters.bad_length, 1);
                None
            }
        }
    }

    /// Discards the current contents of the receive ring. Returns the number of frames and of bytes.
    pub(crate) fn discard(&mut self) -> (u64, u64) {
        let mut waiting = 0;
        let mut bytes = 0;
        let mut continued = self.reassembler.has_partial();
        for _ in 0..self.rx.waiting() {
            let Some(descriptor) = self.rx.pop() else { break };
            let mut length = descriptor.length as usize;
            match self.umem.reclaim(descriptor.address) {
                Some((mut chunk, start)) => {
                    if !continued {
                        length -= self.record_ticket(&mut chunk, start, length);
                    }
                    self.free.push(chunk);
                }
                None => add(&self.counters.bad_descriptor, 1),
            }
            continued = descriptor.options & XDP_PKT_CONTD != 0;
            waiting += u64::from(!continued);
            bytes += length as u64;
        }
        self.rx.release();
        self.free.extend(self.reassembler.discard_partial());
        add(&self.counters.received, waiting);
        add(&self.counters.stale, waiting);
        (waiting, bytes)
    }

    /// Writes the card's MAC address into the source field of the frame that begins at `start`.
    #[inline]
    fn set_source(&self, chunk: &mut Chunk, start: usize) {
        if let Some(((_, mac), source)) =
            self.card.zip(self.umem.bytes(chunk).get_mut(start + 6..start + 12))
        {
            source.copy_from_slice(&mac);
        }
    }

    fn transmit(
        &mut self,
        mut chunk: Chunk,
        start: usize,
        length: usize,
    ) -> Result<(), DropReason> {
        if length == 0 {
            self.free.push(chunk);
            add(&self.counters.bad_length, 1);
            return Err(DropReason::BadLength);
        }
        self.set_source(&mut chunk, start);
        let address = self.umem.lend(chunk) + start as u64;
        if self.tx.push(Descriptor { address, length: length as u32, options: 0 }) {
            add(&self.counters.transmitted, 1);
            return Ok(());
        }
        self.free.extend(self.umem.reclaim(address).map(|(chunk, _)| chunk));
        add(&self.counters.tx_ring_full, 1);
        Err(DropReason::TxRingFull)
    }

    /// Sends a packet that may be longer than a chunk. The first buffer uses `first`, and the others use free chunks.
    #[cold]
    fn transmit_multi_buffer(&mut self, first: Chunk, packet: &[u8]) -> Result<(), DropReason> {
        let size = self.umem.chunk_bytes() as usize;
        let buffer_count = packet.len().div_ceil(size);
        let fault = if buffer_count == 0 {
            Some((&self.counters.bad_length, DropReason::BadLength))
        } else if buffer_count > self.free.len() + 1 {
            Some((&self.counters.no_free_chunk, DropReason::NoFreeChunk))
        } else if buffer_count > self.tx.free_entries() as usize {
            Some((&self.counters.tx_ring_full, DropReason::TxRingFull))
        } else {
            None
        };
        self.free.push(first);
        if let Some((counter, reason)) = fault {
            add(counter, 1);
            return Err(reason);
        }
        for (buffer, number) in packet.chunks(size).zip(1..) {
            // The checks above guarantee a chunk and a ring entry for every buffer.
            let Some(mut chunk) = self.free.pop() else { break };
            if let Some(to) = self.umem.bytes(&mut chunk).get_mut(..buffer.len()) {
                to.copy_from_slice(buffer);
            }
            if number == 1 {
                self.set_source(&mut chunk, 0);
            }
            let options = if number < buffer_count { XDP_PKT_CONTD } else { 0 };
            let address = self.umem.lend(chunk);
            self.tx.push(Descriptor { address, length: buffer.len() as u32, options });
        }
        add(&self.counters.transmitted, 1);
        Ok(())
    }

    /// Sends a copy of `packet`, or returns the reason for dropping it.
    pub(crate) fn send_copy(&mut self, packet: &[u8]) -> Result<(), DropReason> {
        let Some(mut chunk) = self.free.pop() else {
            add(&self.counters.no_free_chunk, 1);
            return Err(DropReason::NoFreeChunk);
        };
        if self.reassembler.is_enabled() && packet.len() > self.umem.chunk_bytes() as usize {
            return self.transmit_multi_buffer(chunk, packet);
        }
        match self.umem.bytes(&mut chunk).get_mut(..packet.len()) {
            Some(to) => to.copy_from_slice(packet),
            None => {
                self.free.push(chunk);
                add(&self.counters.bad_length, 1);
                return Err(DropReason::BadLength);
            }
        }
        self.transmit(chunk, 0, packet.len())
    }

    /// Publishes the transmit ring and calls `kick` to make the kernel send it. Returns whether frames remain for the
    /// next loop iteration.
    pub(crate) fn flush(&mut self, mut kick: impl FnMut() -> io::Result<()>) -> bool {
        self.tx.publish();
        let mut left = self.tx.outstanding();
        for _ in 0..MAX_KICKS {
            if left == 0 || !self.tx.needs_wakeup() {
                break;
            }
            add(&self.counters.kicks, 1);
            let result = kick();
            let before = std::mem::replace(&mut left, self.tx.outstanding());
            match result {
                // If the kernel sent some frames, EAGAIN means that it reached its limit of frames per call, so kick
                // again. If it sent none, the driver's queue is temporarily full.
                Err(e) if is_temporary(&e) => {
                    if left == before {
                        add(&self.counters.kicks_busy, 1);
                        break;
                    }
                }
                Err(_) => {
                    add(&self.counters.kicks_failed, 1);
                    break;
                }
                // On a queue that the device does not use, the call succeeds but sends nothing.
                Ok(()) if left == before => break,
                Ok(()) => {}
            }
        }
        left > 0
    }

    /// Whether the kernel has consumed the whole transmit ring.
    pub(crate) fn is_empty(&mut self) -> bool {
        self.tx.outstanding() == 0
    }

    /// Takes the tickets (serial numbers from the fast lane) of the received packets, oldest first.
    pub(crate) fn take_tickets(&mut self) -> impl Iterator<Item = Ticket> {
        self.tickets.drain(..)
    }

    /// The number of unread entries in the receive ring.
    pub(crate) fn waiting(&mut self) -> u32 {
        self.rx.waiting()
    }

    /// A view of the receive ring for another thread.
    pub(crate) fn observer(&self) -> RxObserver {
        self.rx.observer()
    }
}

/// Whether the error is temporary, so that the kernel will send the remaining frames later.
fn is_temporary(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::EAGAIN | libc::EBUSY | libc::ENOBUFS | libc::EINTR))
}

#[cfg(test)]
mod tests;
