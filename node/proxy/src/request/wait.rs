//! Obtains the backend for each attempt of a request, and waits if its group has a queue.

use std::pin::pin;

use futures_util::FutureExt;
use tokio::time::{Instant, sleep};

use super::{Exchange, Failure};
use crate::limits::{RECONNECT_INTERVAL, RECONNECT_TIME};
use crate::routing::{Lease, Selection, Unavailable};

/// The state of one request's attempts.
#[derive(Default)]
pub(crate) struct Attempts {
    /// When the request first found no backend that accepts a connection.
    refused_since: Option<Instant>,
}

impl Attempts {
    /// Waits in the queue. Call this if [`Selection::lease`] has failed.
    pub async fn wait(
        selection: &mut Selection<'_>,
        exchange: &Exchange,
    ) -> Result<Lease, Unavailable> {
        let mut lease = pin!(selection.wait());
        if let Some(result) = lease.as_mut().now_or_never() {
            return result;
        }
        let _timer = exchange.begin_wait();
        lease.await
    }

    /// Waits for another backend after an attempt has ended with `failure`. The caller must have dropped its lease.
    pub async fn next(
        &mut self,
        selection: &mut Selection<'_>,
        failure: Failure,
        exchange: &Exchange,
    ) -> Result<Lease, Failure> {
        let Some(time) = selection.group.queue_timeout else { return Err(failure) };
        match Attempts::wait(selection, exchange).await {
            Err(Unavailable::NoBackend) => {}
            result => return Ok(result?),
        }
        // A server that restarts refuses connections for a moment.
        let refused_for = self.refused_since.get_or_insert_with(Instant::now).elapsed();
        if failure != Failure::BackendUnreachable || refused_for >= time.min(RECONNECT_TIME) {
            return Err(failure);
        }
        let _timer = exchange.begin_wait();
        sleep(RECONNECT_INTERVAL).await;
        selection.forget_failures();
        Ok(selection.wait().await?)
    }
}
