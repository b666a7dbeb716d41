//! Reduces the number of QUIC acknowledgements between directors.
//!
//! By default, a receiver acknowledges every second packet. Directors exchange small batches every two milliseconds, so
//! each batch would cause an acknowledgement, which costs both directors about as much CPU time as the batch itself.
//! The sender therefore requests fewer acknowledgements, with QUIC's extension for the acknowledgement frequency. The
//! receiver still reports a gap at once and delays no acknowledgement by more than 25 ms, so losses are detected as
//! early as by default.

use std::any::Any;
use std::sync::Arc;
use std::time::Instant;

use quinn::congestion::{Controller, ControllerFactory, CubicConfig};
use quinn::{AckFrequencyConfig, TransportConfig, VarInt};
use quinn_proto::RttEstimator;

/// The number of packets that the receiver acknowledges together.
const PACKETS_PER_ACK: u32 = 20;

/// The smallest congestion window, in bytes. It holds `PACKETS_PER_ACK` full packets twice. With a window that is too
/// small to cause an acknowledgement, the sender would wait 25 ms for each window, which is longer than a query may
/// take.
const MIN_WINDOW: u64 = 2 * PACKETS_PER_ACK as u64 * 1_500;

/// Configures the sending side of a connection.
pub(super) fn reduce(config: &mut TransportConfig) {
    let mut frequency = AckFrequencyConfig::default();
    frequency
        .ack_eliciting_threshold(VarInt::from_u32(PACKETS_PER_ACK - 1))
        .reordering_threshold(VarInt::from_u32(1));
    config.ack_frequency_config(Some(frequency)).congestion_controller_factory(Arc::new(Factory));
}

struct Factory;

impl ControllerFactory for Factory {
    fn build(self: Arc<Self>, now: Instant, mtu: u16) -> Box<dyn Controller> {
        let mut cubic = CubicConfig::default();
        cubic.initial_window(MIN_WINDOW);
        Box::new(WithMinWindow(Arc::new(cubic).build(now, mtu)))
    }
}

/// A congestion controller whose window is at least `MIN_WINDOW`.
struct WithMinWindow(Box<dyn Controller>);

impl Controller for WithMinWindow {
    fn on_sent(&mut self, now: Instant, bytes: u64, last_packet: u64) {
        self.0.on_sent(now, bytes, last_packet);
    }

    fn on_ack(
        &mut self,
        now: Instant,
        sent: Instant,
        bytes: u64,
        limited: bool,
        rtt: &RttEstimator,
    ) {
        self.0.on_ack(now, sent, bytes, limited, rtt);
    }

    fn on_end_acks(&mut self, now: Instant, in_flight: u64, limited: bool, largest: Option<u64>) {
        self.0.on_end_acks(now, in_flight, limited, largest);
    }

    fn on_congestion_event(&mut self, now: Instant, sent: Instant, persistent: bool, lost: u64) {
        self.0.on_congestion_event(now, sent, persistent, lost);
    }

    fn on_mtu_update(&mut self, mtu: u16) {
        self.0.on_mtu_update(mtu);
    }

    fn window(&self) -> u64 {
        self.0.window().max(MIN_WINDOW)
    }

    fn clone_box(&self) -> Box<dyn Controller> {
        Box::new(WithMinWindow(self.0.clone_box()))
    }

    fn initial_window(&self) -> u64 {
        self.0.initial_window()
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn window_causes_an_acknowledgement_after_persistent_loss() {
        let now = Instant::now();
        let mut controller = Arc::new(Factory).build(now, 1_452);
        controller.on_congestion_event(now, now, true, 100_000);
        assert!(controller.window() > u64::from(PACKETS_PER_ACK) * 1_452);
    }
}
