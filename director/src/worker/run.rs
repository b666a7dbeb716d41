//! Runs the loop of a worker thread.
//!
//! An idle worker sleeps until a frame arrives or another thread wakes it. [`Pool::supervise`](super::Pool::supervise)
//! records its heartbeats meanwhile.

use std::io;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::PacketCore;
use super::backlog::Backlog;
use super::channel::Channel;
use super::control::Control;
use super::counters::add;
use super::moderation::Moderation;
use crate::core::DropReason;
use crate::fast_lane::FastLane;
use crate::port;
use crate::xdp::sys::{self, Ready};

/// The maximum time that an idle worker sleeps. The worker wakes this often to release old tables and to correct its
/// wall clock.
const LONG_WAIT_MS: i32 = 1_000;

/// The sleep limit for a worker that must poll. A worker polls while it expects notices, because they do not wake it.
/// It also polls if no thread calls `Pool::supervise`.
const SHORT_WAIT_MS: i32 = 5;

/// How long a worker polls for notices after the last sign of a handshake.
const ACCEPT_NOTICES_NS: u64 = 100_000_000;

/// The maximum time that a worker sleeps while packets are waiting, either for another director's answer about their
/// session or for the driver to send them.
const BUSY_WAIT_MS: i32 = 1;

/// A gap this long between heartbeats is a stall, and everything queued for the worker is then stale.
const STALL_THRESHOLD: Duration = Duration::from_millis(300);

/// A worker: a packet core and its sockets.
pub(super) struct Worker<C> {
    /// The worker's number, which is also the number of its queue on the private veth pair.
    pub(crate) queue: u32,
    /// The first channel uses the private veth pair, which carries the packets from the tc hook.
    pub(super) channels: Vec<Channel>,
    pub(super) poll_entries: Vec<libc::pollfd>,
    pub(super) control: Arc<Control>,
    pub(crate) core: C,
    /// The fast lane, to which the worker reports the tickets of sent packets.
    pub(crate) fast_lane: Arc<FastLane>,
    /// The nice value to set for the thread. `None` leaves the nice value unchanged.
    pub(crate) nice: Option<i32>,
    pub(crate) moderation: Moderation,
    pub(super) backlog: Backlog,
    /// When the worker last opened a session, read a notice, or finished a packet that had a ticket.
    pub(crate) handshake_ns: u64,
}

/// Whether a packet must leave through this network card. `card` is its alias, a synthetic MAC address.
#[inline]
fn leaves_through(card: Option<[u8; 6]>, packet: &[u8]) -> bool {
    card.is_some_and(|alias| packet.get(6..12) == Some(&alias))
}

/// Sends a copy of a packet through its outgoing card, or else through the private pair. Returns `None` if `channels`
/// contains neither.
fn send_copy<'c>(
    channels: impl DoubleEndedIterator<Item = &'c mut Channel>,
    packet: &[u8],
) -> Option<Result<(), DropReason>> {
    let mut channels = channels.rev();
    let channel =
        channels.find(|c| c.endpoint.card.is_none() || leaves_through(c.egress(), packet))?;
    Some(channel.queue_pair.send_copy(packet))
}

impl<C: PacketCore> Worker<C> {
    /// Loops until the worker is stopped or its socket fails permanently.
    pub(crate) fn run(mut self) {
        if let Some(nice) = self.nice
            && let Err(e) = sys::set_thread_nice(nice)
        {
            tracing::warn!(
                queue = self.queue,
                "cannot set the worker's nice value to {nice}: {e}; \
                 CAP_SYS_NICE (or LimitNICE) is needed"
            );
        }
        self.control.heartbeat.stamp(sys::monotonic_ns());
        while !self.control.stop.load(Ordering::Acquire) {
            let last_ns = self.control.heartbeat.last_ns();
            let now_ns = sys::monotonic_ns();
            self.control.heartbeat.stamp(now_ns);
            self.discard_stale(now_ns, last_ns);
            if let Err(error) = self.run_iteration(now_ns) {
                self.control.fail(error);
            }
        }
        self.core.close_notices(sys::monotonic_ns(), self.queue);
        if let Some(error) = self.control.failure.get() {
            let queue = self.queue;
            tracing::error!(queue, "the worker stopped because its AF_XDP socket failed: {error}");
        }
    }

    /// Discards the receive rings' packets after a stall or on request. Packets from before a stall are stale, because
    /// other directors have taken over the traffic in the meantime.
    fn discard_stale(&mut self, now_ns: u64, last_ns: u64) {
        let counters = &self.control.counters;
        let stalled = u128::from(now_ns.saturating_sub(last_ns)) >= STALL_THRESHOLD.as_nanos();
        if stalled {
            add(&counters.stalls, 1);
        }
        if self.control.discard.swap(false, Ordering::AcqRel) || stalled {
            let all = self.channels.iter_mut().map(|channel| channel.queue_pair.discard());
            let (frames, bytes) =
                all.fold((0, 0), |sum, counts| (sum.0 + counts.0, sum.1 + counts.1));
            self.core.on_discarded(frames, bytes);
        }
    }

