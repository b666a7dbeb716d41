//! One receive queue's rings and packet memory, and how frames move through them.
//!
//! A chunk is in one of four places: in the free list, lent to the kernel for receiving (fill ring,
//! receive ring), in our hands during a batch, or lent to the kernel for sending (transmit ring,
//! completion ring). A forwarded frame is rewritten where it lies and sent from there.

mod pieces;

use std::io;
use std::sync::Arc;

use self::pieces::{GOES_ON, Joined, Pieces};
use super::PacketCore;
use super::counters::{IoCounters, add};
use crate::core::{BATCH, DropReason, Frame, Verdict};
use crate::fast_lane;
use crate::xdp::Rings;
use crate::xdp::ring::{CompletionRing, Descriptor, FillRing, RxRing, TxRing};
use crate::xdp::umem::{Chunk, Umem};

/// Sends a packet out of another interface, if it leaves by one.
pub(crate) type Elsewhere<'e> = dyn FnMut(&[u8]) -> Option<Result<(), DropReason>> + 'e;

/// So many frames at once are usual. Arrays for a whole batch would cost them more than their own share.
const FEW: usize = 4;

/// How often the kernel is told to send before the rest is left to the next round.
const MOST_KICKS: u32 = 32;

/// A received frame in our hands.
#[derive(Debug)]
struct Held {
    chunk: Chunk,
    /// Where it lies, if it is longer than a chunk.
    whole: Option<Box<[u8]>>,
    start: usize,
    length: usize,
}

/// The rings and packet memory of one queue.
#[derive(Debug)]
pub(crate) struct Lane {
    umem: Umem,
    fill: FillRing,
    completion: CompletionRing,
    rx: RxRing,
    tx: TxRing,
    free: Vec<Chunk>,
    held: [Option<Held>; BATCH],
    pieces: Pieces,
    counters: Arc<IoCounters>,
    /// The last ticket among the frames that were taken from the receive ring.
    ticket: Option<u32>,
}

impl Lane {
    /// Takes the rings over and gives the kernel chunks to receive into.
    pub(crate) fn new(rings: Rings, counters: Arc<IoCounters>) -> Lane {
        let Rings { umem, frame_bytes, chunks: free, fill, completion, rx, tx } = rings;
        let held = [const { None }; BATCH];
        let pieces = match frame_bytes > umem.chunk_bytes() {
            // One more than there are in our hands: the next one may have begun.
            true => Pieces::new(BATCH + 1, frame_bytes as usize),
            false => Pieces::default(),
        };
        let mut lane =
            Lane { umem, fill, completion, rx, tx, free, held, pieces, counters, ticket: None };
        lane.refill();
        lane
    }

    /// Takes sent chunks back and gives the kernel free ones to receive into.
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

    fn refill(&mut self) {
        let room = self.fill.room() as usize;
        if room == 0 || self.free.is_empty() {
            return;
        }
        for _ in 0..room {
            let Some(chunk) = self.free.pop() else { break };
            // There is room, so the push succeeds.
            self.fill.push(self.umem.lend(chunk));
        }
        self.fill.publish();
    }

    /// Receives a batch, has it judged, and puts what is to be sent into the transmit ring, unless `elsewhere` has sent it
    /// out of another interface. Returns how many frames there were.
    pub(crate) fn forward<C: PacketCore>(
        &mut self,
        now_ns: u64,
        core: &mut C,
        elsewhere: Option<&mut Elsewhere<'_>>,
    ) -> usize {
        let count = self.receive();
        match count {
            0 => {}
            1..=FEW => self.judge::<C, FEW>(count, now_ns, core, elsewhere),
            _ => self.judge::<C, BATCH>(count, now_ns, core, elsewhere),
        }
        count
    }

