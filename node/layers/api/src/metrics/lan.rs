//! Collects the metrics of LAN mode.

use holdfast_node_traffic::lan::Event;
use holdfast_node_traffic::lan::view::Attachment;

use super::scrape::Scrape;
use crate::features::Api;

/// Adds the metrics, if this director is in LAN mode.
pub(super) fn collect(api: &Api, out: &mut Scrape) {
    let Some(lan) = &api.lan else { return };
    let (view, me) = (lan.view(), api.node.me());
    out.flag("holdfast_lan_attached", &[], view.attachment == Attachment::Attached);
    out.count("holdfast_lan_peers", &[], view.alive.len() as u64);
    for (address, state) in &view.addresses {
        let address = address.to_string();
        let labels = [address.as_str(), state.kind.label()];
        out.flag("holdfast_lan_address_held", &labels, me.is_some() && state.holder == me);
        out.flag("holdfast_lan_address_conflict", &labels, state.foreign.is_some());
    }
    for &event in Event::ALL {
        out.count("holdfast_lan_events_total", &[event.label()], lan.counted(event));
    }
}
