//! Returns the machine's own frames to an interface's ingress, after other programs at tc egress have seen them.
//!
//! Such a program may translate or drop a frame, as it does with the frames for other directors. It may also end the
//! chain, so `holdfast_loop` cannot follow it. Only a packet socket sees the frame later, on its way to the driver. The
//! switch discards that original, because its destination is on the port that it came from.

use std::io;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::port;
use crate::xdp::Tap;
use crate::xdp::sys::{self, EventFd};

/// The thread of one interface. It ends when this value has been dropped and no frame is waiting.
pub(super) struct Relay {
    stop: Arc<EventFd>,
}

impl Relay {
    /// `tap` must lead into the private pair, where the source MAC address selects the port.
    pub(super) fn start(mut tap: Tap, port: u8, lost: Arc<AtomicU64>) -> io::Result<Relay> {
        let relay = Relay { stop: Arc::new(EventFd::new()?) };
        let stop = relay.stop.clone();
        let source_mac = port::alias(port::kernel_at(port));
        let mut entries = Vec::new();
        std::thread::Builder::new().name("hf-relay".to_owned()).spawn(move || {
            loop {
                match sys::wait(&mut entries, [tap.as_fd()].into_iter(), None, stop.as_fd(), -1) {
                    Ok(ready) if ready.woken && !ready.socket => return,
                    _ => lost.fetch_add(tap.copy_batch(source_mac), Ordering::Relaxed),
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
