//! Runs the workers. A worker is a thread that moves packets between the AF_XDP rings and the
//! packet core.
//!
//! A queue pair (`QueuePair`) owns the rings and the packet memory of one queue, and a [`PacketCore`] decides what
//! happens to each packet. The thread in `run` drives both: it receives a batch, gets the verdicts, queues the frames
//! to send, wakes the kernel once, and recycles chunks. It waits in poll() only when idle.

mod backlog;
mod channel;
mod control;
mod counters;
mod forwarder;
mod heartbeat;
mod interfaces;
mod moderation;
mod monitor;
mod observer;
mod pool;
pub(crate) mod queue_pair;
mod relay;
mod run;
mod unsent;

use std::os::fd::RawFd;

use crate::core::{DropReason, Frame, Verdict};

pub use control::Waker;
pub use counters::{IoCounters, IoSnapshot};
pub(crate) use forwarder::{Forwarder, Incoming, RingConsumer, Shared, rings};
pub use heartbeat::Heartbeat;
pub use interfaces::InterfaceState;
pub use pool::{DEFAULT_CHUNKS, Pool, PoolConfig, PoolCounters, QueueCounters};

/// Sends a packet, or returns the drop reason to count.
pub type SendPacket<'s> = dyn FnMut(&[u8]) -> Result<(), DropReason> + 's;

/// Decides what happens to packets. Each worker has its own core and calls it only from its own thread.
///
/// No method may block, and none may allocate during normal packet processing.
pub trait PacketCore: Send {
    /// Sets a verdict for each of at most [`BATCH`](crate::core::BATCH) frames. Both slices have the same length.
    fn process(&mut self, now_ns: u64, frames: &mut [Frame<'_>], verdicts: &mut [Verdict]);

    /// Handles the notices of the handshakes that the fast lane has forwarded, and returns when it last expected any. The
    /// worker calls this method once per loop iteration. If it does nothing, the worker receives those packets instead.
    fn collect_notices(&mut self, _now_ns: u64, _worker: u32) -> u64 {
        0
    }

    /// Handles the last notices when the worker stops.
    fn close_notices(&mut self, _now_ns: u64, _worker: u32) {}

    /// Handles everything other than received packets: queries to other directors about unknown sessions, the answers
    /// to those queries, and timeouts. The worker calls this method once per loop iteration, after processing that
    /// iteration's `received` packets. `send` sends a packet.
    fn run_pending(&mut self, now_ns: u64, received: usize, send: &mut SendPacket<'_>);

    /// Whether packets are waiting in the core for the answer to a query. If so, the core must be called more often.
    fn has_waiting_packets(&self) -> bool;

    /// Whether packets are waiting for commits. They too need frequent calls, but cannot be overtaken in the fast lane.
    fn awaits_commits(&self) -> bool {
        false
    }

    /// A socket that must wake the worker, because [`PacketCore::run_pending`] reads the verdicts of commits from it.
    fn verdict_socket(&self) -> Option<RawFd> {
        None
    }

    /// Prepares for a long sleep, which lasts until a frame arrives or the worker's [`Waker`] is called. Returns false
    /// if work is pending.
    fn suspend(&mut self) -> bool {
        true
    }

    /// Ends a long sleep.
    fn resume(&mut self) {}

    /// Reports that a frame with [`Verdict::Transmit`] could not be sent.
    fn on_unsent(&mut self, reason: DropReason);

    /// Reports that received frames were discarded unread because they were queued during a stall. The core must also
    /// discard all packets and answers that are waiting in the core.
    fn on_discarded(&mut self, frames: u64, bytes: u64);
}
