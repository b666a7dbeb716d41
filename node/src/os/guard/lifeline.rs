//! Creates the descriptor that reports the daemon's death to the guard.
//!
//! A pidfd becomes readable only when the last thread has freed the process's memory, which can take longer than
//! `guard-timeout`. A thread with a descriptor table of its own closes that table without waiting for the others.

use std::io;
use std::os::fd::{AsRawFd, OwnedFd};

use nix::sched::{CloneFlags, unshare};
use nix::sys::signal::SigSet;

use crate::os::sys;

/// Returns a descriptor that becomes ready when this process dies.
pub fn open() -> io::Result<OwnedFd> {
    let (reader, writer) = io::pipe()?;
    let (held, (report, result)) = (writer.as_raw_fd(), std::sync::mpsc::channel());
    std::thread::Builder::new().name("hf-lifeline".to_owned()).spawn(move || {
        // Block all signals, because a handler's descriptors are missing from this thread's private descriptor table.
        if SigSet::all().thread_block().and_then(|()| unshare(CloneFlags::CLONE_FILES)).is_ok() {
            sys::close_all_but([held]);
            // Without the priority, the thread merely ends later.
            let _ = sys::realtime_priority(3);
            let _ = report.send(());
            loop {
                std::thread::park();
            }
        }
    })?;
    // A container may forbid `unshare`.
    result.recv().map(|()| reader.into()).or_else(|_| sys::pidfd_open(std::process::id()))
}