    /// Has the frames in our hands judged, of which there are `MOST` at the most.
    fn judge<C: PacketCore, const MOST: usize>(
        &mut self,
        count: usize,
        now_ns: u64,
        core: &mut C,
        mut elsewhere: Option<&mut Elsewhere<'_>>,
    ) {
        // The core gives every frame a verdict; one that it forgot would not be sent.
        let mut verdicts = [Verdict::Drop(DropReason::Internal); MOST];
        let umem = &self.umem;
        let Some(held) = self.held.first_chunk_mut::<MOST>() else { return };
        let mut frames = held.each_mut().map(|held| match held {
            Some(Held { whole: Some(bytes), start, length, .. }) => {
                Frame::new(bytes, *start, *length)
            }
            Some(Held { chunk, start, length, .. }) => {
                Frame::new(umem.bytes(chunk), *start, *length)
            }
            None => Frame::new(&mut [], 0, 0),
        });
        core.process(now_ns, &mut frames[..count], &mut verdicts[..count]);
        let ends = frames.map(|frame| (frame.offset(), frame.len()));
        for index in 0..count {
            let Some(mut held) = self.held[index].take() else { continue };
            let (start, length) = ends[index];
            let mut verdict = verdicts[index];
            if let Some(elsewhere) = elsewhere.as_mut().filter(|_| verdict == Verdict::Transmit) {
                let bytes = match &held.whole {
                    Some(bytes) => bytes,
                    None => &*self.umem.bytes(&mut held.chunk),
                };
                if let Some(sent) = elsewhere(bytes.get(start..start + length).unwrap_or_default())
                {
                    if let Err(reason) = sent {
                        core.unsent(reason);
                    }
                    // Its memory is free again, as that of a dropped one.
                    verdict = Verdict::Parked;
                }
            }
            let sent = match (verdict, held.whole) {
                (Verdict::Transmit, None) => self.transmit(held.chunk, start, length),
                (Verdict::Transmit, Some(bytes)) => {
                    let packet = bytes.get(start..start + length).unwrap_or_default();
                    let sent = self.transmit_in_pieces(held.chunk, packet);
                    self.pieces.give_back(bytes);
                    sent
                }
                (_, whole) => {
                    self.free.push(held.chunk);
                    whole.into_iter().for_each(|bytes| self.pieces.give_back(bytes));
                    Ok(())
                }
            };
            if let Err(reason) = sent {
                core.unsent(reason);
            }
        }
    }

