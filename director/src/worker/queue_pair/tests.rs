//! Tests the queue pair against a simulated kernel, in memory.

use std::collections::BTreeSet;

use proptest::prelude::*;

use super::*;
use crate::worker::SendPacket;
use crate::xdp::ring::testing::{self, Consumer, Producer};

const CHUNKS: u32 = 16;
const CHUNK_BYTES: u32 = 2048;

/// The kernel's ends of the rings.
struct Kernel {
    fill: Consumer<u64>,
    completion: Producer<u64>,
    rx: Producer<Descriptor>,
    tx: Consumer<Descriptor>,
}

fn queue_pair(start: u32) -> (QueuePair, Kernel, Arc<IoCounters>) {
    queue_pair_for(CHUNK_BYTES, start)
}

/// Creates a queue pair for frames of up to `frame_bytes` bytes.
fn queue_pair_for(frame_bytes: u32, start: u32) -> (QueuePair, Kernel, Arc<IoCounters>) {
    let (umem, chunks) = Umem::new(CHUNKS, CHUNK_BYTES).unwrap();
    let half = CHUNKS / 2;
    let (fill, kernel_fill) = testing::fill(half, start);
    let (completion, kernel_completion) = testing::completion(CHUNKS, start);
    let (rx, kernel_rx) = testing::rx(half, start);
    let (tx, kernel_tx) = testing::tx(half, start);
    let counters = Arc::new(IoCounters::default());
    let rings = Rings { umem, frame_bytes, chunks, fill, completion, rx, tx };
    let kernel =
        Kernel { fill: kernel_fill, completion: kernel_completion, rx: kernel_rx, tx: kernel_tx };
    (QueuePair::new(rings, counters.clone()), kernel, counters)
}

impl Kernel {
    /// Receives a packet of `length` bytes, if the fill ring has a chunk.
    fn deliver(&mut self, length: u32) -> bool {
        if self.rx.outstanding() == CHUNKS / 2 {
            return false;
        }
        let Some(address) = self.fill.pop() else { return false };
        self.fill.release();
        let sent = self.rx.push(Descriptor { address: address + 256, length, options: 0 });
        self.rx.publish();
        sent
    }

    /// Receives one buffer of a packet.
    fn deliver_buffer(&mut self, queue_pair: &QueuePair, buffer: &[u8], options: u32) {
        let address = self.fill.pop().expect("the fill ring has a chunk") + 256;
        self.fill.release();
        queue_pair.umem.kernel_writes(address, buffer);
        assert!(self.rx.push(Descriptor { address, length: buffer.len() as u32, options }));
        self.rx.publish();
    }

    fn deliver_multi_buffer(&mut self, queue_pair: &QueuePair, packet: &[u8]) {
        let mut buffers = packet.chunks(CHUNK_BYTES as usize - 256).peekable();
        while let Some(buffer) = buffers.next() {
            let options = if buffers.peek().is_some() { XDP_PKT_CONTD } else { 0 };
            self.deliver_buffer(queue_pair, buffer, options);
        }
    }

    /// The bytes of a packet that is being sent.
    fn read(&self, queue_pair: &QueuePair, packet: &Descriptor) -> Vec<u8> {
        queue_pair.umem.kernel_reads(packet.address, packet.length as usize)
    }

    /// Takes packets out of the transmit ring.
    fn sent(&mut self, max: usize) -> Vec<Descriptor> {
        let packets = std::iter::from_fn(|| self.tx.pop()).take(max).collect();
        self.tx.release();
        packets
    }

    fn complete(&mut self, address: u64) {
        assert!(self.completion.push(address), "the completion ring has room for all chunks");
        self.completion.publish();
    }
}

/// A mock of the packet-processing core. It shortens frames of even length by two bytes and forwards them, and it drops
/// all other frames.
#[derive(Default)]
struct EvenLengthCore {
    unsent: u64,
}

