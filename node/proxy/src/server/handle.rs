//! Lets the tasks that talk to the directors call the server directly. They use this for messages that do not change
//! the configuration.

use std::net::SocketAddr;
use std::sync::Arc;

use holdfast_schema::proxy::{Charges, RequestExplanation, RequestQuery};

use super::Shared;

/// A handle to a [`super::Server`] for other tasks.
#[derive(Clone)]
pub struct Handle(pub(super) Arc<Shared>);

impl Handle {
    /// Returns the request statistics for the last few seconds.
    pub fn traffic(&self) -> Arc<holdfast_schema::proxy::HttpTraffic> {
        self.0.metrics.recent(std::time::Instant::now())
    }

    /// Waits until this proxy has admitted requests under a rate limit. Returns the resulting usage (the *charges*), to
    /// be sent to the other proxies. Cancelling the future loses no charges.
    pub async fn charges(&self) -> Charges {
        self.0.rates.charged.notified().await;
        self.0.rates.take_charges()
    }

    /// Counts the requests that another proxy has admitted against this proxy's rate limits.
    pub fn charge(&self, charges: &Charges) {
        self.0.rates.charge(charges, self.0.started.elapsed());
    }

    /// Describes what would happen to a request for the listener at `front`.
    pub fn explain(&self, front: SocketAddr, query: &RequestQuery) -> RequestExplanation {
        crate::request::explain(&self.0.routing.load(), front, query)
    }
}
