//! Defines the part of the report that describes the host and the settings of a run.

use serde::{Deserialize, Serialize};

/// The host and the settings of a run.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Environment {
    /// The commit that was built, or `unknown` if none was specified.
    pub commit: String,
    /// The command that repeats the run, in a checkout of that commit.
    pub command: String,
    /// The time at which the run began, in Unix milliseconds.
    pub began_unix_ms: i64,
    /// Name, release and architecture of the kernel.
    pub kernel: String,
    /// Model of the processors.
    pub processor: String,
    /// The number of CPUs available to this program.
    pub cores: u64,
    /// The host's total memory, in MiB.
    pub memory_mib: u64,
    /// The one-minute load average at the start of the run, in hundredths.
    pub load_before: u64,
    /// The one-minute load average at the end of the run, in hundredths.
    pub load_after: u64,
    /// The number of directors at the start of the run.
    pub directors: u64,
    /// The number of backends.
    pub backends: u64,
    /// The number of clients.
    pub clients: u64,
    /// The listeners' `replicate-after` setting.
    pub replicate_after: String,
    /// The directors' `guard-timeout` setting, in milliseconds.
    pub guard_timeout_ms: u64,
}
