//! Reads the system's clocks. Modules that do I/O call these functions and pass the time to the decision logic, which
//! never reads a clock itself.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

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

/// The interval at which an idle daemon runs its periodic tasks.
pub const TICK: Duration = Duration::from_secs(1);

/// Sleeps until the monotonic clock reaches the next multiple of `period`. Periodic tasks then wake together, which
/// matters because a wake-up costs more processor time than their work.
pub fn next_tick(period: Duration) -> tokio::time::Sleep {
    tokio::time::sleep(until_next_tick(period))
}

/// The time until the monotonic clock reaches the next multiple of `period`.
pub fn until_next_tick(period: Duration) -> Duration {
    period - Duration::from_nanos(mono_ns() % period.as_nanos().max(1) as u64)
}
