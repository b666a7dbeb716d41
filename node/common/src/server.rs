//! Serves metrics and status pages over HTTP. Clients are unauthenticated, so their connections are limited in number
//! and duration.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use http_body_util::Full;
pub use hyper::StatusCode;
use hyper::body::{Bytes, Incoming};
use hyper::header::{ALLOW, CONTENT_TYPE, HeaderValue};
use hyper::server::conn::http1;
use hyper::{Method, Request, Response};
use hyper_util::rt::TokioIo;
use tokio::net::TcpListener;
use tokio::sync::{Notify, Semaphore};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

const MAX_REQUEST_BYTES: usize = 16 << 10;
/// The maximum number of concurrent scrapes. Further scrapes are refused.
const MAX_SCRAPES: usize = 4;
const SCRAPE_LIMITS: Limits = Limits { connections: 128, duration: Duration::from_secs(60) };

/// The maximum number of large pages that wait for their clients, and the size above which a page is large.
const MAX_UNREAD: usize = 2 * MAX_SCRAPES;
const LARGE_PAGE_BYTES: usize = 1 << 20;

/// The connections that hold a large page, oldest first. Each is represented by the signal that closes it.
#[derive(Default)]
struct Unread(Mutex<VecDeque<Weak<Notify>>>);

impl Unread {
    /// Adds a connection. At the limit, it replaces the oldest one, so that stalled clients cannot block a scrape.
    fn add(&self, close: Weak<Notify>) {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        all.retain(|close| close.strong_count() > 0);
        all.push_back(close);
        if all.len() > MAX_UNREAD
            && let Some(oldest) = all.pop_front().and_then(|close| close.upgrade())
        {
            oldest.notify_one();
        }
    }
}

/// The limits of a server.
#[derive(Clone, Copy)]
pub struct Limits {
    /// The maximum number of open connections. At the limit, a new connection replaces the oldest one, so that idle
    /// clients cannot block a scrape or a health check.
    pub connections: usize,
    /// The time after which a connection is closed.
    pub duration: Duration,
}

/// The response to a request.
pub enum Page {
    /// Metrics in Prometheus's text format.
    Metrics(String),
    /// A status and a plain text.
    Text(StatusCode, String),
}

fn response(page: Page) -> Response<Full<Bytes>> {
    let (status, content_type, body) = match page {
        Page::Metrics(body) => (StatusCode::OK, crate::metrics::CONTENT_TYPE, body),
        Page::Text(status, body) => (status, "text/plain; charset=utf-8", body),
    };
    let mut response = Response::new(Full::from(body));
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    response.headers_mut().insert(ALLOW, HeaderValue::from_static("GET, HEAD"));
    response
}

/// Serves one request on each connection. `page` receives the request's path, and `evicted` is called for each
/// connection that a newer one replaces. After `stop`, the requests in progress get a moment to finish.
pub async fn serve<F: Future<Output = Page> + Send + 'static>(
    listener: TcpListener,
    limits: Limits,
    page: impl Fn(&str) -> F + Clone + Send + 'static,
    evicted: impl Fn(),
    stop: impl Future,
) {
    let unread = Arc::new(Unread::default());
    let service = move |close: Weak<Notify>| {
        let page = page.clone();
        let unread = unread.clone();
        hyper::service::service_fn(move |request: Request<Incoming>| {
            let allowed = matches!(*request.method(), Method::GET | Method::HEAD);
            let page = allowed.then(|| page(request.uri().path()));
            let unread = unread.clone();
            let close = close.clone();
            async move {
                let page = match page {
                    Some(page) => page.await,
                    None => Page::Text(StatusCode::METHOD_NOT_ALLOWED, "use GET or HEAD\n".into()),
                };
                if matches!(&page, Page::Metrics(text) if text.len() > LARGE_PAGE_BYTES) {
                    unread.add(close);
                }
                Ok::<_, Infallible>(response(page))
            }
        })
    };
    let mut builder = http1::Builder::new();
    builder.keep_alive(false).half_close(true).max_buf_size(MAX_REQUEST_BYTES);
    let mut open = VecDeque::<JoinHandle<_>>::new();
    tokio::pin!(stop);
    loop {
        let accepted = tokio::select! {
            biased;
            _ = &mut stop => break,
            accepted = listener.accept() => accepted,
        };
        let Ok((stream, _)) = accepted else {
            // The process may have run out of descriptors.
            sleep(Duration::from_millis(50)).await;
            continue;
        };
        open.retain(|connection| !connection.is_finished());
        if open.len() >= limits.connections
            && let Some(oldest) = open.pop_front()
        {
            oldest.abort();
            evicted();
        }
        let close = Arc::new(Notify::new());
        let connection =
            builder.serve_connection(TokioIo::new(stream), service(Arc::downgrade(&close)));
        open.push_back(tokio::spawn(async move {
            tokio::select! {
                _ = timeout(limits.duration, connection) => {}
                () = close.notified() => {}
            }
        }));
    }
    drop(listener);
    let finished = async {
        for connection in open {
            let _ = connection.await;
        }
    };
    let _ = timeout(Duration::from_millis(500), finished).await;
}

