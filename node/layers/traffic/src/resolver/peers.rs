//! Estimates the time within which each peer replies, as RFC 6298 does for TCP.
//!
//! A configurable round trip would ignore delays from queues and busy processors, which vary more than the network's
//! latency. New flows that need a query wait for a failed peer until its heartbeat is overdue, which takes up to 180
//! ms.

use std::collections::BTreeMap;

use holdfast_director::core::tuning::{LIFETIME_NS, MARGIN_NS};
use holdfast_node_cluster::absence::ABSENT_MS;
use holdfast_schema::cluster::{ClusterState, DirectorId, Member};
use holdfast_state_store::PeerStatus;

#[derive(Clone, Copy, Default)]
struct Peer {
    /// The round trip that the transport has measured.
    path_ns: u64,
    is_silent: bool,
    /// The time of the peer's last reply. Until then, a time since which the peer has not replied.
    contact_ns: u64,
    /// The time since the peer's last heartbeat or reply.
    silent_ms: u64,
    /// `SRTT` and `RTTVAR` of the peer's replies, including the time that requests wait in the peer's queues.
    estimate: (u64, u64),
    /// The time at which the estimate is out of date.
    expires_ns: u64,
    next_repetition_ns: u64,
}

impl Peer {
    fn estimate(&self, now_ns: u64) -> (u64, u64) {
        if now_ns < self.expires_ns { self.estimate } else { (self.path_ns, self.path_ns / 2) }
    }
}

#[derive(Default)]
pub(super) struct Peers(BTreeMap<DirectorId, Peer>);

impl Peers {
    /// Updates the peers from the status that the transport reports.
    pub(super) fn update(&mut self, now_ns: u64, all: &[PeerStatus]) {
        self.0.retain(|id, _| all.iter().any(|status| status.id == *id));
        for status in all {
            let peer = self.0.entry(status.id).or_insert_with(|| {
                let age_ns = status.heartbeat_age_ms.unwrap_or(0).saturating_mul(1_000_000);
                Peer { contact_ns: now_ns.saturating_sub(age_ns), ..Peer::default() }
            });
            let unanswered_ms = now_ns.saturating_sub(peer.contact_ns) / 1_000_000;
            peer.silent_ms =
                status.heartbeat_age_ms.map_or(unanswered_ms, |ms| ms.min(unanswered_ms));
            (peer.path_ns, peer.is_silent) = (status.rtt_us.unwrap_or(0) * 1_000, status.is_silent);
        }
    }

    /// Records the time that a reply has taken.
    pub(super) fn measure(&mut self, now_ns: u64, from: DirectorId, sample_ns: u64) {
        if let Some(peer) = self.0.get_mut(&from) {
            let (smoothed, variation) = peer.estimate(now_ns);
            peer.estimate = (
                (7 * smoothed + sample_ns) / 8,
                (3 * variation + smoothed.abs_diff(sample_ns)) / 4,
            );
            peer.expires_ns = now_ns + LIFETIME_NS;
            (peer.contact_ns, peer.silent_ms) = (now_ns, 0);
        }
    }

    /// The peer's timeout, `RTO`.
    pub(super) fn timeout_ns(&self, now_ns: u64, id: DirectorId) -> u64 {
        let (smoothed, variation) = self.0.get(&id).map_or((0, 0), |peer| peer.estimate(now_ns));
        smoothed + MARGIN_NS.max(4 * variation)
    }

    /// Whether the peer's heartbeat is overdue.
    pub(super) fn is_silent(&self, id: DirectorId) -> bool {
        self.0.get(&id).is_some_and(|peer| peer.is_silent)
    }

    /// Whether the peer has been silent for longer than `ms`.
    pub(super) fn is_silent_for(&self, id: DirectorId, ms: u64) -> bool {
        self.0.get(&id).is_some_and(|peer| peer.is_silent && peer.silent_ms > ms)
    }

    /// Whether the peer has been silent for so long that no query waits for it.
    pub(super) fn is_absent(&self, id: DirectorId) -> bool {
        self.is_silent_for(id, ABSENT_MS)
    }

    /// Whether any peer is absent, and all other peers are in contact.
    pub(super) fn has_lasting_failure(&self, cluster: &ClusterState) -> bool {
        let is_failing = |m: &&Member| m.down || self.is_silent(m.id);
        let mut failing = cluster.members.values().filter(is_failing).peekable();
        failing.peek().is_some() && failing.all(|member| self.is_absent(member.id))
    }

    /// The longest round trip to a peer.
    pub(super) fn farthest_ns(&self) -> u64 {
        self.0.values().map(|peer| peer.path_ns).max().unwrap_or(0)
    }

    /// Whether a request to the peer may be repeated now, which is allowed once per timeout. A single repeated request
    /// is enough for QUIC to detect the loss of any earlier packet. More repetitions would only add load to a slow
    /// peer.
    pub(super) fn take_repetition(&mut self, now_ns: u64, id: DirectorId) -> bool {
        let next_ns = now_ns + self.timeout_ns(now_ns, id);
        let peer =
            self.0.get_mut(&id).filter(|peer| !peer.is_silent && now_ns >= peer.next_repetition_ns);
        peer.map(|peer| peer.next_repetition_ns = next_ns).is_some()
    }
}
