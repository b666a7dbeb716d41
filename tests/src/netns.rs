//! Sockets in the namespaces of a lab.

use anyhow::{Context, Result};
use nix::sched::{CloneFlags, setns};

/// Runs `work` on a thread in a network namespace. Sockets stay in the one they were made in.
pub fn in_netns<T: Send>(netns: &str, work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
    let path = format!("/run/netns/{netns}");
    std::thread::scope(|scope| {
        let thread = scope.spawn(move || {
            let file = std::fs::File::open(&path).with_context(|| path.clone())?;
            setns(file, CloneFlags::CLONE_NEWNET).with_context(|| path.clone())?;
            work()
        });
        thread.join().expect("no panic in a namespace")
    })
}
