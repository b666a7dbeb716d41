//! Collects the handles of the features that operators observe and control.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use super::requests::Requests;
use crate::backends::health::service::Health;
use crate::backends::single_active::SingleActive;
use crate::cluster::Node;
use crate::cluster::confirmation::Confirmation;
use crate::cluster::format::FormatHold;
use crate::http::proxies::Proxies;
use crate::routing::announce::state::Announcer;
use crate::routing::outages::watch::Outages;
use crate::routing::summary::SummaryBuilder;
use crate::traffic::forward::ForwarderCell;
use crate::traffic::inspect::Inspector;
use crate::traffic::lan::Lan;
use crate::traffic::persistence::service::Persistence;
use crate::traffic::sessions::Sessions;
use crate::traffic::syn_cookies::SynCookies;

/// The state passed to handlers.
pub type Api = Arc<Features>;

/// The features, from the lowest layer to the highest.
pub struct Features {
    /// The number of notifications, by [result](super::notifications::RESULTS).
    pub notifications: [AtomicU64; 3],
    pub(crate) node: Arc<Node>,
    pub(crate) format_hold: Arc<FormatHold>,
    pub(crate) confirmation: Arc<Confirmation>,
    pub(crate) forwarder: ForwarderCell,
    pub(crate) persistence: Arc<Persistence>,
    pub(crate) syn_cookies: Arc<SynCookies>,
    pub(crate) sessions: Arc<Sessions>,
    pub(crate) inspector: Arc<Inspector>,
    pub(crate) lan: Option<Arc<Lan>>,
    pub(crate) health: Arc<Health>,
    pub(crate) single_active: Arc<SingleActive>,
    pub(crate) proxies: Arc<Proxies>,
    pub(crate) announcer: Arc<Announcer>,
    pub(crate) summary: Arc<SummaryBuilder>,
    pub(crate) outages: Arc<Outages>,
    pub(crate) requests: Requests,
    pub(crate) events: super::event_log::EventLog,
}