impl PacketCore for EvenLengthCore {
    fn process(&mut self, _: u64, frames: &mut [Frame<'_>], verdicts: &mut [Verdict]) {
        for (frame, verdict) in frames.iter_mut().zip(verdicts) {
            let length = frame.len();
            if length > 2 && length % 2 == 0 {
                assert!(frame.resize(length - 2));
                *verdict = Verdict::Transmit;
            }
        }
    }
    fn run_pending(&mut self, _: u64, _: usize, _: &mut SendPacket<'_>) {}
    fn has_waiting_packets(&self) -> bool {
        false
    }
    fn on_unsent(&mut self, reason: DropReason) {
        assert_eq!(reason, DropReason::TxRingFull);
        self.unsent += 1;
    }
    fn on_discarded(&mut self, _: u64, _: u64) {}
}

fn unexpected_kick() -> io::Result<()> {
    panic!("the kernel was woken although the transmit ring is empty")
}

#[test]
fn frame_is_sent_from_its_receive_chunk() {
    let (mut queue_pair, mut kernel, counters) = queue_pair(u32::MAX - 3);
    assert!(kernel.deliver(60) && kernel.deliver(61));
    assert_eq!(queue_pair.forward(0, &mut EvenLengthCore::default(), None), 2);
    assert!(!queue_pair.flush(|| Ok(())) || kernel.tx.waiting() == 1);
    let sent = kernel.sent(9);
    assert_eq!(sent.len(), 1);
    assert_eq!((sent[0].length, sent[0].address % u64::from(CHUNK_BYTES)), (58, 256));
    assert!(!queue_pair.flush(unexpected_kick), "the kernel consumed the whole ring");
    kernel.complete(sent[0].address);
    queue_pair.recycle();
    let snapshot = counters.snapshot();
    assert_eq!((snapshot.received, snapshot.transmitted, snapshot.bad_descriptor), (2, 1, 0));
    assert_eq!(queue_pair.free.len() + kernel.fill.waiting() as usize, CHUNKS as usize);
}

#[test]
fn full_transmit_ring_counts_drops_and_leaks_no_chunk() {
    let (mut queue_pair, mut kernel, counters) = queue_pair(7);
    // The kernel sends nothing, so the transmit ring is full after 8 packets.
    let mut core = EvenLengthCore::default();
    for _ in 0..3 {
        while kernel.deliver(60) {}
        queue_pair.forward(0, &mut core, None);
        queue_pair.recycle();
    }
    let snapshot = counters.snapshot();
    assert_eq!(snapshot.transmitted, u64::from(CHUNKS / 2));
    assert_eq!(snapshot.tx_ring_full, snapshot.received - snapshot.transmitted);
    assert!(snapshot.tx_ring_full > 0);
    assert_eq!(core.unsent, snapshot.tx_ring_full, "the core is notified of every unsent frame");
    let lent = kernel.fill.waiting() as usize + CHUNKS as usize / 2;
    assert_eq!(queue_pair.free.len() + lent, CHUNKS as usize);
}

#[test]
fn full_receive_ring_leaves_chunks_for_copies() {
    let (mut queue_pair, mut kernel, _) = queue_pair(0);
    while kernel.deliver(60) {}
    queue_pair.recycle();
    assert_eq!(queue_pair.send_copy(&[0; 60]), Ok(()));
}

#[test]
fn copied_packet_is_sent_or_counted_as_dropped() {
    let (mut queue_pair, mut kernel, counters) = queue_pair(0);
    assert_eq!(queue_pair.send_copy(&[0; CHUNK_BYTES as usize + 1]), Err(DropReason::BadLength));
    assert_eq!(queue_pair.send_copy(&[]), Err(DropReason::BadLength));
    for n in 0..CHUNKS / 2 {
        assert_eq!(queue_pair.send_copy(&[n as u8; 100]), Ok(()));
    }
    let none = queue_pair.send_copy(&[1; 100]);
    assert_eq!(
        none,
        Err(DropReason::NoFreeChunk),
        "half of the chunks are in the fill ring, and the rest are in the transmit ring"
    );
    assert_eq!(counters.snapshot().no_free_chunk, 1);
    assert_eq!(counters.snapshot().bad_length, 2);
    assert!(queue_pair.flush(|| Ok(())), "frames remain, because the kernel has consumed none");
    assert_eq!(kernel.sent(99).len(), CHUNKS as usize / 2);
}

#[test]
fn long_packet_is_received_and_sent_in_several_buffers() {
    let (mut queue_pair, mut kernel, counters) = queue_pair_for(9_216, u32::MAX - 1);
    let packet: Vec<u8> = (0..4_500u32).map(|at| (at % 251) as u8).collect();
    assert!(kernel.deliver(60));
    kernel.deliver_multi_buffer(&queue_pair, &packet);
    assert_eq!(queue_pair.forward(0, &mut EvenLengthCore::default(), None), 2);
    queue_pair.flush(|| Ok(()));
    let sent = kernel.sent(9);
    let lengths: Vec<(u32, u32)> = sent.iter().map(|d| (d.length, d.options)).collect();
    assert_eq!(lengths, [(58, 0), (2_048, XDP_PKT_CONTD), (2_048, XDP_PKT_CONTD), (402, 0)]);
    let bytes: Vec<u8> =
        sent[1..].iter().flat_map(|buffer| kernel.read(&queue_pair, buffer)).collect();
    assert_eq!(bytes, packet[..4_498]);
    for buffer in sent.iter() {
        kernel.complete(buffer.address);
    }
    queue_pair.recycle();
    assert_eq!(queue_pair.free.len() + kernel.fill.waiting() as usize, CHUNKS as usize);

    // The mock core drops an odd-length packet, and an oversized packet is counted as `bad_length`. Then `discard`
    // removes a partly received packet.
    kernel.deliver_multi_buffer(&queue_pair, &packet[..4_499]);
    assert_eq!(queue_pair.forward(0, &mut EvenLengthCore::default(), None), 1);
    queue_pair.recycle();
    kernel.deliver_multi_buffer(&queue_pair, &[1; 9_216]);
    assert_eq!(
        (
            queue_pair.forward(0, &mut EvenLengthCore::default(), None),
            counters.snapshot().bad_length
        ),
        (0, 1)
    );
    queue_pair.recycle();
    kernel.deliver_buffer(&queue_pair, &[1; 100], XDP_PKT_CONTD);
    assert_eq!(queue_pair.forward(0, &mut EvenLengthCore::default(), None), 0);
    kernel.deliver_buffer(&queue_pair, &[1; 100], 0);
    assert_eq!(queue_pair.discard(), (1, 100));
    assert!(kernel.deliver(60) && queue_pair.forward(0, &mut EvenLengthCore::default(), None) == 1);
    queue_pair.flush(|| Ok(()));
    kernel.sent(9).iter().for_each(|buffer| kernel.complete(buffer.address));
    queue_pair.recycle();
    assert_eq!(queue_pair.free.len() + kernel.fill.waiting() as usize, CHUNKS as usize);
    // Packets that the core generates may also be longer than a chunk.
    assert_eq!(queue_pair.send_copy(&packet), Ok(()));
    queue_pair.flush(|| Ok(()));
    assert_eq!(kernel.sent(9).len(), 3);
}

#[test]
fn discarding_empties_the_receive_ring() {
    let (mut queue_pair, mut kernel, counters) = queue_pair(u32::MAX);
    while kernel.deliver(60) {}
    assert_eq!(queue_pair.discard(), (u64::from(CHUNKS / 2), u64::from(CHUNKS / 2) * 60));
    assert_eq!(queue_pair.forward(0, &mut EvenLengthCore::default(), None), 0);
    assert_eq!(counters.snapshot().stale, u64::from(CHUNKS / 2));
    queue_pair.recycle();
    assert!(kernel.deliver(60), "the chunks are back in the fill ring");
}

#[test]
fn invalid_descriptor_is_counted() {
    let (mut queue_pair, mut kernel, counters) = queue_pair(0);
    for address in [u64::MAX, u64::from(CHUNKS * CHUNK_BYTES), 15 * u64::from(CHUNK_BYTES)] {
        // The last address is in range, but its chunk was either never lent to the kernel or is returned twice.
        kernel.rx.push(Descriptor { address, length: 60, options: 0 });
        kernel.rx.push(Descriptor { address, length: 60, options: 0 });
    }
    kernel.rx.publish();
    queue_pair.forward(0, &mut EvenLengthCore::default(), None);
    assert!(counters.snapshot().bad_descriptor >= 5);
}

#[test]
fn transmit_wakeups_stop_when_kernel_makes_no_progress() {
    let (mut queue_pair, mut kernel, counters) = queue_pair(0);
    for _ in 0..4 {
        let _ = queue_pair.send_copy(&[0; 60]);
    }
    let mut calls = 0;
    let left = queue_pair.flush(|| {
        calls += 1;
        if calls <= 2 {
            kernel.sent(1);
        }
        Err(io::Error::from_raw_os_error(libc::EAGAIN))
    });
    assert!(left);
    assert_eq!(calls, 3);
    assert_eq!(counters.snapshot().kicks_busy, 1);
    assert!(queue_pair.flush(|| Err(io::Error::from_raw_os_error(libc::ENETDOWN))));
    assert_eq!(counters.snapshot().kicks_failed, 1);
}

proptest! {
    /// Whatever the order of events, every chunk is in one place, and every packet is accounted for.
    #[test]
    fn chunks_are_neither_lost_nor_duplicated(
        start in prop_oneof![any::<u32>(), (0u32..64).prop_map(|n| u32::MAX - n)],
        events in proptest::collection::vec((0u8..6, 0u32..300), 0..300),
    ) {
        let (mut queue_pair, mut kernel, counters) = queue_pair(start);
        let mut delivered = 0;
        let mut in_flight: Vec<u64> = Vec::new();
        for (event, value) in events {
            match event {
                0 => delivered += u64::from(kernel.deliver(value)),
                1 => { queue_pair.forward(0, &mut EvenLengthCore::default(), None); }
                2 => {
                    queue_pair.flush(|| Ok(()));
                    in_flight.extend(kernel.sent(value as usize).iter().map(|d| d.address));
                }
                3 => if !in_flight.is_empty() {
                    let address = in_flight.swap_remove(value as usize % in_flight.len());
                    kernel.complete(address);
                },
                4 => queue_pair.recycle(),
                _ => { let _ = queue_pair.send_copy(&vec![0; value as usize]); }
            }
        }
        // Drain all rings.
        queue_pair.forward(0, &mut EvenLengthCore::default(), None);
        queue_pair.flush(|| Ok(()));
        in_flight.extend(kernel.sent(usize::MAX).iter().map(|d| d.address));
        for address in in_flight {
            kernel.complete(address);
        }
        queue_pair.recycle();
        let snapshot = counters.snapshot();
        prop_assert_eq!(snapshot.received, delivered);
        prop_assert_eq!(snapshot.bad_descriptor, 0);
        let mut chunk_indexes = BTreeSet::new();
        while let Some(address) = kernel.fill.pop() {
            chunk_indexes.insert(address / u64::from(CHUNK_BYTES));
        }
        let filled = chunk_indexes.len();
        for chunk in std::mem::take(&mut queue_pair.free) {
            chunk_indexes.insert(queue_pair.umem.lend(chunk) / u64::from(CHUNK_BYTES));
        }
        prop_assert_eq!(filled, CHUNKS as usize / 2);
        prop_assert_eq!(chunk_indexes.len(), CHUNKS as usize);
    }
}
