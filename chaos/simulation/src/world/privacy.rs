//! Checks that no client receives another client's data. The check examines packets instead of socket events, because a
//! client's TCP silently discards a segment of another connection. The data has still leaked to that client's host.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use super::World;
use super::oracle::{Fingerprint, fingerprint};
use super::rules::Rule;
use super::trace::FlowId;
use crate::director::frame;
use crate::endpoint::dialogue::Head;

/// The first bytes of a payload.
type Sample = u128;

/// Tracks the client for which each backend payload is intended.
#[derive(Default)]
pub(super) struct Privacy {
    /// The client of each TCP connection, keyed by the backend and the remote socket that the backend sees.
    accepted: BTreeMap<(u32, SocketAddr), FlowId>,
    sent: BTreeSet<(Sample, FlowId)>,
}

fn sample(packet: &[u8]) -> Option<Sample> {
    let (Fingerprint::Segment(.., data) | Fingerprint::Datagram(data)) = fingerprint(packet) else {
        return None;
    };
    data.iter()
        .take(size_of::<Sample>())
        .map(|byte| Sample::from(*byte))
        .reduce(|all, byte| all << 8 | byte)
}

impl World {
    /// Records which client a backend has accepted. `packet` is the segment that completed the handshake.
    pub(super) fn note_accepted_client(&mut self, backend: u32, packet: &[u8]) {
        if let (Some((src, ..)), Some(flow)) =
            (frame::sockets(packet), self.flow_by_addresses(packet))
        {
            self.privacy.accepted.insert((backend, src), flow);
        }
    }

    /// Records which client a backend's packet is meant for.
    pub(super) fn note_intended_client(&mut self, backend: u32, packet: &[u8]) {
        let Some(sample) = sample(packet) else { return };
        let client = match fingerprint(packet) {
            Fingerprint::Datagram(data) => {
                data.first_chunk().and_then(|head| self.losses.flow_of(Head::parse(head).id))
            }
            _ => frame::sockets(packet)
                .and_then(|(_, dst, _)| self.privacy.accepted.get(&(backend, dst)).copied()),
        };
        self.privacy.sent.extend(client.map(|client| (sample, client)));
    }

    /// Checks a packet that is sent to a client or an attacker.
    pub(super) fn check_recipient(&mut self, packet: &[u8]) {
        let (Some(sample), Some(flow)) = (sample(packet), self.flow_by_addresses(packet)) else {
            return;
        };
        let sent = &self.privacy.sent;
        if !sent.contains(&(sample, flow))
            && let Some((_, intended)) = sent.range((sample, 0)..=(sample, FlowId::MAX)).next()
        {
            let [to, of] = [flow, *intended].map(|flow| self.plan.forwarding.client_socket(flow));
            self.violate(Rule::OwnData, format!("{to} receives data of {of}"), Some(flow));
        }
    }
}
