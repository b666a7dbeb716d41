//! Probes a backend after a failed request, until a probe or a request succeeds.
//!
//! A probe uses the group's TLS settings. It succeeds if the backend sends an HTTP/2 SETTINGS frame, or any response to
//! `OPTIONS *`.

use holdfast_common::tls::backend_failure;
use holdfast_schema::config::BackendProtocol;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::connect::{self, Unopened, within_timeout};
use super::{Destination, http2};
use crate::metrics::BackendFailure;

impl Destination<'_> {
    /// Counts a failed attempt, and starts to probe the backend.
    pub fn failed(self, failure: BackendFailure, cause: &str) {
        self.backend.failed(failure, cause);
        if !self.backend.usability.request_failed() {
            return;
        }
        let (group, backend) = (self.group.cloned(), self.backend.clone());
        let (address, timeout, failed_host) =
            (self.address, self.timeout, self.host.map(Box::from));
        tokio::task::spawn_local(async move {
            let usability = &backend.usability;
            loop {
                tokio::time::sleep(usability.probe_interval).await;
                if !usability.continue_probing() {
                    return;
                }
                let host = usability.accepted_host().or_else(|| failed_host.clone());
                let to = Destination {
                    group: group.as_ref(),
                    backend: &backend,
                    address,
                    host: host.as_deref(),
                    timeout,
                    keeps_case: false,
                };
                match within_timeout(to, probe(to)).await {
                    Ok(()) => usability.succeeded(),
                    Err(unopened) => usability.probe_failed(&unopened.cause),
                }
            }
        });
    }
}

/// Checks that the backend speaks the group's protocol. For HTTP/1, it sends `OPTIONS *` and accepts any status.
async fn probe(to: Destination<'_>) -> Result<(), Unopened> {
    match to.group.map(|group| group.protocol) {
        None => connect::stream(to).await.map(drop),
        Some(BackendProtocol::Http2) => http2::Open::connect(to).await.map(drop),
        Some(BackendProtocol::Http1) => {
            let mut stream = connect::stream(to).await?;
            let host = to.host.map_or_else(|| to.address.to_string(), str::to_owned);
            let request =
                format!("OPTIONS * HTTP/1.1\r\nhost: {host}\r\nconnection: close\r\n\r\n");
            let mut start = [0; 7];
            let exchange = async {
                stream.write_all(request.as_bytes()).await?;
                stream.flush().await?;
                stream.read_exact(&mut start).await
            };
            let hint = "check `backend-protocol` and `backend-tls`";
            match exchange.await {
                Ok(_) if start == *b"HTTP/1." => Ok(()),
                Ok(_) => Err(Unopened::because(format!("the response is not HTTP/1; {hint}"))),
                Err(error) => Err(backend_failure(&error).map_or_else(
                    || Unopened::because(format!("no response: {error}; {hint}")),
                    Unopened::because,
                )),
            }
        }
    }
}
