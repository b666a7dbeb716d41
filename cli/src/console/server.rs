//! Accepts the browsers' connections, and bounds their number and duration.

use std::cell::RefCell;
use std::convert::Infallible;
use std::net::IpAddr;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{sleep, timeout};

use super::{Console, routes};

const MAX_CONNECTIONS: usize = 512;

/// A browser opens six connections, and several browsers may share an address.
const MAX_CONNECTIONS_PER_ADDRESS: usize = 64;

/// The time limit for a TLS handshake, and for the header of each request.
const HEADER_TIMEOUT: Duration = Duration::from_secs(10);

/// The age at which a connection accepts no further request. It is closed at twice this age.
const CONNECTION_AGE: Duration = Duration::from_secs(120);

const MAX_HEADER_BYTES: usize = 64 << 10;

/// The pause after a failed `accept`, whose usual cause is a lack of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

trait Stream: AsyncRead + AsyncWrite + Unpin {}
impl<T: AsyncRead + AsyncWrite + Unpin> Stream for T {}

/// Serves until the future is dropped. It must run in a `LocalSet`.
pub async fn serve(listener: TcpListener, console: Rc<Console>) {
    let peers: Rc<RefCell<Vec<IpAddr>>> = Rc::default();
    loop {
        let Ok((stream, peer)) = listener.accept().await else {
            sleep(ACCEPT_PAUSE).await;
            continue;
        };
        let peer = peer.ip().to_canonical();
        let from_peer = peers.borrow().iter().filter(|other| **other == peer).count();
        if from_peer >= MAX_CONNECTIONS_PER_ADDRESS || peers.borrow().len() >= MAX_CONNECTIONS {
            continue;
        }
        peers.borrow_mut().push(peer);
        let (peers, connection) = (peers.clone(), connection(stream, peer, console.clone()));
        tokio::task::spawn_local(async move {
            // The inner task contains a panic, so that the connection is always subtracted.
            let _ = tokio::task::spawn_local(connection).await;
            let mut peers = peers.borrow_mut();
            if let Some(index) = peers.iter().position(|other| *other == peer) {
                peers.swap_remove(index);
            }
        });
    }
}

/// Serves one connection. Its errors are ignored, because they concern only its browser.
async fn connection(stream: TcpStream, peer: IpAddr, console: Rc<Console>) {
    let _ = stream.set_nodelay(true);
    let stream: Box<dyn Stream> = match &console.site.tls {
        None => Box::new(stream),
        Some(tls) => match timeout(HEADER_TIMEOUT, tls.acceptor.accept(stream)).await {
            Ok(Ok(stream)) => Box::new(stream),
            _ => return,
        },
    };
    let service = service_fn(move |request| {
        let console = console.clone();
        async move { Ok::<_, Infallible>(routes::respond(&console, peer, request).await) }
    });
    let mut builder = http1::Builder::new();
    builder
        .timer(TokioTimer::new())
        .header_read_timeout(HEADER_TIMEOUT)
        .max_buf_size(MAX_HEADER_BYTES);
    let mut connection = pin!(builder.serve_connection(TokioIo::new(stream), service));
    if timeout(CONNECTION_AGE, connection.as_mut()).await.is_err() {
        connection.as_mut().graceful_shutdown();
        let _ = timeout(CONNECTION_AGE, connection).await;
    }
}
