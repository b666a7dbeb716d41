//! Listens for proxies at this director's `peer-address`, as long as the cluster has a proxy or a proxy token.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio_rustls::TlsAcceptor;

use super::Proxies;
use super::gate::Gate;
use super::snapshot::{self, Snapshot};
use super::{Event, connection, header_mac};

/// The delay before a failed attempt to listen or to accept is repeated.
const RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// The latest snapshot.
pub type Snapshots = watch::Receiver<Option<Arc<Snapshot>>>;

/// Serves the proxies indefinitely.
pub async fn run(proxies: Arc<Proxies>) {
    let (publisher, snapshots) = watch::channel(None);
    tokio::select! {
        () = snapshot::publish(&proxies, &publisher) => {}
        () = header_mac::run(&proxies.node) => {}
        () = listen_while_needed(&proxies, snapshots) => {}
    }
}

async fn listen_while_needed(proxies: &Arc<Proxies>, mut snapshots: Snapshots) {
    let is_needed = |snapshot: &Option<Arc<Snapshot>>| {
        snapshot.as_ref().is_some_and(|snapshot| !snapshot.cluster.proxies.is_empty())
    };
    let mut connections = 0;
    while snapshots.wait_for(is_needed).await.is_ok() {
        let for_connections = snapshots.clone();
        let no_longer_needed = async { drop(snapshots.wait_for(|s| !is_needed(s)).await) };
        tokio::select! {
            () = listen(proxies, for_connections, &mut connections) => {}
            () = no_longer_needed => {}
        }
        *proxies.listen_problem.lock() = None;
    }
}

async fn open(proxies: &Proxies) -> anyhow::Result<(TcpListener, TlsAcceptor)> {
    let address = proxies.node.spec.peer_address;
    let acceptor = TlsAcceptor::from(proxies.node.store.proxy_endpoint_tls()?);
    let listener = TcpListener::bind(address).await;
    Ok((listener.with_context(|| format!("TCP at its `peer-address` {address}"))?, acceptor))
}

/// Accepts connections, and numbers them by counting in `connections`.
async fn listen(proxies: &Arc<Proxies>, snapshots: Snapshots, connections: &mut u64) {
    let (listener, acceptor) = loop {
        let opened = open(proxies).await;
        let problem = (opened.as_ref().err())
            .map(|error| format!("this director cannot listen for proxies: {error:#}"));
        let before = std::mem::replace(&mut *proxies.listen_problem.lock(), problem.clone());
        match opened {
            Ok(opened) => break opened,
            Err(_) if before == problem => {}
            Err(error) => tracing::warn!("cannot listen for proxies: {error:#}"),
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    };
    let gate = Gate::default();
    loop {
        match listener.accept().await {
            Ok((stream, from)) => {
                let is_enrolled = proxies.node.cluster().is_some_and(|cluster| {
                    cluster.proxies.enrolled.values().any(|proxy| proxy.address.ip() == from.ip())
                });
                let Some(permit) = gate.admit(from.ip(), is_enrolled) else {
                    proxies.count(Event::Failed);
                    continue;
                };
                *connections += 1;
                let (proxies, snapshots, id) = (proxies.clone(), snapshots.clone(), *connections);
                let handshake = acceptor.accept(stream);
                tokio::spawn(connection::serve(proxies, snapshots, id, handshake, permit));
            }
            Err(error) => {
                tracing::warn!(%error, "cannot accept a proxy's connection");
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
        }
    }
}
