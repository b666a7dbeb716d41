//! Creates the descriptor that reports the daemon's death to the guard.
//!
//! A pidfd becomes readable only when the last thread has freed the process's memory, which can take longer than
//! `guard-timeout`. This module uses a pipe instead, whose write end is held by a thread with a private descriptor
//! table. When the process dies, that thread closes the pipe without waiting for the other threads.

use std::io;
use std::os::fd::{AsRawFd, OwnedFd};

use nix::sched::{CloneFlags, unshare};
use nix::sys::signal::SigSet;

use crate::sys;

/// Returns a descriptor that becomes ready when this process dies.
pub fn open() -> io::Result<OwnedFd> {
    let (reader, writer) = io::pipe()?;
    let (held, (report, result)) = (writer.as_raw_fd(), std::sync::mpsc::channel());
    std::thread::Builder::new().name("hf-lifeline".to_owned()).spawn(move || {
        // Block all signals, because a signal handler would use descriptors that are closed in this thread's private
        // descriptor table.
        if SigSet::all().thread_block().and_then(|()| unshare(CloneFlags::CLONE_FILES)).is_ok() {
            sys::close_all_but([held]);
            // Ignore a failure. Without real-time priority, the thread merely takes longer to close the pipe when the
            // process dies.
            let _ = sys::realtime_priority(3);
            let _ = report.send(());
            loop {
                std::thread::park();
            }
        }
    })?;
    // Fall back to a pidfd if the thread failed, because a container may forbid `unshare`.
    result.recv().map(|()| reader.into()).or_else(|_| sys::pidfd_open(std::process::id()))
}
