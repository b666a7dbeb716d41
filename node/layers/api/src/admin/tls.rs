//! Serves the admin API over TLS on `admin-address`. Anyone may connect, so connections are limited in number and
//! duration, and each serves one request.

use std::collections::VecDeque;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::extract::ConnectInfo;
use axum::{Extension, Router};
use holdfast_node_cluster::endpoint::EndpointTls;
use holdfast_schema::config::limits::REQUEST_BYTES;
use holdfast_state_store::pki::admin;
use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;

use super::caller::Origin;
use super::guard::DEADLINE;
use crate::features::Api;

/// The maximum number of open connections. At the limit, a new connection evicts the oldest connection that has
/// presented no valid token, so that idle clients cannot block others.
pub const MAX_CONNECTIONS: usize = 256;

/// The time limit for the TLS handshake. Reading the request's head then gets the same amount of time.
const HEAD_TIMEOUT: Duration = Duration::from_secs(10);

/// The time for which a connection may stay open beyond its request's time limit.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(60);

/// The maximum size of a request's head.
const MAX_HEAD_BYTES: usize = 64 << 10;

/// The limits, in time and in bytes, for reading and discarding the body of a refused request.
const LINGER: (Duration, u64) = (Duration::from_secs(2), 2 * REQUEST_BYTES as u64);

struct Connection {
    task: JoinHandle<()>,
    authenticated: Arc<AtomicBool>,
}

/// Serves the API indefinitely.
pub async fn run(listener: TcpListener, api: Api) {
    let router = super::server::router(api.clone());
    let mut tls = EndpointTls::default();
    let mut open: VecDeque<Connection> = VecDeque::new();
    loop {
        let accepted = listener.accept().await;
        let (local, stream, address) = match accepted.and_then(|(s, a)| Ok((s.local_addr()?, s, a)))
        {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::warn!(%error, "cannot accept a connection on `admin-address`");
                tokio::time::sleep(Duration::from_millis(100)).await;
                continue;
            }
        };
        let local = local.ip().to_canonical();
        let Some(acceptor) =
            tls.get(&api.node, Some(local), |ca, now| admin::server(ca, local, now))
        else {
            continue;
        };
        open.retain(|connection| !connection.task.is_finished());
        if open.len() >= MAX_CONNECTIONS {
            let anonymous = open.iter().position(|c| !c.authenticated.load(Ordering::Relaxed));
            open.remove(anonymous.unwrap_or(0))
                .into_iter()
                .for_each(|evicted| evicted.task.abort());
            api.requests.evicted.fetch_add(1, Ordering::Relaxed);
        }
        let authenticated = Arc::new(AtomicBool::new(false));
        let address = SocketAddr::new(address.ip().to_canonical(), address.port());
        let origin = Origin::Tls { address, authenticated: authenticated.clone() };
        let served = serve(stream, acceptor, router.clone(), origin);
        let task = tokio::spawn(async move {
            let result = timeout(DEADLINE + TRANSFER_TIMEOUT, served).await;
            if let Err(error) = result.unwrap_or_else(|late| Err(late.into())) {
                tracing::debug!(%address, %error, "an admin connection failed");
            }
        });
        open.push_back(Connection { task, authenticated });
    }
}

async fn serve(
    stream: TcpStream,
    acceptor: TlsAcceptor,
    router: Router,
    origin: Origin,
) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let mut stream = timeout(HEAD_TIMEOUT, acceptor.accept(stream)).await??;
    let service = Router::new().fallback_service(router).layer(Extension(ConnectInfo(origin)));
    http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(HEAD_TIMEOUT)
        .max_buf_size(MAX_HEAD_BYTES)
        .keep_alive(false)
        .serve_connection(TokioIo::new(&mut stream), TowerToHyperService::new(service))
        .await
        .map_err(io::Error::other)?;
    // Discard the rest of the request before closing. Closing a socket with unread data sends a reset, and a client
    // that is still sending would then miss the error response.
    let (mut socket, _) = stream.into_inner();
    socket.shutdown().await.ok();
    let (mut rest, mut sink) = (socket.take(LINGER.1), tokio::io::sink());
    timeout(LINGER.0, tokio::io::copy(&mut rest, &mut sink)).await??;
    Ok(())
}
