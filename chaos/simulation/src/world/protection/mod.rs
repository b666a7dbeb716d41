//! Checks that a connection has two copies when its client connects, unless it was reported as unprotected, and that it
//! is lost only with all of them. A *holder* is a director with the connection's session, or with a copy of it.

mod reports;
mod udp;

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use holdfast_schema::copies::CopyTable;
use holdfast_schema::flow::{FlowKey, Protocol};
use holdfast_schema::protection::Coverage;
use holdfast_schema::session::SessionRecord;
pub(super) use reports::Reports;

use super::World;
use super::coverage::CoveragePoint;
use super::losses::Cause;
use super::paths::key_of;
use super::rules::Rule;
use super::trace::FlowId;
use crate::director::frame;
use crate::director::packets::PacketOutcome;
use crate::plan::{Without, forwarding};

/// The protection of a connection or UDP flow.
struct Connection {
    key: FlowKey,
    /// The least coverage that a director reported while it forwarded the handshake.
    reported: Coverage,
    /// Whether the handshake took place in a flood.
    in_flood: bool,
    /// Whether the client has connected. With a SYN cookie, the backend must have connected too.
    is_connected: bool,
    /// The directors that died, hung or were cut off while they were holders.
    failed: BTreeSet<u32>,
    path: Option<udp::Path>,
}

/// The latest connection of each client socket that has reached a director.
#[derive(Default)]
pub(super) struct Connections(BTreeMap<FlowId, Connection>);

impl Connections {
    /// Resets the state of a client socket on which a new connection begins.
    pub(super) fn begin(&mut self, flow: FlowId) {
        self.0.remove(&flow);
    }
}

impl World {
    /// Records what director `id` reports while it holds or forwards a packet, which had arrived as `before`.
    pub(super) fn note_protection(
        &mut self,
        id: u32,
        flow: FlowId,
        before: &[u8],
        outcome: &PacketOutcome,
    ) {
        if let Entry::Vacant(entry) = self.protected.0.entry(flow) {
            let is_clients = |key: &FlowKey| {
                forwarding::encode_socket(key.source()) == flow && self.sockets_used.contains(&flow)
            };
            let Some(key) = key_of(before).filter(is_clients) else { return };
            let new = Connection {
                key,
                reported: Coverage::Domain,
                in_flood: false,
                is_connected: false,
                failed: BTreeSet::new(),
                path: None,
            };
            entry.insert(new);
        }
        let Connection { key, is_connected, .. } = self.protected.0[&flow];
        if !is_connected && outcome.dropped.is_none() {
            self.note_handshake_packet(id, (flow, &key), before, outcome);
        }
        if key.protocol == Protocol::Udp {
            self.check_udp_path(id, flow, before, outcome);
        }
    }

    fn note_handshake_packet(
        &mut self,
        id: u32,
        (flow, key): (FlowId, &FlowKey),
        before: &[u8],
        outcome: &PacketOutcome,
    ) {
        let Some(process) = self.process(id) else { return };
        let (protection, session) = (process.protection(), self.session_at(id, key));
        let is_responsible =
            session.as_ref().is_some_and(|s| s.owner().0 == id || s.is_uncommitted());
        if outcome.backend.is_none() && !is_responsible {
            return;
        }
        // A SYN from a reused port can follow the previous session, which is itself listed as unprotected.
        let follows_unprotected = frame::is_syn(before)
            && session.is_some_and(|s| s.is_uncommitted() && s.flags().established());
        let reported = match outcome.packet {
            // A held packet is not unprotected yet, but its commit may be on its way to a witness in the same domain.
            None if protection.coverage != Coverage::Director => return,
            Some(_) if follows_unprotected => Coverage::Nothing,
            _ => protection.coverage,
        };
        self.check_report(id, flow, protection);
        let in_flood = self.is_in_flood(key);
        self.protected.0.entry(flow).and_modify(|connection| {
            connection.reported = connection.reported.min(reported);
            connection.in_flood |= in_flood;
        });
    }

    /// Whether the client's latest connection began with a SYN cookie.
    pub(super) fn has_cookie(&self, flow: FlowId) -> bool {
        self.oracle.latest(flow).is_some_and(|isn| self.cookies.of(flow, isn).is_some())
    }

    /// The failures that a connection must survive.
    pub(super) fn guarantee(&self, flow: FlowId) -> Coverage {
        let connection = self.protected.0.get(&flow);
        let covered = connection.filter(|connection| !connection.in_flood || self.has_cookie(flow));
        covered.map_or(Coverage::Nothing, |connection| connection.reported)
    }

    /// Whether the guarantee is checked. The controls of other mechanisms must break their own rules.
    fn checks_guarantee(&self) -> bool {
        matches!(self.plan.without, None | Some(Without::Commits))
    }

    /// Checks the copies of a connection whose handshake has completed.
    pub(super) fn check_second_copy(&mut self, flow: FlowId) {
        let Some(key) = self.protected.0.get(&flow).filter(|c| !c.is_connected).map(|c| c.key)
        else {
            return;
        };
        let in_flood = self.is_in_flood(&key);
        self.protected.0.entry(flow).and_modify(|connection| {
            connection.is_connected = true;
            connection.in_flood |= in_flood;
        });
        let guarantee = self.guarantee(flow);
        self.coverage.reach(
            match guarantee {
                Coverage::Nothing => CoveragePoint::ConnectedUnprotected,
                Coverage::Director => CoveragePoint::CopyInSameDomain,
                Coverage::Domain => CoveragePoint::CopyInOtherDomain,
            },
            1,
        );
        let holders = self.directors_with(flow, |record| {
            // With direct server return, the previous session of a reused port lasts until the client's next segment.
            let mut record = record.clone();
            if record.mode.is_direct() && !record.flags.closing() {
                record.incarnation.isn = self.oracle.latest(flow).unwrap_or(record.incarnation.isn);
            }
            self.oracle.may_be_accepted(flow, &record)
        });
        // The reply to a steady query has ended its flow, so nothing is left to protect.
        let has_ended = key.protocol == Protocol::Udp && self.plan.steady.is_some();
        if self.checks_guarantee() && !has_ended && !self.exceed_guarantee(flow, &holders) {
            let description = format!(
                "{key} has connected with the coverage {guarantee:?}, but its holders are {holders:?}"
            );
            self.violate(Rule::SecondCopy, description, Some(flow));
        }
    }

