//! Returns the machine's own frames to an interface's ingress, after other programs at tc egress have seen them.
//!
//! Such a program may translate or drop a frame, as it does with the frames for other directors. It may also end the
//! chain, so `holdfast_loop` cannot follow it. Only a packet socket sees the frame later, on its way to the driver. The
//! switch discards that original, because its destination is on the port that it came from.
//!
//! A macvlan bridge or a hairpin port returns the original instead. Probes detect that, and the frame is then not copied.

use std::io;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::port;
use crate::xdp::sys::{self, EventFd};
use crate::xdp::{Slots, Tap};

/// The thread of one interface. It ends when this value has been dropped and no frame is waiting.
pub(super) struct Relay {
    pub(super) tap: Arc<Tap>,
    stop: Arc<EventFd>,
}

impl Relay {
    /// `tap` must lead into the private pair, where the source MAC address selects the port.
    pub(super) fn start(tap: Tap, port: u8, lost: Arc<AtomicU64>) -> io::Result<Relay> {
        let relay = Relay { tap: Arc::new(tap), stop: Arc::new(EventFd::new()?) };
        let tap = relay.tap.clone();
        let stop = relay.stop.clone();
        let source_mac = port::alias(port::kernel_at(port));
        let mut slots = Slots::new();
        let mut entries = Vec::new();
        std::thread::Builder::new().name("hf-relay".to_owned()).spawn(move || {
            loop {
                match sys::wait(&mut entries, [tap.as_fd()].into_iter(), None, stop.as_fd(), -1) {
                    Ok(ready) if ready.woken && !ready.socket => return,
                    _ => lost.fetch_add(tap.copy_batch(&mut slots, source_mac), Ordering::Relaxed),
                };
            }
        })?;
        Ok(relay)
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        self.stop.signal();
    }
}
