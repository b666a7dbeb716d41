//! Simulates the effect of a stalled disk on a Raft driver. A driver that blocks on a stalled disk does no other work
//! until the stall ends, and its inputs are queued. The simulated disk cannot really block: a wait returns at once and
//! the awaited data counts as written. This module therefore blocks the driver after the wait has returned.

use holdfast_state_store::simulation::{Driver, Input};

use super::{Disks, DriverKind, SimStore};

/// The stalls of one process.
#[derive(Default)]
pub(super) struct Stalls {
    /// The number of times that each driver has waited for its disk.
    waits: [u64; 2],
    /// The queued inputs of each blocked driver.
    queued: [Option<Vec<Input>>; 2],
    /// For each Raft group, whether this director was its leader at the last check.
    was_leader: Vec<bool>,
    /// Number of groups whose leadership was transferred because the disk did not respond.
    leadership_transfers: u64,
}

impl Stalls {
    /// Whether a driver waits for its disk.
    pub(super) fn is_blocked(&self, kind: DriverKind) -> bool {
        self.queued[kind as usize].is_some()
    }

    /// Returns the input if the driver can take it now, and otherwise queues it.
    pub(super) fn admit(&mut self, kind: DriverKind, input: Input) -> Option<Input> {
        match &mut self.queued[kind as usize] {
            None => Some(input),
            Some(waiting) => {
                waiting.push(input);
                None
            }
        }
    }

    /// Marks a driver as blocked if it has waited for a stalled disk.
    pub(super) fn update(&mut self, kind: DriverKind, disks: &Disks) {
        let waits = disks.disk(kind).waits();
        let waited = std::mem::replace(&mut self.waits[kind as usize], waits) != waits;
        if waited && disks.stalled.get() {
            self.queued[kind as usize] = Some(Vec::new());
        }
    }
}

impl SimStore {
    /// Number of groups whose leadership was transferred because the disk did not respond.
    pub fn leadership_transfers(&self) -> u64 {
        self.stalls.leadership_transfers
    }

    pub(super) fn resume_after_stall(&mut self, now_us: u64) {
        if self.disks.stalled.get() {
            return;
        }
        for kind in [DriverKind::Control, DriverKind::Sessions] {
            let Some(waiting) = self.stalls.queued[kind as usize].take() else { continue };
            for input in waiting {
                self.handle_input(kind, input, now_us);
            }
            self.poll(kind, now_us);
        }
    }

    pub(super) fn count_leadership_transfers(&mut self) {
        let overdue = |n: usize| match n {
            0 => self.control.disk_is_overdue(),
            _ => self.sessions.as_ref().is_some_and(Driver::disk_is_overdue),
        };
        let leads: Vec<bool> = self.states.iter().map(|state| state.progress().is_leader).collect();
        let transferred = |(n, was_leader): &(usize, &bool)| {
            **was_leader && !leads.get(*n).is_some_and(|l| *l) && overdue(*n)
        };
        self.stalls.leadership_transfers +=
            self.stalls.was_leader.iter().enumerate().filter(transferred).count() as u64;
        self.stalls.was_leader = leads;
    }
}
