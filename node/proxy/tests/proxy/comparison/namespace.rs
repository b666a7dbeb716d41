//! Moves a test into a network namespace, in which it can use fixed addresses and small socket buffers.

use std::fs::{self, File};
use std::process::Command;

use nix::sched::{CloneFlags, setns};

/// Runs `work` on a thread in a new namespace. Threads and processes that it starts inherit the namespace.
pub fn isolated<T: Send>(label: &str, work: impl FnOnce() -> T + Send) -> T {
    let name = format!("hf-comparison-{label}-{}", std::process::id());
    let inside = || {
        ip(&["netns", "add", &name]);
        let entered = File::open(format!("/run/netns/{name}"))
            .map(|file| setns(file, CloneFlags::CLONE_NEWNET));
        // The namespace lasts as long as the thread, so even a killed test leaves nothing behind.
        ip(&["netns", "delete", &name]);
        entered.unwrap().unwrap();
        ip(&["link", "set", "lo", "up", "mtu", "16384"]);
        // With these limits, a body of a few megabytes blocks its sender.
        for buffer in ["tcp_rmem", "tcp_wmem"] {
            fs::write(format!("/proc/sys/net/ipv4/{buffer}"), "4096 131072 131072").unwrap();
        }
        work()
    };
    std::thread::scope(|scope| scope.spawn(inside).join())
        .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

fn ip(arguments: &[&str]) {
    let status = Command::new("ip").args(arguments).status().unwrap();
    assert!(status.success(), "`ip {}` has failed; this test needs root", arguments.join(" "));
}
