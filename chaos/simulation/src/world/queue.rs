//! Queues the simulation's events in order of time. Events with the same time keep the order in which they were added.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

/// The scheduled events and the current time.
pub struct Queue<E> {
    now_us: u64,
    sequence: u64,
    /// The time, sequence number and slot of each event. Events are large, so the heap does not move them.
    heap: BinaryHeap<Reverse<(u64, u64, usize)>>,
    slots: Vec<Option<E>>,
    free_slots: Vec<usize>,
}

impl<E> Default for Queue<E> {
    fn default() -> Queue<E> {
        Queue {
            now_us: 0,
            sequence: 0,
            heap: BinaryHeap::new(),
            slots: Vec::new(),
            free_slots: Vec::new(),
        }
    }
}

impl<E> Queue<E> {
    /// Returns the current simulated time, in microseconds.
    pub fn now_us(&self) -> u64 {
        self.now_us
    }

    /// Schedules an event for `in_us` microseconds from now.
    pub fn after(&mut self, in_us: u64, event: E) {
        self.at(self.now_us + in_us, event);
    }

    /// Schedules an event at `at_us`, or now if that time has passed.
    pub fn at(&mut self, at_us: u64, event: E) {
        let at_us = at_us.max(self.now_us);
        self.sequence += 1;
        let slot = self.free_slots.pop().unwrap_or_else(|| {
            self.slots.push(None);
            self.slots.len() - 1
        });
        self.slots[slot] = Some(event);
        self.heap.push(Reverse((at_us, self.sequence, slot)));
    }

    /// Removes the next event and advances the time to that event. If no event is due before `until_us`, advances the
    /// time to `until_us`.
    pub fn next(&mut self, until_us: u64) -> Option<E> {
        match self.heap.peek() {
            Some(Reverse((at_us, ..))) if *at_us < until_us => {}
            _ => {
                self.now_us = self.now_us.max(until_us);
                return None;
            }
        }
        let Reverse((at_us, _, slot)) = self.heap.pop()?;
        self.now_us = at_us;
        self.free_slots.push(slot);
        self.slots[slot].take()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_are_ordered_by_time_then_by_insertion_order() {
        let mut queue = Queue::default();
        queue.after(20, "late");
        queue.after(10, "first");
        queue.after(10, "second");
        assert_eq!((queue.next(100), queue.now_us()), (Some("first"), 10));
        queue.at(5, "passed");
        assert_eq!((queue.next(100), queue.now_us()), (Some("second"), 10));
        assert_eq!((queue.next(100), queue.now_us()), (Some("passed"), 10));
        assert_eq!((queue.next(20), queue.now_us()), (None, 20));
        assert_eq!((queue.next(100), queue.now_us()), (Some("late"), 20));
    }
}
