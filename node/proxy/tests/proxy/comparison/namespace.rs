//! Moves a test into a network namespace, in which it can use fixed addresses and small socket buffers.

use std::fs;

use holdfast_test_support::netns::{Namespace, ip};

/// Runs `work` on a thread in a new namespace. Threads and processes that it starts inherit the namespace.
pub fn isolated<T: Send>(work: impl FnOnce() -> T + Send) -> T {
    Namespace::unnamed().run(|| {
        ip("link set lo up mtu 16384");
        // Limit the socket buffers, so that a body of a few megabytes is enough to block its sender.
        for buffer in ["tcp_rmem", "tcp_wmem"] {
            fs::write(format!("/proc/sys/net/ipv4/{buffer}"), "4096 131072 131072").unwrap();
        }
        work()
    })
}
