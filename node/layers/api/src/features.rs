//! Collects the handles of the features that operators observe and control.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use holdfast_node_backends::health::service::Health;
use holdfast_node_backends::single_active::SingleActive;
use holdfast_node_cluster::Node;
use holdfast_node_cluster::confirmation::Confirmation;
use holdfast_node_cluster::format::FormatHold;
use holdfast_node_http::proxies::Proxies;
use holdfast_node_routing::announce::state::Announcer;
use holdfast_node_routing::outages::watch::Outages;
use holdfast_node_routing::summary::SummaryBuilder;
use holdfast_node_traffic::forward::ForwarderCell;
use holdfast_node_traffic::inspect::Inspector;
use holdfast_node_traffic::lan::Lan;
use holdfast_node_traffic::persistence::service::Persistence;
use holdfast_node_traffic::sessions::Sessions;
use holdfast_node_traffic::syn_cookies::SynCookies;

use super::requests::Requests;

/// The state passed to handlers.
pub type Api = Arc<Features>;

/// The features, from the lowest layer to the highest.
pub struct Features {
    /// The number of notifications, by [result](super::notifications::RESULTS).
    pub notifications: [AtomicU64; 3],
    /// The state that all features share.
    pub node: Arc<Node>,
    /// The operator's hold on the cluster's format.
    pub format_hold: Arc<FormatHold>,
    /// The timer of an unconfirmed change.
    pub confirmation: Arc<Confirmation>,
    /// The packet forwarder, once it runs.
    pub forwarder: ForwarderCell,
    /// The exchange of bindings.
    pub persistence: Arc<Persistence>,
    /// The keys and claims of SYN cookies.
    pub syn_cookies: Arc<SynCookies>,
    /// The replication and queries of sessions.
    pub sessions: Arc<Sessions>,
    /// Captures and explanations of packets.
    pub inspector: Arc<Inspector>,
    /// Present in LAN mode.
    pub lan: Option<Arc<Lan>>,
    /// The backends' health.
    pub health: Arc<Health>,
    /// The leases for active backends.
    pub single_active: Arc<SingleActive>,
    /// The connected proxies.
    pub proxies: Arc<Proxies>,
    /// The state of the routes.
    pub announcer: Arc<Announcer>,
    /// Builds this director's summary.
    pub summary: Arc<SummaryBuilder>,
    /// The checks of delivery.
    pub outages: Arc<Outages>,
    /// The admin requests in progress.
    pub requests: Requests,
    /// The recent events.
    pub events: super::event_log::EventLog,
}
