//! Lets tests make a database's writes stall or fail on command.

use parking_lot::{Condvar, Mutex};

use std::sync::Arc;

/// The setting that determines whether a database's writes succeed, block or fail.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Gate {
    /// Writes succeed.
    #[default]
    Open,
    /// Writes block.
    Stalled,
    /// Writes fail, including those that are blocked.
    Broken,
}

/// The gate that all clones of a database share.
#[derive(Clone, Default)]
pub struct SharedGate {
    inner: Arc<(Mutex<Gate>, Condvar)>,
}

impl SharedGate {
    /// Sets how waiting and future writes are treated.
    pub fn set(&self, gate: Gate) {
        *self.inner.0.lock() = gate;
        self.inner.1.notify_all();
    }

    /// Blocks while the gate is stalled, and returns an error if it is broken.
    pub fn pass(&self) -> Result<(), &'static str> {
        let mut gate = self.inner.0.lock();
        while *gate == Gate::Stalled {
            self.inner.1.wait(&mut gate);
        }
        if *gate == Gate::Broken { Err("the disk is broken") } else { Ok(()) }
    }
}
