//! Measures the room that the table has for new sessions: its slots and its local ports.
#![forbid(unsafe_code)]

use std::sync::atomic::Ordering;

use holdfast_schema::flow::FlowKey;

use crate::session::Side;
use crate::session::storage::key::PackedKey;
use crate::session::storage::port_classes::CLASS_HALF_OPEN;
use crate::session::storage::record::Record;
use crate::session::table::SessionTable;

/// The slots and local ports that new sessions can use, including those that finished sessions yield.
#[derive(Clone, Copy)]
pub struct Room<'t> {
    pub(in crate::session) table: &'t SessionTable,
}

impl Room<'_> {
    /// The number of ports in use in the port class to which this reply key belongs.
    #[inline]
    pub fn class_used(self, reply: &FlowKey) -> u32 {
        self.table.classes.used(self.table.classes.counter_index(&PackedKey::new(reply)))
    }

    /// The number of ports that live sessions use in the port class of this reply key.
    #[inline]
    pub fn class_live(self, reply: &FlowKey) -> u32 {
        self.table.classes.live(self.table.classes.counter_index(&PackedKey::new(reply)))
    }

    /// Sets the number of ports in each class that new sessions may use.
    pub fn set_class_ports(self, ports: u32) {
        self.table.classes.set_usable(ports);
    }

    /// Whether live sessions nearly fill the table. If they do, no session is kept longer than necessary.
    #[inline]
    pub(in crate::session) fn is_nearly_full(self) -> bool {
        let capacity = self.table.slab.capacity();
        self.live_sessions() >= capacity - capacity / 8
    }

    /// Whether a lingering session takes room that new sessions need. That is the case if the table is nearly full or
    /// the session's port class is half used. For a half-open session, it is also the case if the number of half-open
    /// sessions has reached half of its limit, either in the table or in the port class.
    pub(in crate::session) fn blocks_new_sessions(self, record: Record<'_>) -> bool {
        let reply = record.key(Side::Backend);
        let class = self.table.classes.counter_index(&reply);
        let half_open_class = self.table.classes.half_open_index(&reply, record.mode());
        let half_open = record.state().is_in_pool();
        self.is_nearly_full()
            || self.table.classes.is_half_used(class)
            || half_open
                && (self.table.counts.half_open.load(Ordering::Relaxed)
                    >= self.table.half_open().limit() / 2
                    || self.table.classes.half_open(half_open_class) >= CLASS_HALF_OPEN / 2)
    }
}
