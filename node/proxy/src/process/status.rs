//! Serves the status port: `/healthz`, `/livez` and `/metrics`.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use holdfast_proxy::metrics::{self, Metrics};
use holdfast_schema::proxy::ProxyState;
use http::header::{ALLOW, CONTENT_TYPE};
use http::{HeaderValue, Method, Response, StatusCode};
use http_body_util::Full;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{oneshot, watch};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

/// At this limit, a new connection evicts the oldest one, so that idle clients cannot block the directors' checks.
const MAX_CONNECTIONS: usize = 64;
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(10);
const MAX_REQUEST_BYTES: usize = 16 << 10;

/// The data from which the status port builds its responses.
pub struct Pages {
    pub state: watch::Receiver<ProxyState>,
    pub metrics: Arc<Metrics>,
}

impl Pages {
    fn respond(&self, method: &Method, path: &str) -> Response<Full<Bytes>> {
        let state = *self.state.borrow();
        let word = match state {
            ProxyState::Starting => "starting: no configuration yet\n",
            ProxyState::Serving => "serving\n",
            ProxyState::Draining => "draining\n",
            ProxyState::Drained => "drained\n",
            ProxyState::Stopping => "stopping\n",
        };
        let mut content_type = "text/plain; charset=utf-8";
        let (status, body) = match (path, state) {
            _ if method != Method::GET && method != Method::HEAD => {
                (StatusCode::METHOD_NOT_ALLOWED, "use GET or HEAD\n".into())
            }
            // A stopping proxy must pass `/livez`, because directors reset the clients of a proxy that fails it.
            ("/healthz", ProxyState::Starting | ProxyState::Stopping)
            | ("/livez", ProxyState::Starting) => (StatusCode::SERVICE_UNAVAILABLE, word.into()),
            ("/healthz" | "/livez", _) => (StatusCode::OK, word.into()),
            ("/metrics", _) => {
                content_type = metrics::CONTENT_TYPE;
                (StatusCode::OK, self.metrics.render().into())
            }
            _ => (StatusCode::NOT_FOUND, "the paths are /healthz, /livez and /metrics\n".into()),
        };
        let mut response = Response::new(Full::<Bytes>::new(body));
        *response.status_mut() = status;
        response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
        response.headers_mut().insert(ALLOW, HeaderValue::from_static("GET, HEAD"));
        response
    }

    async fn serve(self: Arc<Pages>, stream: TcpStream) {
        let service = service_fn(|request: http::Request<hyper::body::Incoming>| {
            let response = self.respond(request.method(), request.uri().path());
            std::future::ready(Ok::<_, Infallible>(response))
        });
        let mut builder = http1::Builder::new();
        builder.keep_alive(false).half_close(true).max_buf_size(MAX_REQUEST_BYTES);
        // Ignore errors, because they affect only this client.
        let _ =
            timeout(CONNECTION_TIMEOUT, builder.serve_connection(TokioIo::new(stream), service))
                .await;
    }
}

/// The task that accepts the connections.
pub struct StatusPort {
    close: oneshot::Sender<()>,
    task: JoinHandle<VecDeque<JoinHandle<()>>>,
}

impl StatusPort {
    pub fn start(listener: std::net::TcpListener, pages: Pages) -> std::io::Result<StatusPort> {
        let (listener, pages) = (TcpListener::from_std(listener)?, Arc::new(pages));
        let (close, mut closed) = oneshot::channel();
        let task = tokio::spawn(async move {
            let mut open: VecDeque<JoinHandle<()>> = VecDeque::new();
            loop {
                let accepted = tokio::select! {
                    biased;
                    _ = &mut closed => return open,
                    accepted = listener.accept() => accepted,
                };
                let Ok((stream, _)) = accepted else {
                    // The process may have run out of descriptors.
                    sleep(Duration::from_millis(50)).await;
                    continue;
                };
                open.retain(|connection| !connection.is_finished());
                if open.len() == MAX_CONNECTIONS
                    && let Some(oldest) = open.pop_front()
                {
                    oldest.abort();
                    pages.metrics.status_connection_evicted();
                }
                open.push_back(tokio::spawn(pages.clone().serve(stream)));
            }
        });
        Ok(StatusPort { close, task })
    }

    /// Stops accepting, and gives the requests in progress a moment to finish.
    pub async fn close(self) {
        drop(self.close);
        let open = self.task.await.unwrap_or_default();
        let _ = timeout(Duration::from_millis(500), futures_util::future::join_all(open)).await;
    }
}
