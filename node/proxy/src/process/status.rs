//! Serves the status port: `/healthz`, `/livez` and `/metrics`.
//!
//! `/healthz` returns 200, or 503 before the first configuration and while the proxy stops. Its body names the state.
//! `/livez` differs only in returning 200 during a stop. The port has no authentication, and keeps at most 64
//! connections, each for at most 10 s.

use std::sync::Arc;
use std::time::Duration;

use holdfast_common::server::{Limits, Page, serve};
use holdfast_proxy::metrics::Metrics;
use holdfast_schema::proxy::ProxyState;
use http::StatusCode;
use tokio::net::TcpListener;
use tokio::sync::{oneshot, watch};
use tokio::task::JoinHandle;

const LIMITS: Limits = Limits { connections: 64, duration: Duration::from_secs(10) };

/// The data from which the status port builds its responses.
pub struct Pages {
    pub state: watch::Receiver<ProxyState>,
    pub metrics: Arc<Metrics>,
}

impl Pages {
    fn respond(&self, path: &str) -> Page {
        let state = *self.state.borrow();
        let word = match state {
            ProxyState::Starting => "starting: no configuration yet\n",
            ProxyState::Serving => "serving\n",
            ProxyState::Draining => "draining\n",
            ProxyState::Drained => "drained\n",
            ProxyState::Stopping => "stopping\n",
        };
        let (status, body) = match (path, state) {
            // A stopping proxy must pass `/livez`, because directors reset the clients of a proxy that fails it.
            ("/healthz", ProxyState::Starting | ProxyState::Stopping)
            | ("/livez", ProxyState::Starting) => (StatusCode::SERVICE_UNAVAILABLE, word),
            ("/healthz" | "/livez", _) => (StatusCode::OK, word),
            ("/metrics", _) => return Page::Metrics(self.metrics.render()),
            _ => (StatusCode::NOT_FOUND, "the paths are /healthz, /livez and /metrics\n"),
        };
        Page::Text(status, body.to_owned())
    }
}

/// The task that accepts the connections.
pub struct StatusPort {
    close: oneshot::Sender<()>,
    task: JoinHandle<()>,
}

impl StatusPort {
    pub fn start(listener: std::net::TcpListener, pages: Pages) -> std::io::Result<StatusPort> {
        let (listener, pages) = (TcpListener::from_std(listener)?, Arc::new(pages));
        let (close, closed) = oneshot::channel();
        let metrics = pages.metrics.clone();
        let page = move |path: &str| std::future::ready(pages.respond(path));
        let evicted = move || metrics.status_connection_evicted();
        let task = tokio::spawn(serve(listener, LIMITS, page, evicted, closed));
        Ok(StatusPort { close, task })
    }

    /// Stops accepting, and gives the requests in progress a moment to finish.
    pub async fn close(self) {
        drop(self.close);
        let _ = self.task.await;
    }
}
