//! Runs the loop of a worker thread, which forwards the packets of one receive queue.
//!
//! An idle worker sleeps until a frame arrives or another thread wakes it. [`Pool::supervise`](super::Pool::supervise)
//! records its heartbeats meanwhile.

use std::io;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::PacketCore;
use super::control::Control;
use super::counters::add;
use super::moderation::Moderation;
use super::queue_pair::QueuePair;
use crate::fast_lane::FastLane;
use crate::xdp::sys::{self, Ready};
use crate::xdp::{Socket, local_link};

/// The maximum time that an idle worker sleeps. It then releases old tables and corrects its wall clock.
const LONG_WAIT_MS: i32 = 1_000;

/// The maximum time that a worker sleeps while it accepts FIN notices, which do not wake it, or is not supervised.
const SHORT_WAIT_MS: i32 = 5;

/// The time for which a worker accepts FIN notices after a packet with a ticket.
const ACCEPT_FINS_NS: u64 = 100_000_000;

/// The maximum time that a worker sleeps while packets are waiting, either for another director's answer about their
/// session or for the driver to send them.
const BUSY_WAIT_MS: i32 = 1;

/// A gap this long between heartbeats is a stall, and everything queued for the worker is then stale.
const STALL_THRESHOLD: Duration = Duration::from_millis(300);

/// A receive queue of one interface.
pub(crate) struct Port {
    pub(crate) queue_pair: QueuePair,
    pub(crate) socket: Arc<Socket>,
    /// Whether the XDP program runs in the driver. In SKB mode, several processors may run the program for one queue at
    /// once, so the program cannot write FIN notices.
    pub(crate) is_native: bool,
}

/// A worker: a packet core and one receive queue on each interface. The queue index equals the worker's index.
pub(super) struct Worker<C> {
    pub(crate) queue: u32,
    pub(crate) ports: Vec<Port>,
    pub(super) control: Arc<Control>,
    pub(crate) core: C,
    /// The fast lane, to which the worker reports the tickets of sent packets.
    pub(crate) fast_lane: Arc<FastLane>,
    /// The nice value to set for the thread. `None` leaves the nice value unchanged.
    pub(crate) nice: Option<i32>,
    pub(crate) moderation: Moderation,
    /// The time of the last packet with a ticket.
    pub(crate) ticket_ns: u64,
}