    /// Fills `held` from the receive ring, from its beginning.
    fn receive(&mut self) -> usize {
        let mut count = 0;
        while count < BATCH {
            let Some(descriptor) = self.rx.pop() else { break };
            let Some((mut chunk, mut start)) = self.umem.reclaim(descriptor.address) else {
                add(&self.counters.bad_descriptor, 1);
                continue;
            };
            let mut length = descriptor.length as usize;
            let goes_on = self.pieces.has_begun();
            if !goes_on {
                let bytes = self.note_ticket(&mut chunk, start, length);
                (start, length) = (start + bytes, length - bytes);
            }
            let held = match goes_on || descriptor.options & GOES_ON != 0 {
                false => Some(Held { chunk, whole: None, start, length }),
                true => self.join(chunk, (start, length), descriptor.options & GOES_ON != 0),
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

    /// Notes the ticket that a frame begins with, if any. Returns its length.
    #[inline]
    fn note_ticket(&mut self, chunk: &mut Chunk, start: usize, length: usize) -> usize {
        let frame = self.umem.bytes(chunk).get(start..start + length);
        let Some((ticket, bytes)) = frame.and_then(fast_lane::ticket) else { return 0 };
        self.ticket = Some(ticket);
        bytes
    }

    /// Adds a piece to a packet that is longer than a chunk: the packet, if that was its last one.
    #[cold]
    fn join(&mut self, chunk: Chunk, place: (usize, usize), goes_on: bool) -> Option<Held> {
        self.free.extend(self.pieces.add(&self.umem, chunk, place));
        if goes_on {
            return None;
        }
        match self.pieces.join()? {
            Ok(Joined { bytes, length, chunk }) => {
                Some(Held { chunk, whole: Some(bytes), start: pieces::START, length })
            }
            Err(chunk) => {
                self.free.push(chunk);
                add(&self.counters.bad_length, 1);
                None
            }
        }
    }

    /// Throws away what waits in the receive ring now: how many frames, how many bytes.
    pub(crate) fn discard(&mut self) -> (u64, u64) {
        let (mut waiting, mut bytes) = (0, 0);
        let mut goes_on = self.pieces.has_begun();
        for _ in 0..self.rx.waiting() {
            let Some(descriptor) = self.rx.pop() else { break };
            let mut length = descriptor.length as usize;
            match self.umem.reclaim(descriptor.address) {
                Some((mut chunk, start)) => {
                    if !goes_on {
                        length -= self.note_ticket(&mut chunk, start, length);
                    }
                    self.free.push(chunk);
                }
                None => add(&self.counters.bad_descriptor, 1),
            }
            goes_on = descriptor.options & GOES_ON != 0;
            waiting += u64::from(!goes_on);
            bytes += length as u64;
        }
        self.rx.release();
        self.free.extend(self.pieces.forget());
        add(&self.counters.received, waiting);
        add(&self.counters.stale, waiting);
        (waiting, bytes)
    }

    fn transmit(&mut self, chunk: Chunk, start: usize, length: usize) -> Result<(), DropReason> {
        if length == 0 {
            self.free.push(chunk);
            add(&self.counters.bad_length, 1);
            return Err(DropReason::BadLength);
        }
        let address = self.umem.lend(chunk) + start as u64;
        if self.tx.push(Descriptor { address, length: length as u32, options: 0 }) {
            add(&self.counters.transmitted, 1);
            return Ok(());
        }
        self.free.extend(self.umem.reclaim(address).map(|(chunk, _)| chunk));
        add(&self.counters.tx_ring_full, 1);
        Err(DropReason::TxRingFull)
    }

    /// Sends a packet that may be longer than a chunk: the first piece in this one, the others in free ones.
    #[cold]
    fn transmit_in_pieces(&mut self, first: Chunk, packet: &[u8]) -> Result<(), DropReason> {
        let size = self.umem.chunk_bytes() as usize;
        let pieces = packet.len().div_ceil(size);
        let fault = if pieces == 0 {
            Some((&self.counters.bad_length, DropReason::BadLength))
        } else if pieces > self.free.len() + 1 {
            Some((&self.counters.no_free_chunk, DropReason::NoFreeChunk))
        } else if pieces > self.tx.room() as usize {
            Some((&self.counters.tx_ring_full, DropReason::TxRingFull))
        } else {
            None
        };
        self.free.push(first);
        if let Some((counter, reason)) = fault {
            add(counter, 1);
            return Err(reason);
        }
        for (piece, number) in packet.chunks(size).zip(1..) {
            // There are as many chunks and places as pieces.
            let Some(mut chunk) = self.free.pop() else { break };
            if let Some(to) = self.umem.bytes(&mut chunk).get_mut(..piece.len()) {
                to.copy_from_slice(piece);
            }
            let options = if number < pieces { GOES_ON } else { 0 };
            let address = self.umem.lend(chunk);
            self.tx.push(Descriptor { address, length: piece.len() as u32, options });
        }
        add(&self.counters.transmitted, 1);
        Ok(())
    }

    /// Sends a copy of `packet`, or tells why it was dropped.
    pub(crate) fn send_copy(&mut self, packet: &[u8]) -> Result<(), DropReason> {
        let Some(mut chunk) = self.free.pop() else {
            add(&self.counters.no_free_chunk, 1);
            return Err(DropReason::NoFreeChunk);
        };
        if self.pieces.are_possible() && packet.len() > self.umem.chunk_bytes() as usize {
            return self.transmit_in_pieces(chunk, packet);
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

    /// Makes the kernel send what is in the transmit ring; `kick` tells it to.
    /// Returns whether something is left for the next round.
    pub(crate) fn flush(&mut self, mut kick: impl FnMut() -> io::Result<()>) -> bool {
        self.tx.publish();
        let mut left = self.tx.outstanding();
        for _ in 0..MOST_KICKS {
            if left == 0 || !self.tx.needs_wakeup() {
                break;
            }
            add(&self.counters.kicks, 1);
            let result = kick();
            let before = std::mem::replace(&mut left, self.tx.outstanding());
            match result {
                // EAGAIN after progress: its budget for one call is used up. The others: the
                // driver's queue is full for the moment.
                Err(e) if temporary(&e) => {
                    if left == before {
                        add(&self.counters.kicks_busy, 1);
                        break;
                    }
                }
                Err(_) => {
                    add(&self.counters.kicks_failed, 1);
                    break;
                }
                // A queue that the device does not use swallows the call.
                Ok(()) if left == before => break,
                Ok(()) => {}
            }
        }
        left > 0
    }

    /// Whether all that was to be sent has left.
    pub(crate) fn is_empty(&mut self) -> bool {
        self.tx.outstanding() == 0
    }

    /// The last ticket of the packets that have come.
    pub(crate) fn take_ticket(&mut self) -> Option<u32> {
        self.ticket.take()
    }

    /// Chunks in the free list.
    #[cfg(test)]
    fn free_chunks(&self) -> usize {
        self.free.len()
    }
}

/// Whether the kernel will send later what it did not send now.
fn temporary(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::EAGAIN | libc::EBUSY | libc::ENOBUFS | libc::EINTR))
}

#[cfg(test)]
mod tests;
