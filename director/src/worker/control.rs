//! Holds the state through which other threads wake, stop and supervise a worker.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use super::{Heartbeat, IoCounters};
use crate::hook::Hook;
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
    /// Whether another thread calls [`Pool::supervise`](super::Pool::supervise), which permits long sleeps.
    pub(super) supervised: AtomicBool,
    /// Whether the worker is in a long sleep.
    pub(super) asleep: AtomicBool,
    /// The error that ended the worker.
    pub(super) failure: OnceLock<String>,
    on_failure: Arc<Hook>,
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
        })
    }

    /// Sets `stop` or `discard`, and wakes the worker.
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
