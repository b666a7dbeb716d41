//! Numbers the processes of a proxy, so that an old process knows how many have started after it.
//!
//! Up to three old processes wait for their connections without a deadline. A further upgrade gives the oldest
//! `--drain-timeout` to finish. The new process's counters start at zero, but the limits on connections and backends
//! count the load of all processes.

use std::path::{Path, PathBuf};

use super::files;

const FILE: &str = "generation";

/// The number of replaced processes that may wait for their connections without a deadline.
const OLD_PROCESSES: u64 = 3;

/// The number of this process.
pub struct Generation {
    /// The file with the number of the newest process.
    path: PathBuf,
    own: u64,
}

fn newest(path: &Path) -> u64 {
    std::fs::read_to_string(path).ok().and_then(|text| text.trim().parse().ok()).unwrap_or(0)
}

impl Generation {
    /// Records that a new process serves.
    pub fn begin(state_dir: &Path) -> Generation {
        let path = state_dir.join(FILE);
        let own = newest(&path) + 1;
        if let Err(error) = files::replace(&path, format!("{own}\n").as_bytes()) {
            tracing::warn!("{error:#}");
        }
        Generation { path, own }
    }

    /// Removes the file. A failure is harmless, because the numbers need not restart.
    pub fn forget(state_dir: &Path) {
        let _ = std::fs::remove_file(state_dir.join(FILE));
    }

    /// Whether too many processes have started since this one.
    pub fn is_too_old(&self) -> bool {
        newest(&self.path) > self.own + OLD_PROCESSES
    }
}
