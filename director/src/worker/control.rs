//! Holds the state through which other threads wake, stop and supervise a worker.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use arc_swap::ArcSwap;
use parking_lot::Mutex;

use super::channel::{Channel, Endpoint};
use super::{Heartbeat, IoCounters};
use crate::hook::Hook;
use crate::xdp::KernelStatistics;
use crate::xdp::sys::EventFd;

/// The state that a worker shares with its pool.
#[derive(Debug)]
pub(super) struct Control {
    pub(super) counters: Arc<IoCounters>,
    pub(super) heartbeat: Arc<Heartbeat>,
    pub(super) wake: EventFd,
    pub(super) stop: AtomicBool,
    /// Makes the worker discard the frames in its receive rings.
    pub(super) discard: AtomicBool,
    /// Whether another thread calls [`Pool::supervise`](super::Pool::supervise). If so, the worker may sleep for long
    /// periods.
    pub(super) supervised: AtomicBool,
    /// Whether the worker is in a long sleep.
    pub(super) asleep: AtomicBool,
    /// The error that ended the worker.
    pub(super) failure: OnceLock<String>,
    on_failure: Arc<Hook>,
    /// The worker's sockets. The first socket is on the private veth pair, which carries the packets from tc.
    pub(super) endpoints: ArcSwap<Vec<Arc<Endpoint>>>,
    /// The channels that the worker has yet to take.
    new_channels: Mutex<Vec<Channel>>,
    channels_changed: AtomicBool,
    closed_statistics: Mutex<KernelStatistics>,
}

impl Control {
    pub(super) fn new(heartbeat: Arc<Heartbeat>, on_failure: Arc<Hook>) -> io::Result<Control> {
        Ok(Control {
            counters: Arc::default(),
            heartbeat,
            wake: EventFd::new()?,
            stop: false.into(),
            discard: false.into(),
            supervised: false.into(),
            asleep: false.into(),
            failure: OnceLock::new(),
            on_failure,
            endpoints: ArcSwap::default(),
            new_channels: Mutex::default(),
            channels_changed: false.into(),
            closed_statistics: Mutex::default(),
        })
    }

    /// Gives the worker a channel.
    pub(super) fn add(&self, channel: Channel) {
        self.endpoints.rcu(|all| Vec::from_iter(all.iter().chain([&channel.endpoint]).cloned()));
        self.new_channels.lock().push(channel);
        self.request(&self.channels_changed);
    }

    /// Makes the worker give up a channel.
    pub(super) fn retire(&self, endpoint: &Arc<Endpoint>) {
        let mut closed = self.closed_statistics.lock();
        *closed += endpoint.socket.statistics().unwrap_or_default();
        self.endpoints.rcu(|all| {
            Vec::from_iter(all.iter().filter(|other| !Arc::ptr_eq(other, endpoint)).cloned())
        });
        endpoint.is_retired.store(true, Ordering::Relaxed);
        self.request(&self.channels_changed);
    }

    /// Adds the new channels to the worker's list, and removes the retired ones. No change is lost if `try_lock` fails,
    /// because the thread that holds the lock sets `channels_changed` again afterwards.
    #[inline]
    pub(super) fn update(&self, channels: &mut Vec<Channel>) {
        if self.channels_changed.load(Ordering::Relaxed)
            && self.channels_changed.swap(false, Ordering::AcqRel)
            && let Some(mut new) = self.new_channels.try_lock()
        {
            channels.append(&mut new);
            channels.retain(|channel| !channel.endpoint.is_retired.load(Ordering::Relaxed));
        }
    }

    /// Closes the sockets of a worker that has ended. They are closed explicitly, because a `Waker` may keep this
    /// `Control` alive.
    pub(super) fn close(&self) {
        self.new_channels.lock().clear();
        self.endpoints.store(Arc::default());
    }

    /// Sums the kernel's counters over the worker's current and former sockets.
    pub(super) fn statistics(&self) -> io::Result<KernelStatistics> {
        let closed = self.closed_statistics.lock();
        let mut sum = *closed;
        for endpoint in self.endpoints.load().iter() {
            sum += endpoint.socket.statistics()?;
        }
        Ok(sum)
    }

    /// Sets a flag, and wakes the worker.
    pub(super) fn request(&self, flag: &AtomicBool) {
        flag.store(true, Ordering::Release);
        self.wake.signal();
    }

    /// Stops the worker because of an error. Its heartbeats stop too, so the guard withdraws the routes.
    pub(super) fn fail(&self, error: impl std::fmt::Display) {
        let _ = self.failure.set(error.to_string());
        self.request(&self.stop);
        self.on_failure.call();
    }
}

/// Wakes a worker, for example because another director has answered its query.
#[derive(Clone, Debug)]
pub struct Waker(pub(super) Arc<Control>);

impl Waker {
    /// Wakes the worker. Never blocks.
    pub fn wake(&self) {
        self.0.wake.signal();
    }
}
