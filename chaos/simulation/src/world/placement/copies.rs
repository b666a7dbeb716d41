//! Checks that a replicated session is on all replicas of its shard, and that other directors hold it only if they need
//! it.

use std::collections::BTreeMap;

use holdfast_schema::flow::FlowKey;
use holdfast_schema::session::{Incarnation, SessionRecord, SessionSink};

use crate::plan::forwarding;
use crate::world::World;
use crate::world::losses::{client, is_open};
use crate::world::rules::Rule;

/// How long a copy of a session may be missing or superfluous before the run fails, in microseconds. Copies are checked
/// only while no replica is moving.
const GRACE_US: u64 = 3_000_000;

/// A missing or superfluous copy of a session: the director, the session's key and incarnation, and a description.
pub(super) type WrongCopy = (u32, FlowKey, Incarnation, &'static str);

impl World {
    /// Records that director `id` has received a packet, and may therefore fetch the packet's session.
    pub(in crate::world) fn note_receiver(&mut self, id: u32, packet: &[u8]) {
        if self.plan.placement.is_some() {
            self.shards.receivers.extend(self.flow_by_addresses(packet).map(|flow| (flow, id)));
        }
    }

    /// Records that director `id` has proposed these orphans, and therefore holds them.
    pub(in crate::world) fn note_orphans(&mut self, id: u32, orphans: &[Incarnation]) {
        if self.plan.placement.is_some() {
            self.shards.proposers.extend(orphans.iter().map(|orphan| (*orphan, id)));
        }
    }

    pub(super) fn check_copies(&mut self) {
        let now_us = self.now_us();
        let mut wrong = BTreeMap::new();
        for (id, process) in self.processes() {
            let local_ms = self.directors[id as usize - 1].clock.local_us(now_us) / 1_000;
            process.table.inspection().for_each(local_ms, |record, acknowledged| {
                // Skip unacknowledged sessions that are closed or expiring, because a former replica keeps them until
                // its own timers expire.
                if !acknowledged && !is_open(record) {
                    return;
                }
                let mut until_us = now_us + GRACE_US;
                let defect = if self.is_outside(process, &record.key) && !self.needs(id, record) {
                    // A witness that proposed the session as an orphan keeps its unused copy until shortly after the
                    // session's idle timeout. Extend the grace period to cover that time.
                    if self.shards.proposers.contains(&(record.incarnation, id)) {
                        until_us += u64::from(record.idle_timeout_ms) * 1_000 * 5 / 4;
                    }
                    "the director neither stores its shard nor has forwarded it"
                } else if acknowledged && is_open(record) && !self.is_open_on_replicas(record) {
                    "a replica lacks it or has recorded its end"
                } else {
                    return;
                };
                let copy = (id, record.key, record.incarnation, defect);
                wrong
                    .insert(copy, self.shards.wrong_copies.get(&copy).copied().unwrap_or(until_us));
            });
        }
        if let Some(((id, key, _, defect), _)) =
            wrong.iter().find(|(_, until_us)| now_us > **until_us)
        {
            let description = format!("director {id} has the session {key}, but {defect}");
            self.violate(Rule::Copies, description, Some(forwarding::encode_socket(key.source())));
        }
        self.shards.wrong_copies = wrong;
    }

    /// Whether director `id` forwards a session, has done so, or must reserve the session's local port.
    fn needs(&self, id: u32, record: &SessionRecord) -> bool {
        let lip = forwarding::canonical_ip(record.reply.destination().ip());
        record.owner.0 == id
            || self.owners.get(&lip) == Some(&id)
            || self.shards.receivers.contains(&(client(record), id))
    }

    fn is_open_on_replicas(&self, record: &SessionRecord) -> bool {
        let mut replicas = self.processes().filter(|(_, p)| !self.is_outside(p, &record.key));
        // Accept a different incarnation, because a replica replaces the session when it forwards a later connection
        // from the same port.
        let agrees =
            |copy: SessionRecord| copy.incarnation != record.incarnation || !copy.flags.closing();
        // Accept a missing half-open session, because a replica may evict or refuse it. The store delivers the session
        // again once it is established.
        let may_lack = !record.flags.is_verified();
        replicas.all(|(_, p)| p.table.find(&record.key).session().map_or(may_lack, agrees))
    }
}
