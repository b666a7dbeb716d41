//! Records heartbeats, which show that a worker is responsive.

use std::sync::atomic::{AtomicU64, Ordering};

/// The last time at which a worker ran its loop, or slept with nothing to do. The guard monitors it.
#[derive(Debug)]
pub struct Heartbeat(Cell);

#[derive(Debug)]
enum Cell {
    Own(AtomicU64),
    /// The cell is in memory shared with the guard.
    Shared(&'static AtomicU64),
}

impl Heartbeat {
    /// Creates a heartbeat in private memory.
    pub fn new() -> Heartbeat {
        Heartbeat(Cell::Own(AtomicU64::new(0)))
    }

    /// Creates a heartbeat that is stored in `cell`, in shared memory.
    pub fn in_shared_cell(cell: &'static AtomicU64) -> Heartbeat {
        Heartbeat(Cell::Shared(cell))
    }

    fn cell(&self) -> &AtomicU64 {
        match &self.0 {
            Cell::Own(cell) => cell,
            Cell::Shared(cell) => cell,
        }
    }

    /// Records a heartbeat at `now_ns` (CLOCK_MONOTONIC).
    #[inline]
    pub fn stamp(&self, now_ns: u64) {
        self.cell().store(now_ns, Ordering::Release);
    }

    /// Records a heartbeat from another thread, unless the worker has recorded a later one.
    pub(super) fn advance(&self, now_ns: u64) {
        self.cell().fetch_max(now_ns, Ordering::Release);
    }

    /// The time of the last heartbeat, in nanoseconds of `CLOCK_MONOTONIC`, or 0 if there has been none yet.
    pub fn last_ns(&self) -> u64 {
        self.cell().load(Ordering::Acquire)
    }
}

impl Default for Heartbeat {
    fn default() -> Heartbeat {
        Heartbeat::new()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shared_heartbeat_is_written_to_its_cell() {
        static CELL: AtomicU64 = AtomicU64::new(0);
        let heartbeat = Heartbeat::in_shared_cell(&CELL);
        assert_eq!(heartbeat.last_ns(), 0);
        heartbeat.stamp(42);
        assert_eq!((heartbeat.last_ns(), CELL.load(Ordering::Relaxed)), (42, 42));
    }
}
