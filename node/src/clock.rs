//! Reads the system's clocks. Modules that do I/O call these functions and pass the time to the decision logic, which
//! never reads a clock itself.

use std::time::{SystemTime, UNIX_EPOCH};

use nix::time::{ClockId, clock_gettime};

/// `CLOCK_MONOTONIC` in nanoseconds. Never 0, so that 0 can mean "never".
pub fn mono_ns() -> u64 {
    // The clock exists on every Linux system. If the call fails anyway, the fallback value 1 makes any timestamp taken
    // from it look very old, which errs on the side of reporting a fault.
    clock_gettime(ClockId::CLOCK_MONOTONIC)
        .map(|t| t.tv_sec() as u64 * 1_000_000_000 + t.tv_nsec() as u64)
        .unwrap_or(1)
        .max(1)
}

/// `CLOCK_MONOTONIC` in milliseconds.
pub fn mono_ms() -> u64 {
    mono_ns() / 1_000_000
}

/// Unix time in milliseconds. Use it only for display and for ordering successive sessions that have the same addresses
/// and ports.
pub fn unix_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |d| d.as_millis() as u64)
}
