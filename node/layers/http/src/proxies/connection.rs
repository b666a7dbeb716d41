//! Serves one connection of a proxy: an enrolment or a feed.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use holdfast_node_os::clock::{mono_ms, next_tick};
use holdfast_schema::cluster::{PROXY_GROUP, Proxy};
use holdfast_schema::proxy::{
    DirectorMessage, DrainOrder, HEARTBEAT_INTERVAL, Heartbeat, MAX_PROXY_MESSAGE_BYTES,
    ProxyMessage, ProxyReport, SILENCE_LIMIT,
};
use holdfast_state_store::pki::{self, Fingerprint};
use tokio::io::{
    AsyncBufRead, AsyncBufReadExt, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader,
};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_rustls::Accept;

use super::Proxies;
use super::gate::Permit;
use super::server::Snapshots;
use super::snapshot::{Snapshot, line};
use super::{Event, enrol};

/// The time in which a client must complete the handshake, and then its first message.
const GREETING_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a client may take to close its side after the last message. Closing earlier could reset the connection,
/// which discards that message.
const LINGER: Duration = Duration::from_secs(1);
/// A proxy must receive this many bytes within [`SILENCE_LIMIT`].
const WRITE_CHUNK_BYTES: usize = 64 << 10;

/// The parts of a proxy's report that determine what is sent to it.
#[derive(Clone, Copy, PartialEq)]
struct Demand {
    wants_config: bool,
    key_level: u16,
}

impl Demand {
    fn of(report: &ProxyReport) -> Demand {
        Demand { wants_config: report.wants_config, key_level: report.key_level }
    }

    /// Gives the order a deadline for a proxy of release 0.6.0, which would otherwise keep its endless streams.
    fn supported(self, order: DrainOrder) -> DrainOrder {
        let needs_deadline = order.timeout_ms == DrainOrder::NO_DEADLINE && self.key_level < 9;
        if needs_deadline { DrainOrder { timeout_ms: DrainOrder::STREAM_TIME_MS } } else { order }
    }
}

/// Serves a connection until it ends. The `permit` is held until the client is known to be a proxy.
pub async fn serve(
    proxies: Arc<Proxies>,
    snapshots: Snapshots,
    id: u64,
    handshake: Accept<TcpStream>,
    permit: Permit,
) {
    if let Err(error) = converse(&proxies, snapshots, id, handshake, permit).await {
        use io::ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof};
        if !matches!(error.kind(), UnexpectedEof | ConnectionReset | BrokenPipe) {
            proxies.count(Event::Failed);
        }
        tracing::debug!(%error, "a connection to the endpoint for proxies ended");
    }
}

async fn converse(
    proxies: &Proxies,
    snapshots: Snapshots,
    id: u64,
    handshake: Accept<TcpStream>,
    permit: Permit,
) -> io::Result<()> {
    let stream = timeout(GREETING_TIMEOUT, handshake).await??;
    let (socket, tls) = stream.get_ref();
    socket.set_nodelay(true)?;
    let certificate = tls.peer_certificates().and_then(|chain| chain.first());
    let certificate =
        certificate.ok_or_else(|| io::Error::other("the client has no certificate"))?;
    let key = pki::inspect(certificate).map_err(io::Error::other)?.key_fingerprint;
    let (reader, mut writer) = tokio::io::split(stream);
    let mut reader = BufReader::new(reader);
    let last = match timeout(GREETING_TIMEOUT, read(&mut reader)).await?? {
        ProxyMessage::Enrol(request) => enrol::enrol(proxies, &request, key).await,
        ProxyMessage::Report(report) => {
            let snapshot = snapshots.borrow().clone().ok_or(io::ErrorKind::NotConnected)?;
            let position = snapshot.cluster.position();
            let name = snapshot.cluster.proxies.with_key(&key).map(|(name, _)| name.clone());
            drop(snapshot);
            match name {
                Some(name) => {
                    drop(permit);
                    let (demand, demanded) = watch::channel(Demand::of(&report));
                    let ended = tokio::select! {
                        error = receive(proxies, (&name, id), report, &mut reader, demand) => Err(error),
                        last = send(proxies, (&name, &key, id), snapshots, &mut writer, demanded) => last,
                    };
                    proxies.reports.close(&name, id, mono_ms());
                    proxies.node.notify();
                    ended?
                }
                None => {
                    proxies.count(Event::UnknownKey);
                    DirectorMessage::NotEnrolled { position }
                }
            }
        }
        _ => return Err(io::Error::other("the first message is unknown")),
    };
    write(&mut writer, &line(&last)?).await?;
    let _ = timeout(LINGER, async {
        writer.shutdown().await?;
        tokio::io::copy_buf(&mut reader, &mut tokio::io::sink()).await
    })
    .await;
    Ok(())
}

async fn read(reader: &mut (impl AsyncBufRead + Unpin)) -> io::Result<ProxyMessage> {
    let mut line = Vec::new();
    reader.take(MAX_PROXY_MESSAGE_BYTES as u64).read_until(b'\n', &mut line).await?;
    match line.last() {
        Some(b'\n') => serde_json::from_slice(&line).map_err(io::Error::other),
        _ if line.len() == MAX_PROXY_MESSAGE_BYTES => Err(io::Error::other("a line is too long")),
        _ => Err(io::ErrorKind::UnexpectedEof.into()),
    }
}

async fn write(writer: &mut (impl AsyncWrite + Unpin), line: &[u8]) -> io::Result<()> {
    for chunk in line.chunks(WRITE_CHUNK_BYTES) {
        timeout(SILENCE_LIMIT, writer.write_all(chunk)).await??;
    }
    timeout(SILENCE_LIMIT, writer.flush()).await?
}

