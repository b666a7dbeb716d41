//! Runs long computations without delaying the runtime's other tasks.

use tokio::runtime::{Handle, RuntimeFlavor};

/// Runs `work` on the calling thread, after handing that thread's other tasks to another thread. The caller must limit
/// the number of concurrent calls.
pub fn in_place<T>(work: impl FnOnce() -> T) -> T {
    match Handle::try_current().map(|runtime| runtime.runtime_flavor()) {
        Ok(RuntimeFlavor::MultiThread) => tokio::task::block_in_place(work),
        _ => work(),
    }
}
