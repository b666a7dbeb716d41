//! Describes how this director handles a listener's SYNs.

use holdfast_admin::{SynDefence, SynStatus};
use holdfast_director::syn_cookie::SynCounts;
use holdfast_director::tables::ListenerEntry;
use holdfast_schema::config::SynCookies;
use holdfast_schema::flow::Protocol;
use holdfast_schema::session::ForwardingMode;

use crate::forward::Forwarder;

/// Returns `None` for a UDP listener.
pub fn status(forwarder: &Forwarder, listener: &ListenerEntry) -> Option<SynStatus> {
    let SynCounts { stateless: sent, accepted, rejected, flood_rate } = listener.flood.counts();
    let defence = match listener.mode {
        _ if listener.protocol != Protocol::Tcp => return None,
        _ if listener.options.syn_cookies == SynCookies::Never => SynDefence::Never,
        _ if forwarder.sessions().cookie_keys.get().is_none() => SynDefence::OlderFormat,
        _ if !listener.has_stateless_syns() => SynDefence::Standby,
        ForwardingMode::FullNat => SynDefence::Cookies,
        _ => SynDefence::Stateless,
    };
    Some(SynStatus { defence, flood_rate, sent, accepted, rejected, failure: None })
}
