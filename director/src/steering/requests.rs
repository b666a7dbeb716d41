//! Keeps the BPF program's [plan](super::plan) for UDP requests up to date. The workers open sessions for the requests that
//! are not in it.
//!
//! The plan can therefore be emptied at any time, and is empty while one of its conditions is missing.
//!
//! Another director cannot forward a reply. A drain therefore keeps the LIPs until a second after the last request. If
//! another director answers a probe to one of this director's LIPs, requests get sessions until the probes have reached
//! this director for ten seconds.

use std::collections::BTreeMap;
use std::sync::Arc;

use aya::Ebpf;
use holdfast_schema::cluster::ListenerId;
use holdfast_schema::config::UdpRequests;
use holdfast_schema::flow::Addr;

use super::plan::Plan;
use super::plan_maps::PlanMaps;
use crate::counter_slots::CounterSlots;
use crate::fast_lane::FastLane;
use crate::fast_lane::requests::AWAIT_MS;
use crate::tables::{ForwardingTables, RequestService};
use crate::xdp::XdpError;

/// The plan of `bpf/requests.h`, and the conditions for using it.
pub(crate) struct RequestMaps {
    maps: PlanMaps,
    fast_lane: Arc<FastLane>,
    /// The tables from which the plan was built, and its services.
    source: Option<(Arc<ForwardingTables>, Vec<RequestService>)>,
    /// The time at which sessions last gave up the request ports towards a backend's port.
    reserved_ms: u64,
    /// The IDs of the access filters that the program has. Workers apply the others.
    pub(crate) filters: BTreeMap<Addr, u32>,
    /// Whether other directors receive packets for this director's LIPs. They could not forward the replies.
    pub(crate) is_bypassed: bool,
}

impl RequestMaps {
    pub(super) fn take(ebpf: &mut Ebpf, fast_lane: Arc<FastLane>) -> Result<RequestMaps, XdpError> {
        Ok(RequestMaps {
            maps: PlanMaps::take(ebpf, "request_plan", "request_pages")?,
            fast_lane,
            source: None,
            reserved_ms: 0,
            filters: BTreeMap::new(),
            is_bypassed: false,
        })
    }

    /// Updates the plan if its tables or conditions have changed. Call this at least every second. A listener for which
    /// `is_captured` is true is left out, because only workers capture packets.
    pub(crate) fn update(
        &mut self,
        tables: Arc<ForwardingTables>,
        counter_slots: &CounterSlots,
        is_captured: impl Fn(ListenerId) -> bool,
        now_ms: u64,
    ) -> Result<(), XdpError> {
        if self.fast_lane.closed_reason().is_some() {
            return Ok(());
        }
        let mut services = tables.request_services();
        let source = self.source.as_ref().filter(|(old, _)| Arc::ptr_eq(old, &tables));
        if source.is_none() && self.reserve_ports(&tables, &services) {
            self.reserved_ms = now_ms;
        }
        services.retain(|service| {
            self.is_ready(&tables, service, now_ms)
                && !is_captured(tables.listeners()[service.listener].id)
        });
        if source.is_some_and(|(_, old)| *old == services) {
            return Ok(());
        }
        let plan = Plan::for_requests(&tables, counter_slots, &services);
        if self.source.take().is_none() || self.maps.plan != plan {
            self.maps.suspend();
            self.maps.replace(plan)?;
            self.maps.resume(tables.cluster_keys().0);
        }
        self.source = Some((tables, services));
        Ok(())
    }

    /// Marks the ports of the listeners and of their backends. Returns whether a backend's port is new.
    fn reserve_ports(&self, tables: &ForwardingTables, services: &[RequestService]) -> bool {
        let requests = self.fast_lane.requests();
        let mut is_new = false;
        for service in services {
            let listener = &tables.listeners()[service.listener];
            let eligible = listener.schedule().map_or(&[][..], |schedule| schedule.eligible());
            let mut keeps_port = false;
            for backend in eligible.iter().filter_map(|(id, _)| tables.backend(*id)) {
                match listener.backend_port(backend, 0) {
                    0 => keeps_port = true,
                    port => is_new |= requests.mark_backend_port(port),
                }
            }
            for port in service.ports(tables) {
                requests.mark_listener_port(port);
                is_new |= keeps_port && requests.mark_backend_port(port);
            }
        }
        is_new
    }

    fn is_ready(&self, tables: &ForwardingTables, service: &RequestService, now_ms: u64) -> bool {
        let listener = &tables.listeners()[service.listener];
        // Without an identifier, a late reply to a session or to the previous process would reach another client.
        let has_clean_ports =
            service.kind != UdpRequests::Any || now_ms >= self.reserved_ms + u64::from(AWAIT_MS);
        let has_filter =
            tables.access().filter_id(&listener.vip) == self.filters.get(&listener.vip).copied();
        has_clean_ports && has_filter && !self.is_bypassed
    }
}
