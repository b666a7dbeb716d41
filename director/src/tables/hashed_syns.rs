//! Decides which listeners without full NAT can forward SYNs without a session. A handshake that begins this way is
//! called *hashed*. This module also decides when a director must expect the later segments of hashed handshakes.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};

use holdfast_schema::cluster::ClusterState;
use holdfast_schema::config::ReplicateAfter;
use holdfast_schema::flow::Protocol;
use holdfast_schema::session::ForwardingMode;

use super::dnat_replies::DnatReplies;
use super::{ForwardingTables, ListenerEntry};

/// The time that all directors need to apply a new hash mapping and to register the sessions opened under the old
/// mapping.
const AGREEMENT_MS: u64 = 1_000;

/// Once a session is older than `replicate-after`, it is assumed to reach all directors within this time.
const REPLICATION_MS: u64 = 5_000;

/// A listener's state for forwarding SYNs by hash, without sessions.
#[derive(Clone, Debug, Default)]
pub(crate) struct Hashing {
    /// Whether the hash alone selects a new connection's backend, so that the SYN can be forwarded without a session.
    pub(crate) is_possible: bool,
    /// The state of the current mapping from hash values to backends. It is replaced whenever the mapping may change.
    choice: Arc<Choice>,
}

#[derive(Debug, Default)]
struct Choice {
    /// The time at which `review_hashes` first saw this mapping, or 0 until then.
    since_ms: AtomicU64,
    is_settled: AtomicBool,
}

impl Hashing {
    /// Whether all directors have had time to apply the current mapping, and to register the sessions that they opened
    /// under an earlier mapping. A query can then find those sessions.
    pub(crate) fn is_agreed(&self, now_ms: u64) -> bool {
        let since_ms = self.choice.since_ms.load(Relaxed);
        self.is_possible && since_ms != 0 && now_ms >= since_ms + AGREEMENT_MS
    }

    /// Whether this director has received all sessions that were opened under earlier hash-to-backend mappings.
    pub(crate) fn is_settled(&self) -> bool {
        self.choice.is_settled.load(Relaxed)
    }
}

impl ListenerEntry {
    /// Whether this director currently forwards the listener's SYNs without a session.
    pub(crate) fn hashes_syns(&self) -> bool {
        self.hashing.is_possible && self.has_stateless_syns()
    }

    /// Whether any director forwards the listener's SYNs without a session, or did so recently.
    pub fn expects_hashed_handshakes(&self, now_ms: u64) -> bool {
        self.mode != ForwardingMode::FullNat && self.expects_stateless_handshakes(now_ms)
    }
}

impl ForwardingTables {
    /// Initialises each listener's `hashing` state in newly built tables. A listener whose settings and schedule are
    /// unchanged keeps its `choice` from `previous`.
    pub(super) fn prepare_hashing(&mut self, cluster: &ClusterState, previous: Option<&Self>) {
        self.dnat_replies = DnatReplies::new(&self.listeners, self.backends.values());
        let single = cluster.groups.values().filter(|group| group.spec.single_active);
        let single: BTreeSet<_> = single.map(|group| Some(group.id)).collect();
        let listeners = self.listeners.iter_mut().filter(|l| l.protocol == Protocol::Tcp);
        for listener in listeners.filter(|l| l.mode != ForwardingMode::FullNat) {
            listener.hashing.is_possible = !listener.choice_varies
                && !listener.has_limits
                && listener.affinity.is_none()
                && !single.contains(&listener.group)
                && !self.dnat_replies.is_ambiguous(listener.id);
            let Some(old) = previous.and_then(|p| p.listener_by_id(listener.id)) else { continue };
            let settings = |l: &ListenerEntry| {
                let options = (l.options.scheduler, l.options.backend_port);
                (l.hashing.is_possible, l.mode, l.replicate_after, options)
            };
            if settings(old) == settings(listener) && old.schedule == listener.schedule {
                listener.hashing.choice = old.hashing.choice.clone();
            }
        }
    }

    /// Records how long each listener's mapping from hash values to backends has been unchanged.
    pub(super) fn review_hashes(&self, now_ms: u64, is_current: bool) {
        for listener in self.listeners.iter().filter(|l| l.mode != ForwardingMode::FullNat) {
            let choice = &listener.hashing.choice;
            let first = choice.since_ms.compare_exchange(0, now_ms, Relaxed, Relaxed);
            let age_ms = first.err().map_or(0, |since_ms| now_ms.saturating_sub(since_ms));
            let is_replicated = match listener.replicate_after {
                ReplicateAfter::Millis(ms) => age_ms >= u64::from(ms) + REPLICATION_MS,
                ReplicateAfter::Never => false,
            };
            choice.is_settled.store(is_current && is_replicated, Relaxed);
        }
    }
}