    /// The directors with a session or a copy that has the connection's key and satisfies `predicate`.
    fn directors_with(
        &self,
        flow: FlowId,
        predicate: impl Fn(&SessionRecord) -> bool,
    ) -> BTreeSet<u32> {
        let Some(Connection { key, .. }) = self.protected.0.get(&flow) else {
            return BTreeSet::new();
        };
        let matching = self.processes().filter(|(id, process)| {
            let now_ms = self.directors[*id as usize - 1].clock.local_us(self.now_us()) / 1_000;
            self.session_at(*id, key).is_some_and(|session| predicate(&session.describe(now_ms)))
                || process.table.copy(key).is_some_and(|copy| predicate(&copy.record))
        });
        matching.map(|(id, _)| id).collect()
    }

    pub(super) fn holders(&self, flow: FlowId) -> BTreeSet<u32> {
        self.directors_with(flow, |record| self.oracle.may_be_accepted(flow, record))
    }

    /// Whether director `id` is, or can reach, a running one of these directors.
    pub(super) fn reaches_any(&self, id: u32, directors: &BTreeSet<u32>) -> bool {
        directors.iter().any(|other| {
            self.directors[*other as usize - 1].is_running() && self.peers.is_connected(id, *other)
        })
    }

    fn domain(&self, id: u32) -> u32 {
        self.plan.placement.as_ref().map_or(id, |placement| placement.domain(id))
    }

    /// Whether these directors and the failed holders are together more than the one failure that must be survived.
    fn exceed_guarantee(&self, flow: FlowId, directors: &BTreeSet<u32>) -> bool {
        let failed = self.protected.0.get(&flow).into_iter().flat_map(|c| &c.failed);
        let all = directors.iter().chain(failed);
        match self.guarantee(flow) {
            Coverage::Nothing => true,
            Coverage::Director => BTreeSet::from_iter(all).len() > 1,
            Coverage::Domain => BTreeSet::from_iter(all.map(|id| self.domain(*id))).len() > 1,
        }
    }

    /// Records that a holder of the connection has failed.
    pub(super) fn note_failed_holder(&mut self, id: u32, flow: FlowId) {
        self.protected.0.entry(flow).and_modify(|connection| _ = connection.failed.insert(id));
    }

    /// Records the connections of a director whose process is about to end.
    pub(super) fn note_dying_holder(&mut self, id: u32) {
        for flow in self.hosts.sockets().into_iter().map(forwarding::encode_socket) {
            let Some(&Connection { key, is_connected, .. }) = self.protected.0.get(&flow) else {
                continue;
            };
            // The oracle learns of a connection only when its SYN is released.
            let is_own =
                |record: &SessionRecord| !is_connected || self.oracle.may_be_accepted(flow, record);
            let holders = self.directors_with(flow, is_own);
            if holders.contains(&id) {
                let informed = self.directors_with(flow, |r| is_own(r) && r.flags.established());
                let is_orphaned = is_connected
                    && key.protocol == Protocol::Tcp
                    && holders.len() > 1
                    && informed == BTreeSet::from([id]);
                self.coverage.reach(CoveragePoint::OnlyHalfOpenCopiesLeft, is_orphaned.into());
                self.note_failed_holder(id, flow);
            }
        }
    }

    /// Permits the loss of a connection whose session remains at most on the `isolated` directors, unless the guarantee
    /// covers that failure.
    pub(super) fn permit_uncovered(&mut self, flow: FlowId, isolated: &BTreeSet<u32>) {
        if self.guarantee(flow) == Coverage::Nothing {
            self.losses.permit(flow, Cause::Unprotected);
        } else if self.exceed_guarantee(flow, isolated) && self.holders(flow).is_subset(isolated) {
            self.losses.permit(flow, Cause::BothCopiesLost);
        }
    }
}

#[cfg(test)]
mod tests {
    use holdfast_schema::config::SessionCopies;

    use super::*;
    use crate::plan::Plan;

    /// Whether a connection may be lost with these holders. Directors 1 and 2 share a domain.
    fn is_permitted(reported: Coverage, failed: &[u32]) -> bool {
        let plan = Plan::scheduled(1, 3, 3, 2_000..3_000);
        let mut world = World::new(plan.placing(2, SessionCopies::Three, &[0, 0, 1]));
        let addresses = &world.plan.forwarding;
        let key = FlowKey::new(Protocol::Tcp, addresses.client_socket(7), addresses.tcp());
        let failed = failed.iter().copied().collect();
        let connection =
            Connection { key, reported, in_flood: false, is_connected: true, failed, path: None };
        world.protected.0.insert(7, connection);
        world.permit_uncovered(7, &BTreeSet::new());
        world.losses.is_permitted(7)
    }

    #[test]
    fn loss_needs_more_failures_than_were_covered() {
        assert!(is_permitted(Coverage::Nothing, &[1]));
        assert!(!is_permitted(Coverage::Director, &[1]));
        assert!(is_permitted(Coverage::Director, &[1, 2]));
        assert!(!is_permitted(Coverage::Domain, &[1, 2]));
        assert!(is_permitted(Coverage::Domain, &[1, 3]));
    }
}