/// Serves `/metrics` indefinitely. `scrape` runs on a thread that may block. `other` returns the pages at other paths.
pub async fn serve_metrics(
    listener: TcpListener,
    scrape: impl Fn() -> Result<String, String> + Clone + Send + 'static,
    other: impl Fn(&str) -> Option<Page> + Clone + Send + 'static,
) {
    let permits = Arc::new(Semaphore::new(MAX_SCRAPES));
    let page = move |path: &str| {
        let (found, permits, scrape) = (path == "/metrics", permits.clone(), scrape.clone());
        let other = other(path);
        async move {
            if !found {
                return other.unwrap_or(Page::Text(StatusCode::NOT_FOUND, String::new()));
            }
            let Ok(permit) = permits.try_acquire_owned() else {
                return Page::Text(StatusCode::SERVICE_UNAVAILABLE, "too many scrapes\n".into());
            };
            // The blocking task holds the permit, because that task continues even if the connection is closed.
            let scraped = tokio::task::spawn_blocking(move || (scrape(), permit)).await;
            match scraped.map_err(|error| error.to_string()).and_then(|(text, _)| text) {
                Ok(text) => Page::Metrics(text),
                Err(error) => Page::Text(StatusCode::INTERNAL_SERVER_ERROR, error + "\n"),
            }
        }
    };
    serve(listener, SCRAPE_LIMITS, page, || (), std::future::pending::<()>()).await;
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};
    use std::net::SocketAddr;

    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpStream;

    use super::*;

    async fn bind() -> (SocketAddr, TcpListener) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        (listener.local_addr().unwrap(), listener)
    }

    async fn until_closed(mut stream: TcpStream) -> String {
        let mut text = String::new();
        // Use a timeout below that of `SCRAPE_LIMITS`, so that the server's own timeout cannot make the test pass.
        let read = timeout(Duration::from_secs(50), stream.read_to_string(&mut text));
        read.await.expect("the server closes the connection").unwrap();
        text
    }

    async fn request(address: SocketAddr, line: &str) -> String {
        let mut stream = TcpStream::connect(address).await.unwrap();
        stream.write_all(format!("{line} HTTP/1.1\r\nHost: d1\r\n\r\n").as_bytes()).await.unwrap();
        until_closed(stream).await
    }

    #[tokio::test]
    async fn idle_connection_is_closed() {
        let (address, listener) = bind().await;
        let limits = Limits { connections: 1, duration: Duration::from_millis(10) };
        let page = |_: &str| ready(Page::Metrics(String::new()));
        tokio::spawn(serve(listener, limits, page, || (), pending::<()>()));
        assert_eq!(until_closed(TcpStream::connect(address).await.unwrap()).await, "");
    }

    #[tokio::test]
    async fn new_connection_at_limit_evicts_oldest_connection() {
        let (address, listener) = bind().await;
        tokio::spawn(serve_metrics(listener, || Ok("here".into()), |_| None));
        let mut silent = Vec::new();
        for _ in 0..SCRAPE_LIMITS.connections {
            silent.push(TcpStream::connect(address).await.unwrap());
        }
        assert!(request(address, "GET /metrics").await.ends_with("here"));
        assert_eq!(until_closed(silent.remove(0)).await, "");
    }

    #[tokio::test]
    async fn failures_have_their_status() {
        let (address, listener) = bind().await;
        tokio::spawn(serve_metrics(listener, || Err("no maps".into()), |_| None));
        for (line, status) in [("GET /metrics", 500), ("GET /", 404), ("POST /metrics", 405)] {
            let response = request(address, line).await;
            assert!(response.starts_with(&format!("HTTP/1.1 {status} ")), "{response}");
        }
    }

    #[tokio::test]
    async fn oldest_unread_page_is_dropped() {
        const PAGE_BYTES: usize = 16 << 20;
        let (address, listener) = bind().await;
        tokio::spawn(serve_metrics(listener, || Ok("x".repeat(PAGE_BYTES)), |_| None));
        let mut stalled = Vec::new();
        for _ in 0..=MAX_UNREAD {
            let mut stream = TcpStream::connect(address).await.unwrap();
            stream.write_all(b"GET /metrics HTTP/1.1\r\nHost: d1\r\n\r\n").await.unwrap();
            stream.read_u8().await.unwrap();
            stalled.push(stream);
        }
        assert!(until_closed(stalled.remove(0)).await.len() < PAGE_BYTES);
        assert!(until_closed(stalled.remove(0)).await.len() > PAGE_BYTES);
    }
}
