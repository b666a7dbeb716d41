//! Decides how a listener's SYNs are handled during a flood, based on its settings.

use std::collections::BTreeSet;

use holdfast_schema::cluster::ListenerId;
use holdfast_schema::config::{ClientAddress, SynCookies};
use holdfast_schema::flow::Protocol;
use holdfast_schema::proxy::MAC_TLV_LEN;
use holdfast_schema::session::ForwardingMode;

use super::{ForwardingTables, ListenerEntry};
use crate::syn_cookie::FloodWatch;
use crate::wire::ip::header_len_of;
use crate::wire::{proxy, tcp};

/// The upper bound on the backend MTU from which a cookie's MSS is computed. The backend has not been chosen at that
/// point.
const MAX_MTU: u16 = 1_500;

/// How long clients may still complete stateless handshakes after all directors have ended their SYN flood defence.
/// `COOKIE_MS` applies to SYN cookies, and `HASHED_MS` to SYNs that were forwarded by hash.
const COOKIE_MS: u64 = 60_000;
const HASHED_MS: u64 = 30_000;

impl ListenerEntry {
    /// Whether SYNs are currently handled without creating a session. Full NAT answers them with a cookie, and the
    /// other modes choose a backend by hash. Returns false if the listener has no backend, so that its `no-backend`
    /// setting handles the SYNs.
    #[inline]
    pub fn has_stateless_syns(&self) -> bool {
        let is_enabled = match self.options.syn_cookies {
            SynCookies::Auto => self.flood.is_flooded(),
            SynCookies::Always => true,
            SynCookies::Never => false,
        };
        let is_possible = self.mode == ForwardingMode::FullNat || self.hashing.is_possible;
        is_enabled && is_possible && self.protocol == Protocol::Tcp && self.has_backend()
    }

    /// Whether the XDP program handles the SYNs that get no session. With full NAT it does so only in a heavy flood,
    /// when the cookies are too many for the workers to remember.
    pub fn has_syns_in_xdp(&self) -> bool {
        self.has_stateless_syns() && (self.mode != ForwardingMode::FullNat || self.flood.is_heavy())
    }

    /// Whether any director handles the listener's SYNs without a session, or did so recently.
    pub(crate) fn expects_stateless_handshakes(&self, now_ms: u64) -> bool {
        self.flood.is_expected(now_ms) || self.has_stateless_syns()
    }
}

impl ForwardingTables {
    /// The listeners that are under a SYN flood, and whose SYNs this director therefore handles without creating
    /// sessions.
    pub fn defending_listeners(&self) -> BTreeSet<ListenerId> {
        let automatic = self.listeners.iter().filter(|l| l.options.syn_cookies == SynCookies::Auto);
        automatic.filter(|l| l.has_stateless_syns()).map(|l| l.id).collect()
    }

    /// Updates the state of the listeners' SYN defences. Call this every second, and whenever the tables, `elsewhere`
    /// or `is_current` change. `elsewhere` holds the [listeners](Self::defending_listeners) that other directors
    /// defend, and `is_current` states whether this director receives all replicated sessions.
    pub fn review_defences(&self, now_ms: u64, elsewhere: &BTreeSet<ListenerId>, is_current: bool) {
        self.listeners.iter().for_each(|l| l.flood.set_elsewhere(elsewhere.contains(&l.id)));
        FloodWatch::review_together(self.listeners.iter().map(|listener| &*listener.flood));
        for listener in &self.listeners {
            if listener.has_stateless_syns() || elsewhere.contains(&listener.id) {
                if let Some(schedule) = listener.schedule() {
                    listener.flood.offer.review(schedule.eligible().iter().map(|(id, _)| *id));
                }
                let has_cookies = listener.mode == ForwardingMode::FullNat;
                listener
                    .flood
                    .expect_until(now_ms + if has_cookies { COOKIE_MS } else { HASHED_MS });
            }
        }
        self.review_hashes(now_ms, is_current);
    }

    /// The MSS that a cookie's SYN-ACK announces. It leaves room for everything that a director adds to a segment.
    pub fn cookie_mss(&self, listener: &ListenerEntry) -> u16 {
        self.cookie_mss_for(listener, listener.flood.offer.mss())
    }

    /// The largest segment that a client may send to a backend whose MSS is `backend_mss`. Returns `None` if
    /// `backend_mss` is 0, or if the MSS in a cookie's SYN-ACK can never exceed this size.
    pub(crate) fn segment_limit(&self, listener: &ListenerEntry, backend_mss: u16) -> Option<u16> {
        let limit = self.cookie_mss_for(listener, backend_mss);
        (backend_mss != 0 && limit < self.cookie_mss_for(listener, u16::MAX)).then_some(limit)
    }

    fn cookie_mss_for(&self, listener: &ListenerEntry, backend_mss: u16) -> u16 {
        let backend = self.hashed_nth(listener, 0, 0).map_or(listener.vip, |backend| backend.addr);
        let mtu = self
            .routes()
            .resolved_hops(&backend)
            .first()
            .map_or(MAX_MTU, |hop| hop.mtu.min(MAX_MTU));
        let headers = header_len_of(&backend).max(header_len_of(&listener.vip)) + tcp::HEADER_LEN;
        let (for_v4, for_v6) = match listener.options.client_address {
            ClientAddress::None => (0, 0),
            ClientAddress::Toa => (8, 20),
            // Leave room for the MAC in every format, because the format may switch before the cookie returns.
            ClientAddress::ProxyV2 if listener.is_proxied => {
                (28 + MAC_TLV_LEN as u16, 52 + MAC_TLV_LEN as u16)
            }
            ClientAddress::ProxyV2 => (28, 52),
            ClientAddress::ProxyV1 => (56, proxy::MAX_HEADER_LEN as u16),
        };
        let mss = mtu.saturating_sub(headers as u16).min(listener.options.mss.unwrap_or(u16::MAX));
        let mss = mss.min(backend_mss);
        mss.saturating_sub(if listener.vip.is_v4() { for_v4 } else { for_v6 })
    }
}
