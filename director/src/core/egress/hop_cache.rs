//! Caches next hops while a batch of packets is processed. A batch has few distinct destinations, so the cache saves
//! most route lookups.

use holdfast_schema::flow::FlowKey;

use crate::core::context::Context;
use crate::tables::{NextHop, hop_of_flow};

const ENTRIES: usize = 64;

#[derive(Clone, Copy)]
struct Entry {
    dst: [u8; 4],
    /// The batch in which this next hop was looked up.
    batch: u32,
    hop: NextHop,
}

/// The next hops found during one batch. They are not kept longer, because the routes may change between batches.
pub(super) struct HopCache {
    entries: [Entry; ENTRIES],
    batch: u32,
}

impl HopCache {
    pub(super) fn new() -> HopCache {
        let hop = NextHop { src_mac: [0; 6], dst_mac: [0; 6], mtu: 0 };
        HopCache { entries: [Entry { dst: [0; 4], batch: 0, hop }; ENTRIES], batch: 1 }
    }

    /// Starts a new batch, which invalidates all entries.
    pub(super) fn invalidate(&mut self) {
        self.batch = self.batch.wrapping_add(1);
        if self.batch == 0 {
            // The batch counter has wrapped, so an old entry could look current.
            *self = HopCache::new();
        }
    }

    /// The next hop towards a flow's source. It is cached only for IPv4 addresses with a single next hop.
    #[inline]
    pub(super) fn get(&mut self, ctx: &Context, key: &FlowKey) -> Option<NextHop> {
        let Some(dst) = key.src.v4_octets().filter(|_| !ctx.tables.routes().depend_on_source())
        else {
            return ctx.tables.routes().reply_hop(key);
        };
        // Fibonacci hashing spreads adjacent addresses over different entries.
        let hash = u32::from_be_bytes(dst).wrapping_mul(0x9e37_79b9) >> 26;
        let entry = self.entries.get_mut(hash as usize % ENTRIES)?;
        if entry.dst != dst || entry.batch != self.batch {
            let hops = ctx.tables.routes().next_hops(&key.src);
            let &[hop] = hops else { return hop_of_flow(hops, key) };
            *entry = Entry { dst, batch: self.batch, hop };
        }
        Some(entry.hop)
    }
}
