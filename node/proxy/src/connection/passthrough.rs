//! Serves a `tls` listener, which routes by the server name and relays the connection.

use std::rc::Rc;

use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout_at};

use super::socket::{Rewind, Transport};
use super::{Client, proxy_header, relay};
use crate::metrics::Refusal;
use crate::pool::{self, Destination, Watched};
use crate::request::{Attempts, Exchange, Failure, Summary};
use crate::routing::{Action, Listener, Presented, Rule, Subject};
use crate::tls;

/// The status under which a relayed connection is counted and logged.
const RELAYED: u16 = 0;

pub(super) async fn serve(mut stream: Rewind<TcpStream>, client: Rc<Client>, deadline: Instant) {
    if let Some((backend, exchange)) = Box::pin(open(&mut stream, &client, deadline)).await {
        relay::run(stream, backend, &exchange).await;
    }
}

pub(super) async fn serve_decrypted(stream: Transport, client: Rc<Client>) {
    let name = client.tls.as_ref().and_then(|tls| tls.server_name.as_deref()).unwrap_or_default();
    if let Some((backend, exchange)) = Box::pin(route(&client, name)).await {
        relay::run(stream, backend, &exchange).await;
    }
}

/// Connects to the backend, and puts the client's handshake back into `stream`.
async fn open(
    stream: &mut Rewind<TcpStream>,
    client: &Rc<Client>,
    deadline: Instant,
) -> Option<(Watched, Rc<Exchange>)> {
    let mut hello = std::mem::take(&mut stream.unread).to_vec();
    let name = match timeout_at(deadline, tls::read_server_name(stream, &mut hello)).await {
        Ok(Ok(name)) => name.unwrap_or_default(),
        failed => {
            client.refused(if failed.is_ok() {
                Refusal::ClientHello
            } else {
                Refusal::HeaderTimeout
            });
            return None;
        }
    };
    stream.unread = hello.into();
    route(client, &name).await
}

async fn route(client: &Rc<Client>, name: &str) -> Option<(Watched, Rc<Exchange>)> {
    let Some(listener) = client.listener() else {
        client.refused(Refusal::UnknownListener);
        return None;
    };
    let rule = listener.rule(listener.find_rule(&Subject::new(
        name.trim_end_matches('.'),
        client.address.ip(),
        None,
    ))?);
    let summary = rule.report.log.as_ref().map(|_| Summary::of_relay(name));
    let exchange = Exchange::begin(client, client.origin(), &rule.report, summary, 0);
    exchange.idle_timeout.set(rule.idle_timeout);
    match connect(&listener, rule, &exchange).await {
        Ok(backend) => {
            exchange.answer(RELAYED);
            exchange.mark_endless();
            Some((backend, exchange))
        }
        Err(failure) => {
            exchange.fail(failure);
            None
        }
    }
}

async fn connect(
    listener: &Listener,
    rule: &Rule,
    exchange: &Exchange,
) -> Result<Watched, Failure> {
    let client = &exchange.client;
    exchange.check_limit()?;
    if rule
        .restrictions
        .as_ref()
        .is_some_and(|restrictions| !restrictions.admits(client.address.ip()))
    {
        return Err(Failure::Denied);
    }
    let Action::Forward(target) = &rule.action else { return Err(Failure::NotFound) };
    let selection = target.select(listener, client.address, &Presented::default(), &[]);
    let mut selection = selection.ok_or(Failure::NoBackend)?;
    let header = proxy_header::build(listener.client_address, client.address, client.front);
    let header = header.map_err(|_| Failure::BackendUnreachable)?;
    let mut lease = match selection.lease() {
        Ok(lease) => lease,
        Err(_) => Attempts::wait(&mut selection, exchange).await?,
    };
    let mut attempts = Attempts::default();
    loop {
        let address = listener.address_of(&lease, client.front);
        exchange.begin_attempt(address);
        let timeout = rule.connect_timeout;
        let to = Destination {
            group: None,
            backend: &lease,
            address,
            host: None,
            timeout,
            keeps_case: false,
        };
        let opened =
            pool::connect_tcp(to).await.map_err(|unopened| exchange.explain(unopened.cause));
        if let Ok(mut backend) = opened
            && backend.write_all(&header).await.is_ok()
        {
            lease.usability.succeeded();
            exchange.hold(lease);
            return Ok(backend);
        }
        selection.exclude(&lease);
        drop(lease);
        lease = match selection.lease() {
            Ok(other) => other,
            Err(_) => attempts.next(&mut selection, Failure::BackendUnreachable, exchange).await?,
        };
        rule.report.listener.retried();
    }
}
