//! Implements the guard, a small process that withdraws the director's routes when the daemon crashes or hangs.
//!
//! The announced routes are attached to a TUN device. When the guard closes the device or dies, the kernel removes the
//! device and its routes. Closing the device is called a *release*. The daemon does not hold the device itself, for two
//! reasons. A dying process closes its descriptors only after freeing its memory, which takes seconds, and a frozen
//! process never closes them. The guard locks its memory and allocates nothing after startup. The guard watches for the
//! daemon's death, and monitors the heartbeats that the daemon's threads write to shared memory.
//!
//! In LAN mode there is no device. A release then consists of broadcasting a frame that the daemon has prepared.
//!
//! [`watch`] decides when to release the routes, [`run`] is the guard process, [`tun`] creates the device, and
//! [`child`] manages the guard from within the daemon.
//!
//! A pause can begin just before a heartbeat, so the guard waits for `guard-timeout` plus one heartbeat interval.
//!
//! After a package upgrade or downgrade, a running daemon may start the guard of the newly installed release. The
//! daemon and the guard of both releases must therefore agree on the layout of their shared page (`MAGIC` in `shm.rs`).

pub mod child;
mod lifeline;
pub mod run;
pub mod tun;
pub mod watch;

holdfast_schema::labels! {
    /// The reason why the guard released the routes.
    #[repr(u64)]
    pub enum ReleaseReason {
        Command = 1 "command" "The daemon requested the release because it is stopping.";
        DaemonDied = 2 "daemon-died" "The daemon is dead.";
        ControlSilent = 3 "control-silent"
            "The daemon's heartbeat thread (the control loop) wrote no heartbeat for longer than the guard timeout.";
        WorkerSilent = 4 "worker-silent" "A worker's heartbeat stopped for longer than the guard timeout.";
        GuardFailed = 5 "guard-failed" "The guard itself failed or was killed.";
        Stalled = 6 "stalled" "The daemon requested the release after a stall, a period in which it did not run.";
    }
}

impl ReleaseReason {
    /// Decodes a reason. An unknown value counts as a failure of the guard.
    pub fn from_word(word: u64) -> ReleaseReason {
        let found = ReleaseReason::ALL.iter().find(|r| **r as u64 == word);
        *found.unwrap_or(&ReleaseReason::GuardFailed)
    }

    /// Whether the release is part of an orderly stop. Any other release should be investigated.
    pub fn is_orderly(self) -> bool {
        self == ReleaseReason::Command
    }
}
