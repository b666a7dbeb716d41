//! Performs the TLS handshake with a client.

use std::rc::Rc;

use tokio::net::TcpStream;
use tokio::time::{Instant, timeout_at};
use tokio_rustls::server::TlsStream;

use super::Client;
use super::client::TlsSession;
use super::socket::Rewind;
use crate::metrics::Refusal;
use crate::routing::Listener;
use crate::tls::ClientCertificate;

pub(super) async fn accept(
    stream: Rewind<TcpStream>,
    listener: &Listener,
    client: &mut Client,
    deadline: Instant,
) -> Option<Box<TlsStream<Rewind<TcpStream>>>> {
    let Some(tls) = &listener.tls else {
        client.refused(Refusal::NoCertificate);
        return None;
    };
    let of_site = |name: &str| listener.site(name.trim_end_matches('.'))?.tls.as_deref();
    let handshake = Box::pin(tls.accept(stream, &listener.default.report.listener, of_site));
    let stream = timeout_at(deadline, handshake).await;
    let stream = stream.inspect_err(|_| client.refused(Refusal::HeaderTimeout)).ok()?;
    let stream =
        Box::new(stream.inspect_err(|error| tls.report_failure(client.address.ip(), error)).ok()?);
    let (_, session) = stream.get_ref();
    let certificate = session.peer_certificates().and_then(<[_]>::first);
    client.tls = Some(TlsSession {
        policy: of_site(session.server_name().unwrap_or_default()).unwrap_or(tls).client_policy(),
        server_name: session.server_name().map(Box::from),
        certificate: certificate.map(|der| Rc::new(ClientCertificate::new(der))),
    });
    client.idle_since.set(Instant::now());
    Some(stream)
}
