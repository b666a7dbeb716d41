//! Collects each TCP listener's metrics of SYN floods and SYN cookies.

use holdfast_node_traffic::forward::Forwarder;
use holdfast_node_traffic::inspect::syns;
use holdfast_schema::session::ForwardingMode;

use super::scrape::Scrape;

/// Adds the metrics. Counters that are zero are included, so that Prometheus can compute a rate from the start of a
/// flood.
pub fn collect(forwarder: &Forwarder, out: &mut Scrape) {
    for listener in forwarder.tables().listeners() {
        let Some(syns) = syns::status(forwarder, listener) else { continue };
        let name = &*listener.name;
        out.flag("holdfast_syn_flood", &[name], syns.flood_rate.is_some());
        if listener.mode == ForwardingMode::FullNat {
            out.count("holdfast_syn_cookies_total", &[name, "sent"], syns.sent);
            out.count("holdfast_syn_cookies_total", &[name, "accepted"], syns.accepted);
            out.count("holdfast_syn_cookies_total", &[name, "rejected"], syns.rejected);
        } else {
            out.count("holdfast_stateless_syns_total", &[name], syns.sent);
        }
    }
}
