//! Decides when a UDP flow may get another session, and checks that a protected flow otherwise keeps its local port.

use holdfast_schema::protection::Coverage;
use holdfast_schema::session::ForwardingMode;

use crate::director::packets::PacketOutcome;
use crate::plan::forwarding;
use crate::world::World;
use crate::world::losses::{Cause, is_open};
use crate::world::packets::source;
use crate::world::rules::Rule;
use crate::world::trace::FlowId;

/// By how much a director's measure of the idle time may be off, because its clock drifts and counts milliseconds.
const CLOCK_ERROR_US: u64 = 10_000;

/// How a flow's last datagram was forwarded to its backend.
#[derive(Clone, Copy)]
pub(super) struct Path {
    backend: u32,
    /// The source socket that the backend saw.
    source: u64,
    at_us: u64,
    /// Whether the flow has had several sessions. It may then alternate between them.
    has_changed: bool,
}

impl World {
    /// Checks the source of a forwarded datagram. The oracle has already checked its backend.
    pub(super) fn check_udp_path(
        &mut self,
        id: u32,
        flow: FlowId,
        before: &[u8],
        outcome: &PacketOutcome,
    ) {
        let Some((backend, source)) =
            outcome.backend.zip(outcome.packet.as_deref().and_then(source))
        else {
            return;
        };
        let last = self.protected.0[&flow].path;
        if last.is_some_and(|last| last.backend == backend && last.source != source)
            && self.checks_guarantee()
            && self.is_protected_at(id, flow)
            && !self.may_open_again(id, flow, before)
        {
            let description = format!("director {id} changes the local port of a UDP flow");
            self.violate(Rule::SecondCopy, description, Some(flow));
        }
        let has_changed = last.is_some_and(|last| {
            last.has_changed || (last.backend, last.source) != (backend, source)
        });
        let path = Path { backend, source, at_us: self.now_us(), has_changed };
        self.protected.0.entry(flow).and_modify(|connection| connection.path = Some(path));
    }

    /// Whether the flow is protected, and director `id` would have to commit another session for it.
    fn is_protected_at(&self, id: u32, flow: FlowId) -> bool {
        self.guarantee(flow) > Coverage::Nothing
            && self.process(id).is_some_and(|p| p.protection().coverage > Coverage::Nothing)
            && !self.is_in_flood(&self.protected.0[&flow].key)
    }

    /// Whether director `id` may open another session for the flow of a client's datagram.
    pub(in crate::world) fn may_open_again(&self, id: u32, flow: FlowId, packet: &[u8]) -> bool {
        let Some(connection) = self.protected.0.get(&flow).filter(|c| c.is_connected) else {
            return true;
        };
        let Some(path) = connection.path.filter(|path| !path.has_changed) else { return true };
        let holders = self.directors_with(flow, |record| {
            is_open(record)
                && forwarding::backend_of(record) == path.backend
                && (record.mode != ForwardingMode::FullNat
                    || forwarding::backend_side_id(record) == path.source)
        });
        let now_us = self.now_us();
        let idle_ms = (now_us + CLOCK_ERROR_US - path.at_us) / 1_000;
        let is_replicated =
            |id: &u32| self.session_at(*id, &connection.key).is_some_and(|s| s.replicated());
        let must_be_found =
            self.calm.calm_until(now_us) > now_us && holders.iter().any(is_replicated);
        idle_ms >= u64::from(self.plan.udp_idle_timeout_ms)
            || Cause::Unprotected.applies_if(!self.is_protected_at(id, flow) && !must_be_found)
            || Cause::BothCopiesLost.applies_if(
                !self.reaches_any(id, &holders) && self.exceed_guarantee(flow, &holders),
            )
            || Cause::UdpWithoutCopy.applies_if(self.is_cut_off_from_shard(id, packet))
    }
}
