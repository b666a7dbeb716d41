//! Sends and receives the heartbeats between directors. A thread that never blocks sends ten heartbeats per second to
//! each peer.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use quinn::{Connection, RecvStream, VarInt};
use tokio::time::{Instant, timeout_at};

use super::TrafficClass;
use super::metrics::add;
use super::network::Shared;
use super::registry::Entry;
use super::wire::{Heartbeat, MAX_HEARTBEAT};

/// The longest time between two heartbeats.
const INTERVAL: Duration = Duration::from_millis(100);

/// How much earlier than scheduled a heartbeat may be sent, so that it can share a packet with other messages.
const MAX_ADVANCE: Duration = Duration::from_millis(20);

/// Sends heartbeats and advances the failure detector's clock. A large jump of that clock tells the detector that this
/// director has *stalled*, that is, did not run for a while.
pub(super) async fn run(shared: Arc<Shared>) {
    let (mut sequence, mut due) = (0, Instant::now());
    loop {
        let _ = timeout_at(due, shared.flush.notified()).await;
        // Deferred messages wait at most until now, and share a packet with the heartbeat.
        shared.peers.read().values().for_each(|p| p.link(TrafficClass::Control).queue.flush());
        let now = Instant::now();
        if now + MAX_ADVANCE < due {
            continue;
        }
        due = now + INTERVAL;
        let (stall, views, steady) = {
            let mut liveness = shared.liveness.lock();
            let now_ms = shared.now_ms();
            (liveness.advance(now_ms), liveness.views(now_ms), liveness.is_steady(now_ms))
        };
        shared.handler.steady(steady);
        if let Some(stalled_ms) = stall {
            add(&shared.metrics.stalls, 1);
            tracing::warn!(
                stalled_ms,
                "this director was stalled; failure detection ignores that period"
            );
        }
        let addresses =
            shared.peers.read().iter().map(|(id, peer)| (*id, peer.address())).collect();
        let broken = shared.relay.upgrade().map(|relay| relay.step(addresses)).unwrap_or_default();
        let incarnation = shared.incarnation.load(Ordering::Relaxed);
        if incarnation == 0 {
            continue;
        }
        sequence += 1;
        let heartbeat = Heartbeat { incarnation, sequence, views, broken }.encode();
        let connections: Vec<Connection> = {
            let peers = shared.peers.read();
            peers
                .values()
                .filter_map(|peer| peer.link(TrafficClass::Control).connection())
                .collect()
        };
        for connection in connections {
            let sent = send(&connection, heartbeat.clone());
            let metrics = &shared.metrics;
            add(if sent { &metrics.heartbeats_out } else { &metrics.heartbeats_skipped }, 1);
        }
    }
}

/// Sends a heartbeat if that is possible without waiting. Returns whether it was sent.
fn send(connection: &Connection, heartbeat: Bytes) -> bool {
    let Some(Ok(mut stream)) = connection.open_uni().now_or_never() else { return false };
    // Send the heartbeat ahead of the messages that are queued on the same connection.
    let _ = stream.set_priority(1);
    match stream.write_chunk(heartbeat).now_or_never() {
        Some(Ok(())) => stream.finish().is_ok(),
        _ => {
            // Reset the stream so that a partial heartbeat is not mistaken for a complete one.
            let _ = stream.reset(VarInt::from_u32(0));
            false
        }
    }
}

/// Receives a heartbeat from a stream. The caller has already read the first byte, which gives the kind of stream.
pub(super) async fn receive(shared: &Shared, entry: &Entry, mut stream: RecvStream) {
    let Ok(bytes) = stream.read_to_end(MAX_HEARTBEAT).await else { return };
    let heartbeat = match Heartbeat::decode(bytes.into()) {
        Ok(heartbeat) => heartbeat,
        Err(malformed) => {
            add(&shared.metrics.heartbeats_malformed, 1);
            tracing::debug!(from = %entry.peer, reason = %malformed, "malformed heartbeat");
            return;
        }
    };
    let known = {
        let mut liveness = shared.liveness.lock();
        let now_ms = shared.now_ms();
        liveness.on_heartbeat(
            now_ms,
            entry.peer,
            heartbeat.incarnation,
            heartbeat.sequence,
            &heartbeat.views,
        )
    };
    shared.relay.upgrade().inspect(|relay| relay.on_report(entry.peer, heartbeat.broken));
    if known {
        add(&shared.metrics.heartbeats_in, 1);
    }
}