    /// Runs one loop iteration. An error is fatal.
    fn run_iteration(&mut self, now_ns: u64) -> io::Result<()> {
        add(&self.control.counters.rounds, 1);
        self.control.update(&mut self.channels);
        for Channel { queue_pair, endpoint, .. } in &mut self.channels {
            queue_pair.recycle();
            if let Some(card) = endpoint.card {
                queue_pair.card = Some((port::alias(card), self.fast_lane.port(card).mac));
            }
        }
        self.handshake_ns = self.handshake_ns.max(self.core.collect_notices(now_ns, self.queue));
        let is_behind = self.backlog.measure(&mut self.channels, &self.fast_lane);
        let received = self.forward(now_ns);
        self.backlog.count_received(received);
        self.core.run_pending(now_ns, received, &mut |packet| {
            send_copy(self.channels.iter_mut(), packet).unwrap_or(Err(DropReason::Internal))
        });
        let mut tx_pending = false;
        for Channel { queue_pair, endpoint, .. } in &mut self.channels {
            tx_pending |= queue_pair.flush(|| endpoint.socket.kick());
        }
        // Check all transmit rings, because a packet may leave through a different interface than it arrived on.
        if self.channels.iter_mut().all(|channel| channel.queue_pair.is_empty()) {
            for ticket in
                self.channels.iter_mut().flat_map(|channel| channel.queue_pair.take_tickets())
            {
                self.handshake_ns = now_ns;
                self.fast_lane.report_done(
                    ticket.queue,
                    ticket.number,
                    self.core.has_waiting_packets(),
                );
            }
        }
        if let Some(accumulates) = self.moderation.record_iteration(now_ns, received, is_behind) {
            // If the call is not permitted, the worker is merely slower.
            let _ = sys::set_thread_preempts(!accumulates);
        }
        if received > 0 {
            // More packets may be waiting. Skip `poll()`, because an empty iteration is cheaper than a system call.
            return Ok(());
        }
        let timeout_ms =
            if tx_pending || self.core.has_waiting_packets() || self.core.awaits_commits() {
                BUSY_WAIT_MS
            } else if self.suspend(now_ns) {
                self.control.asleep.store(true, Ordering::Release);
                LONG_WAIT_MS
            } else {
                SHORT_WAIT_MS
            };
        add(&self.control.counters.waits, 1);
        let sockets = self.channels.iter().map(|channel| channel.endpoint.socket.as_fd());
        let verdicts = self.core.verdict_socket();
        let wake = self.control.wake.as_fd();
        let ready = sys::wait(&mut self.poll_entries, sockets, verdicts, wake, timeout_ms);
        if timeout_ms == LONG_WAIT_MS {
            self.control.asleep.store(false, Ordering::Release);
            self.core.resume();
        }
        self.after_wait(ready?)
    }

    /// Prepares for a long sleep. Returns false if work may arrive that would not wake the worker.
    fn suspend(&mut self, now_ns: u64) -> bool {
        // Do not sleep long unless a UMEM chunk is free. Without free chunks the fill ring may be empty, so no frame
        // could arrive to wake the worker. Chunks become free again only when the kernel completes transmissions.
        let may_sleep = |channel: &Channel| channel.queue_pair.spare_chunks() > 0;
        now_ns >= self.handshake_ns + ACCEPT_NOTICES_NS
            && self.control.supervised.load(Ordering::Relaxed)
            && self.channels.iter().all(may_sleep)
            && self.fast_lane.close_notice_rings(self.queue)
            && self.core.suspend()
    }

    /// Forwards the frames received on each interface.
    fn forward(&mut self, now_ns: u64) -> usize {
        let mut received = 0;
        for index in 0..self.channels.len() {
            let (before, rest) = self.channels.split_at_mut(index);
            let Some((channel, after)) = rest.split_first_mut() else { break };
            let card = channel.egress();
            let mut other_interface = |packet: &[u8]| {
                if leaves_through(card, packet) {
                    None
                } else {
                    send_copy(before.iter_mut().chain(after.iter_mut()), packet)
                }
            };
            received +=
                channel.queue_pair.forward(now_ns, &mut self.core, Some(&mut other_interface));
        }
        received
    }

    fn after_wait(&mut self, ready: Ready) -> io::Result<()> {
        if ready.woken {
            self.control.wake.clear();
        }
        if ready.socket {
            return Ok(());
        }
        // Read the error of the private pair's socket explicitly, because the loss of the pair is fatal. When an
        // interface is unregistered, its sockets get ENETDOWN, but on some kernels poll() never reports that error.
        match self.channels.first().and_then(|pair| pair.endpoint.take_error()) {
            Some(error) => Err(error),
            None if ready.failed => {
                Err(io::Error::other("poll() reported an error, but the socket has no error code"))
            }
            None => Ok(()),
        }
    }
}
