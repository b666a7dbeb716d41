//! Accepts connections to the metrics port. The connections are unauthenticated, so their number and duration are
//! limited.

use std::collections::VecDeque;
use std::time::Duration;

use axum::Router;
use axum::serve::Listener;
use hyper::server::conn::http1;
use hyper_util::rt::TokioIo;
use hyper_util::service::TowerToHyperService;
use tokio::net::TcpListener;
use tokio::task::JoinHandle;

/// The maximum number of open connections. At the limit, a new connection replaces the oldest one, so that idle
/// connections cannot block a Prometheus scrape.
const MAX_CONNECTIONS: usize = 128;

/// Serves one request on each connection, and closes a connection that is still open after `timeout`.
pub(super) async fn serve(mut listener: TcpListener, router: Router, timeout: Duration) {
    let mut open = VecDeque::<JoinHandle<_>>::new();
    loop {
        let (stream, _) = Listener::accept(&mut listener).await;
        open.retain(|connection| !connection.is_finished());
        if open.len() >= MAX_CONNECTIONS
            && let Some(oldest) = open.pop_front()
        {
            oldest.abort();
        }
        let (stream, service) = (TokioIo::new(stream), TowerToHyperService::new(router.clone()));
        let connection = http1::Builder::new().keep_alive(false).serve_connection(stream, service);
        open.push_back(tokio::spawn(tokio::time::timeout(timeout, connection)));
    }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpStream;

    use super::*;

    async fn server(timeout: Duration) -> SocketAddr {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        tokio::spawn(serve(listener, Router::new().fallback(|| async { "here" }), timeout));
        address
    }

    async fn until_closed(mut stream: TcpStream) -> String {
        let mut text = String::new();
        let read = tokio::time::timeout(Duration::from_secs(60), stream.read_to_string(&mut text));
        read.await.expect("the server closes the connection").unwrap();
        text
    }

    #[tokio::test]
    async fn idle_connection_is_closed() {
        let address = server(Duration::from_millis(10)).await;
        assert_eq!(until_closed(TcpStream::connect(address).await.unwrap()).await, "");
    }

    #[tokio::test]
    async fn new_connection_at_limit_evicts_oldest_connection() {
        let address = server(Duration::from_secs(3_600)).await;
        let mut silent = Vec::new();
        for _ in 0..MAX_CONNECTIONS {
            silent.push(TcpStream::connect(address).await.unwrap());
        }
        let mut scrape = TcpStream::connect(address).await.unwrap();
        scrape.write_all(b"GET / HTTP/1.1\r\nHost: d1\r\n\r\n").await.unwrap();
        assert!(until_closed(scrape).await.ends_with("here"));
        assert_eq!(until_closed(silent.remove(0)).await, "");
    }
}
