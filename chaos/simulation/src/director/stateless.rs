//! Simulates the part of the XDP program that handles SYNs during a flood. Unlike a worker, the program does not look up
//! a SYN's session. A packet core with an empty session table behaves in the same way.

use std::sync::Arc;

use holdfast_director::fast_lane::FastLane;
use holdfast_director::session::SessionTable;
use holdfast_director::tables::ForwardingTables;
use holdfast_schema::cluster::DirectorId;

use super::frame::{self, HEADER_LEN};
use super::packets::{PacketOutcome, PacketPath, key};

/// The simulated XDP program of one director.
pub struct StatelessSyns {
    /// The empty table and its packet core, which are created for the first SYN.
    core: Option<(Arc<SessionTable>, PacketPath)>,
    assumes_heavy_flood: bool,
}

impl StatelessSyns {
    /// If `assumes_heavy_flood` is set, the XDP program issues all cookies, as it would in a heavy flood. Simulating
    /// the packets of a heavy flood would take too long.
    pub fn new(assumes_heavy_flood: bool) -> StatelessSyns {
        StatelessSyns { core: None, assumes_heavy_flood }
    }

    /// Handles a SYN as the XDP program would, if the listener is using a stateless flood defence. Returns `None` for
    /// any other frame. `sessions` is used only for its cookie keys.
    pub fn handle(
        &mut self,
        (tables, sessions, notes): (&ForwardingTables, &SessionTable, &Arc<FastLane>),
        now_us: u64,
        frame: &[u8],
    ) -> Option<PacketOutcome> {
        let key = frame.get(HEADER_LEN..).filter(|packet| frame::is_syn(packet)).and_then(key)?;
        let listener = tables.listener(&key.dst, key.dst_port, key.protocol)?;
        let keys = sessions.cookie_keys.issuing().filter(|_| {
            listener.has_syns_in_xdp() || self.assumes_heavy_flood && listener.has_stateless_syns()
        })?;
        let (table, path) = self.core.get_or_insert_with(|| {
            let table = Arc::new(SessionTable::seeded(64, 16, DirectorId(1), 1, 0));
            table.flow_entries().set_fast_lane(notes.clone());
            let path = PacketPath::new(&table, 1, 0, 0);
            (table, path)
        });
        table.cookie_keys.set(&keys);
        let mut outcome = None;
        path.receive(now_us / 1_000, frame.to_vec(), drop);
        path.process(tables, now_us * 1_000, |sent| outcome = Some(sent));
        outcome
    }
}
