//! Lets tests create sockets inside network namespaces.

use anyhow::{Context, Result};
use nix::sched::{CloneFlags, setns};

/// Runs `work` on a thread that has entered the network namespace `netns`. A socket that `work` creates stays in that
/// namespace, even when another thread uses it later.
pub fn in_netns<T: Send>(netns: &str, work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
    let path = format!("/run/netns/{netns}");
    std::thread::scope(|scope| {
        let thread = scope.spawn(move || {
            let file = std::fs::File::open(&path).with_context(|| path.clone())?;
            setns(file, CloneFlags::CLONE_NEWNET).with_context(|| path.clone())?;
            work()
        });
        thread.join().expect("the thread in the namespace panicked")
    })
}
