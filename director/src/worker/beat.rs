//! Heartbeats, which show that a thread's loop is still running.

use std::sync::atomic::{AtomicU64, Ordering};

/// The time of a worker's last loop iteration. The guard monitors it.
#[derive(Debug)]
pub struct Beat(Cell);

#[derive(Debug)]
enum Cell {
    Own(AtomicU64),
    /// In memory shared with the guard.
    Shared(&'static AtomicU64),
}

impl Beat {
    /// Creates a heartbeat in private memory.
    pub fn new() -> Beat {
        Beat(Cell::Own(AtomicU64::new(0)))
    }

    /// Creates a heartbeat that is stored in `cell`, in shared memory.
    pub fn into_shared(cell: &'static AtomicU64) -> Beat {
        Beat(Cell::Shared(cell))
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

    /// The time of the last heartbeat (CLOCK_MONOTONIC, ns), or 0 if there was none yet.
    pub fn last_ns(&self) -> u64 {
        self.cell().load(Ordering::Acquire)
    }
}

impl Default for Beat {
    fn default() -> Beat {
        Beat::new()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shared_heartbeat_is_written_to_its_cell() {
        static CELL: AtomicU64 = AtomicU64::new(0);
        let beat = Beat::into_shared(&CELL);
        assert_eq!(beat.last_ns(), 0);
        beat.stamp(42);
        assert_eq!((beat.last_ns(), CELL.load(Ordering::Relaxed)), (42, 42));
    }
}
