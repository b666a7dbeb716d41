//! Defines the counters for the connections between directors. The counters are plain atomics, which the metrics
//! exporter reads.

use std::sync::atomic::{AtomicU64, Ordering};

use super::wire::Purpose;
use crate::metrics::counters;

holdfast_schema::labels! {
    /// The reason why a connection was not established.
    pub enum HandshakeFailure {
        Timeout "timeout" "The handshake timed out.";
        Certificate "certificate"
            "TLS refused a certificate because it is from another CA, has expired or has an invalid signature.";
        NoCertificate "no-certificate" "The side that opened the connection presented no certificate.";
        WrongName "wrong-name" "The certificate does not belong to a director of this cluster.";
        NotAMember "not-a-member" "The director is not in the member list.";
        KeyNotPinned "key-not-pinned"
            "The peer's public key differs from the key that the member list gives for that peer.";
        Protocol "protocol" "The other side violated the protocol or uses a different protocol version.";
        Refused "refused" "The other side refused us.";
        Removed "removed" "The other side reports that we were removed from the cluster.";
        Duplicate "duplicate" "Another machine is connected with the same identity.";
        Busy "busy" "A rate or concurrency limit was exceeded.";
        Other "other" "Any other failure, such as an unreachable network.";
    }
}

counters! {
    /// Counters of one kind of connection.
    ClassMetrics {
        /// Messages, requests or chunks sent.
        messages_out,
        /// Bytes sent.
        bytes_out,
        /// Messages, requests or chunks received.
        messages_in,
        /// Bytes received.
        bytes_in,
        /// Messages dropped because their queue was full.
        dropped_full,
        /// Messages dropped because they had waited too long for a connection.
        dropped_stale,
        /// Messages dropped because they exceeded the size limit or the peer was unknown.
        dropped_unsendable,
    }
}

counters! {
    /// Counters that are not specific to a kind of connection.
    GeneralMetrics {
        /// Heartbeats sent.
        heartbeats_out,
        /// Heartbeats received.
        heartbeats_in,
        /// Heartbeats not sent because the connection could not accept them immediately.
        heartbeats_skipped,
        /// Malformed heartbeats received.
        heartbeats_malformed,
        /// Always 0, because heartbeats carry no payload.
        heartbeats_unhandled,
        /// Connections closed because the peer broke the protocol.
        protocol_violations,
        /// Times the heartbeat thread detected that it had stalled.
        stalls,
        /// Connections that this director established.
        connects,
        /// Connections that this director established to replace a broken connection.
        reconnects,
        /// Connections accepted from peers.
        accepted,
        /// Join requests answered.
        joins,
        /// Requests that did not get their answer in time.
        request_timeouts,
        /// Snapshots sent completely.
        snapshots_out,
        /// Snapshots that failed while being sent.
        snapshots_failed,
        /// Snapshots received completely.
        snapshots_in,
        /// Connections closed at once because their peer was removed or its key changed.
        revoked,
        /// Datagrams sent or forwarded around a broken link.
        relayed,
        /// Relayed datagrams and probes that were malformed, had no path or found the socket full.
        relay_drops,
        /// Datagrams sent for the second copies of new sessions, including probes.
        datagrams_out,
        /// Datagrams received for the second copies of new sessions, including probes.
        datagrams_in,
        /// Datagrams for second copies that were not sent, for lack of a connection, a route or room in the socket.
        datagrams_unsent,
        /// Received datagrams for second copies that had an unknown key, or were forged or replayed.
        datagrams_rejected,
        /// Received datagrams for second copies that were dropped because their queue was full.
        datagrams_unhandled,
    }
}

/// All counters for one director's connections to other directors.
#[derive(Debug, Default)]
pub struct NetMetrics {
    classes: [ClassMetrics; 3],
    general: GeneralMetrics,
    failures: [AtomicU64; HandshakeFailure::ALL.len()],
}

impl std::ops::Deref for NetMetrics {
    type Target = GeneralMetrics;
    fn deref(&self) -> &GeneralMetrics {
        &self.general
    }
}

impl NetMetrics {
    /// The counters of each kind of connection, with the value of its `class` label.
    pub fn classes(&self) -> impl Iterator<Item = (&'static str, &ClassMetrics)> {
        ["control", "log", "snapshot"].into_iter().zip(&self.classes)
    }

    /// Calls `visit` with the name (without prefix) and value of every counter that has no labels.
    pub fn each(&self, visit: impl FnMut(&'static str, u64)) {
        self.general.each(visit);
    }

    /// The number of handshakes that failed for this reason.
    pub fn handshake_failures(&self, reason: HandshakeFailure) -> u64 {
        self.failures[reason as usize].load(Ordering::Relaxed)
    }

    pub(super) fn failed(&self, reason: HandshakeFailure) {
        add(&self.failures[reason as usize], 1);
    }

    pub(super) fn class(&self, purpose: Purpose) -> &ClassMetrics {
        &self.classes[purpose as usize]
    }
}

pub(super) fn add(counter: &AtomicU64, n: u64) {
    counter.fetch_add(n, Ordering::Relaxed);
}