/// Records the proxy's reports until the connection fails.
async fn receive(
    proxies: &Proxies,
    (name, id): (&str, u64),
    first: ProxyReport,
    reader: &mut (impl AsyncBufRead + Unpin),
    demand: watch::Sender<Demand>,
) -> io::Error {
    let (mut message, mut state) = (ProxyMessage::Report(first), None);
    loop {
        match message {
            ProxyMessage::Report(report) => {
                let new = Demand::of(&report);
                demand.send_if_modified(|current| std::mem::replace(current, new) != new);
                let new_state = state.replace(report.state) != Some(report.state);
                if !proxies.reports.record(name, id, report) {
                    return io::Error::other("the proxy has too many connections");
                }
                if new_state {
                    proxies.node.notify();
                }
            }
            ProxyMessage::Traffic(traffic) => proxies.reports.record_traffic(id, traffic),
            ProxyMessage::Charges(charges) => {
                proxies.relay.send(Some(id), &DirectorMessage::Charges(charges))
            }
            ProxyMessage::Explained { id, explanation } => {
                drop(proxies.relay.answers.send((id, explanation)))
            }
            ProxyMessage::Enrol(_) | ProxyMessage::Unknown => {}
        }
        message = match timeout(SILENCE_LIMIT, read(reader)).await {
            Ok(Ok(message)) => message,
            Ok(Err(error)) => return error,
            Err(elapsed) => return elapsed.into(),
        };
    }
}

/// Sends heartbeats and configurations. Returns the last message when the proxy's key is revoked.
async fn send(
    proxies: &Proxies,
    (name, key, id): (&str, &Fingerprint, u64),
    mut snapshots: Snapshots,
    writer: &mut (impl AsyncWrite + Unpin),
    mut demanded: watch::Receiver<Demand>,
) -> io::Result<DirectorMessage> {
    let mut sent: Option<Bytes> = None;
    let mut relayed = proxies.relay.outgoing.subscribe();
    loop {
        if let Some(reason) = proxies.node.store.eviction_reason() {
            return Err(io::Error::other(reason));
        }
        let snapshot = snapshots.borrow_and_update().clone().ok_or(io::ErrorKind::NotConnected)?;
        let Snapshot { cluster, config, newest_key } = &*snapshot;
        let position = cluster.position();
        let enrolled = cluster.proxies.enrolled.get(name);
        let Some(proxy) = enrolled.filter(|proxy| proxy.key_fingerprint == *key) else {
            return Ok(DirectorMessage::NotEnrolled { position });
        };
        let demand = *demanded.borrow_and_update();
        // A proxy would silently ignore a key that it does not support, so it keeps its last configuration instead.
        let is_supported = newest_key.as_ref().is_none_or(|key| key.since <= demand.key_level);
        let config = config.as_ref().filter(|_| is_supported);
        let heartbeat = Heartbeat {
            position,
            has_leader: proxies.node.has_leader(),
            has_config: config.is_some(),
            directors: cluster.director_contacts(),
            drain: drain_order(proxies, &snapshot, name, proxy)
                .map(|order| demand.supported(order)),
            siblings: proxies.reports.siblings(name, id),
        };
        write(writer, &line(&DirectorMessage::Heartbeat(heartbeat))?).await?;
        let config = config.filter(|_| demand.wants_config);
        let is_sent =
            |new: &Bytes| sent.as_ref().is_some_and(|s| s.as_ptr() == new.as_ptr() || s == new);
        if let Some(config) = config.filter(|config| !is_sent(config)) {
            write(writer, config).await?;
            proxies.count(Event::ConfigSent);
        }
        sent = config.cloned();
        let mut tick = std::pin::pin!(next_tick(HEARTBEAT_INTERVAL));
        loop {
            tokio::select! {
                Ok(()) = snapshots.changed() => break,
                Ok(()) = demanded.changed() => break,
                () = &mut tick => break,
                message = relayed.recv() => match message {
                    Ok((except, line)) if except != Some(id) => write(writer, &line).await?,
                    Ok(_) => {}
                    Err(_) => proxies.count(Event::RelayOverflow),
                },
            }
        }
    }
}

/// The proxy's drain order, once the forwarding tables no longer give the proxy new connections.
fn drain_order(
    proxies: &Proxies,
    snapshot: &Snapshot,
    name: &str,
    proxy: &Proxy,
) -> Option<DrainOrder> {
    let drain = proxy.drain?;
    let id = snapshot.cluster.groups.get(PROXY_GROUP)?.backends.get(name)?.id;
    let is_scheduled = proxies.forwarder.get().is_some_and(|forwarder| {
        forwarder.tables().backend(id).is_some_and(|entry| entry.eligible())
    });
    (!is_scheduled).then_some(DrainOrder { timeout_ms: drain.timeout_ms })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn long_malformed_and_truncated_lines_are_errors() {
        let mut two = &b"{\"type\":\"other\"}\r\n{\"type\":\"report\"}\n{\"type\""[..];
        assert_eq!(read(&mut two).await.unwrap(), ProxyMessage::Unknown);
        assert_eq!(read(&mut two).await.unwrap(), ProxyMessage::Report(Default::default()));
        assert_eq!(read(&mut two).await.unwrap_err().kind(), io::ErrorKind::UnexpectedEof);
        assert!(read(&mut &b"GET / HTTP/1.1\r\n"[..]).await.is_err());
        let mut endless = BufReader::new(tokio::io::repeat(b' '));
        assert_eq!(read(&mut endless).await.unwrap_err().to_string(), "a line is too long");
    }
}
