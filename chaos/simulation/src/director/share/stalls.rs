//! Disk stalls. A driver that blocks on a stalled disk does no other work until the stall ends, and its inputs are
//! queued. (On the simulated disk the wait itself returns at once, and the awaited data counts as written.)

use holdfast_state_store::simulation::{Driver, Input};

use super::{Disks, Share, Which};

/// The stalls of one process.
#[derive(Default)]
pub(super) struct Stalls {
    /// How often each driver has waited for its disk.
    waits: [u64; 2],
    /// The queued inputs of each blocked driver.
    held: [Option<Vec<Input>>; 2],
    /// The groups that this director led at the last check.
    led: Vec<bool>,
    /// Number of groups whose leadership was transferred because the disk did not respond.
    handed_over: u64,
}

impl Stalls {
    /// Whether a driver waits for its disk.
    pub(super) fn holds(&self, which: Which) -> bool {
        self.held[which as usize].is_some()
    }

    /// Returns the input if the driver can take it now, and otherwise queues it.
    pub(super) fn go_on_with(&mut self, which: Which, input: Input) -> Option<Input> {
        match &mut self.held[which as usize] {
            None => Some(input),
            Some(waiting) => {
                waiting.push(input);
                None
            }
        }
    }

    /// Marks a driver as blocked if it has waited for a stalled disk.
    pub(super) fn look(&mut self, which: Which, disks: &Disks) {
        let waits = disks.of(which).waits();
        let waited = std::mem::replace(&mut self.waits[which as usize], waits) != waits;
        if waited && disks.stalled.get() {
            self.held[which as usize] = Some(Vec::new());
        }
    }
}

impl Share {
    /// Number of groups whose leadership was transferred because the disk did not respond.
    pub fn handed_over(&self) -> u64 {
        self.stalls.handed_over
    }

    pub(super) fn go_on_after_stall(&mut self, now_us: u64) {
        if self.disks.stalled.get() {
            return;
        }
        for which in [Which::Control, Which::Sessions] {
            let Some(waiting) = self.stalls.held[which as usize].take() else { continue };
            for input in waiting {
                self.take(which, input, now_us);
            }
            self.poll(which, now_us);
        }
    }

    pub(super) fn note_handed_over(&mut self) {
        let overdue = |n: usize| match n {
            0 => self.control.disk_is_overdue(),
            _ => self.sessions.as_ref().is_some_and(Driver::disk_is_overdue),
        };
        let leads: Vec<bool> = self.states.iter().map(|state| state.progress().leads).collect();
        let given =
            |(n, led): &(usize, &bool)| **led && !leads.get(*n).is_some_and(|l| *l) && overdue(*n);
        self.stalls.handed_over += self.stalls.led.iter().enumerate().filter(given).count() as u64;
        self.stalls.led = leads;
    }
}
