//! Orders a host's connections by their next timers, so that thousands of sockets in TIME_WAIT cost no time.

use std::collections::{BTreeMap, BTreeSet};

use super::history::Sockets;

#[derive(Default)]
pub(super) struct Deadlines {
    by_time: BTreeSet<(u64, Sockets)>,
    by_connection: BTreeMap<Sockets, u64>,
}

impl Deadlines {
    /// Replaces or removes a connection's deadline.
    pub(super) fn set(&mut self, sockets: Sockets, at_us: Option<u64>) {
        let before_us = match at_us {
            Some(at_us) => self.by_connection.insert(sockets, at_us),
            None => self.by_connection.remove(&sockets),
        };
        if let Some(before_us) = before_us {
            self.by_time.remove(&(before_us, sockets));
        }
        self.by_time.extend(at_us.map(|at_us| (at_us, sockets)));
    }

    pub(super) fn next_us(&self) -> Option<u64> {
        self.by_time.first().map(|(at_us, _)| *at_us)
    }

    pub(super) fn due(&self, now_us: u64) -> BTreeSet<Sockets> {
        let due = self.by_time.iter().take_while(|(at_us, _)| *at_us <= now_us);
        due.map(|(_, sockets)| *sockets).collect()
    }
}