impl Port {
    /// Whether a packet must leave through this interface, that is, whether the packet's source MAC address is the
    /// address of this interface.
    fn is_egress_for(&self, packet: &[u8], fast_lane: &FastLane) -> bool {
        let is_local = self.socket.port() == local_link::PORT as usize;
        let mac =
            if is_local { local_link::MAC } else { fast_lane.mac_address(self.socket.port()) };
        packet.get(6..12) == Some(&mac[..])
    }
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
            let (last_ns, now_ns) = (self.control.heartbeat.last_ns(), sys::monotonic_ns());
            self.control.heartbeat.stamp(now_ns);
            self.discard_stale(now_ns, last_ns);
            if let Err(error) = self.run_iteration(now_ns) {
                self.control.fail(error);
            }
        }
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
            let all = self.ports.iter_mut().map(|port| port.queue_pair.discard());
            let (frames, bytes) =
                all.fold((0, 0), |sum, counts| (sum.0 + counts.0, sum.1 + counts.1));
            self.core.on_discarded(frames, bytes);
        }
    }

    /// Runs one loop iteration. An error is fatal.
    fn run_iteration(&mut self, now_ns: u64) -> io::Result<()> {
        add(&self.control.counters.rounds, 1);
        for port in &mut self.ports {
            port.queue_pair.recycle();
            if port.is_native {
                self.core.collect_fins(now_ns, port.socket.global_queue_index());
            }
        }
        let received = self.forward(now_ns);
        let (ports, fast_lane) = (&mut self.ports, &self.fast_lane);
        self.core.run_pending(now_ns, received, &mut |packet| {
            let index =
                ports.iter().position(|port| port.is_egress_for(packet, fast_lane)).unwrap_or(0);
            ports.get_mut(index).map_or(Ok(()), |port| port.queue_pair.send_copy(packet))
        });
        let mut tx_pending = false;
        for Port { queue_pair, socket, .. } in &mut self.ports {
            tx_pending |= queue_pair.flush(|| socket.kick());
        }
        // Check all transmit rings, because a packet may leave through a different interface than it arrived on.
        if self.ports.iter_mut().all(|port| port.queue_pair.is_empty()) {
            for Port { queue_pair, socket, .. } in &mut self.ports {
                if let Some(ticket) = queue_pair.take_ticket() {
                    self.ticket_ns = now_ns;
                    self.fast_lane.report_done(
                        socket.global_queue_index(),
                        ticket,
                        self.core.has_waiting_packets(),
                    );
                }
            }
        }
        if let Some(accumulates) = self.moderation.record_iteration(now_ns, received) {
            // If the call is not permitted, the worker is merely slower.
            let _ = sys::set_thread_preempts(!accumulates);
        }
        if received > 0 {
            // More packets may be waiting. Skip `poll()`, because an empty iteration is cheaper than a system call.
            return Ok(());
        }
        let timeout_ms = if tx_pending || self.core.has_waiting_packets() {
            BUSY_WAIT_MS
        } else if self.suspend(now_ns) {
            self.control.asleep.store(true, Ordering::Release);
            LONG_WAIT_MS
        } else {
            SHORT_WAIT_MS
        };
        add(&self.control.counters.waits, 1);
        let sockets = self.ports.iter().map(|port| port.socket.as_fd());
        let ready = sys::wait(sockets, self.control.wake.as_fd(), timeout_ms);
        if timeout_ms == LONG_WAIT_MS {
            self.control.asleep.store(false, Ordering::Release);
            self.core.resume();
        }
        self.after_wait(ready?)
    }

    /// Prepares for a long sleep. Returns false if work may arrive that would not wake the worker.
    fn suspend(&mut self, now_ns: u64) -> bool {
        // Without a free chunk, the fill ring may be empty until the kernel completes transmissions.
        let may_sleep = |port: &Port| {
            let fins = self.fast_lane.fin_ring(port.socket.global_queue_index());
            port.queue_pair.free_chunks() > 0 && fins.is_none_or(|ring| ring.close())
        };
        now_ns >= self.ticket_ns + ACCEPT_FINS_NS
            && self.control.supervised.load(Ordering::Relaxed)
            && self.ports.iter().all(may_sleep)
            && self.core.suspend()
    }

    /// Forwards the frames received on each interface.
    fn forward(&mut self, now_ns: u64) -> usize {
        if let [port] = &mut self.ports[..] {
            return port.queue_pair.forward(now_ns, &mut self.core, None);
        }
        let (mut received, fast_lane) = (0, &self.fast_lane);
        for index in 0..self.ports.len() {
            let (before, rest) = self.ports.split_at_mut(index);
            let Some((port, after)) = rest.split_first_mut() else { break };
            let mut other_interface = |packet: &[u8]| {
                let mut others = before.iter_mut().chain(after.iter_mut());
                let other = others.find(|other| other.is_egress_for(packet, fast_lane))?;
                Some(other.queue_pair.send_copy(packet))
            };
            received += port.queue_pair.forward(now_ns, &mut self.core, Some(&mut other_interface));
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
        // When an interface is unregistered, its sockets get ENETDOWN, but on some kernels poll() never reports the
        // error. The error is fatal: if the device comes back, the kernel treats it as a new interface.
        match self.ports.iter().find_map(|port| port.socket.take_error()) {
            Some(error) => Err(error),
            None if ready.failed => {
                Err(io::Error::other("poll() reported an error, but the socket has no error code"))
            }
            None => Ok(()),
        }
    }
}
