//! Serves a connection from a director: the PROXY header, the TLS handshake, and then the listener's protocol.

mod client;
mod escape;
mod handshake;
mod http1;
mod http2;
mod passthrough;
mod postgresql;
mod proxy_header;
mod relay;
mod scan;
pub(crate) mod scan_properties;
mod socket;
mod stream;
mod websocket;

use std::cell::OnceCell;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Poll, ready};

use holdfast_schema::config::ListenerProtocol;
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout, timeout_at};

pub(crate) use self::client::Client;
pub(crate) use self::scan::Head;
use self::socket::{Rewind, Socket, Transport};
use crate::limits::PROXY_HEADER_TIME;
use crate::metrics::Refusal;
use crate::request::Failure;
use crate::server::{Slot, Worker};
use crate::timer::Timer;

/// The first bytes of every HTTP/2 connection (RFC 9113 section 3.4).
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// Serves a connection in a task of its own, until it ends or a drain closes it.
pub(crate) fn spawn(worker: &Rc<Worker>, stream: TcpStream, slot: Slot) {
    let worker = worker.clone();
    tokio::task::spawn_local(async move {
        let slot = slot;
        let accepted = Instant::now();
        let _subscription = worker.subscribe(poll_fn(|cx| Poll::Ready(cx.waker().clone())).await);
        let client = OnceCell::new();
        let mut serving = pin!(async {
            // Each stage is boxed, so that an idle connection holds only the memory of its own stage.
            if let Some(serving) = Box::pin(open(&worker, stream, slot.excess, &client)).await {
                serving.await;
            }
        });
        let mut timer = Timer::default();
        let mut turn = None;
        poll_fn(|cx| {
            let (Poll::Pending, drain) = (serving.as_mut().poll(cx), worker.shared.drain()) else {
                return Poll::Ready(());
            };
            let Some(drain) = drain else { return Poll::Pending };
            let streams = client.get().and_then(|client| client.only_streams_since());
            let turn = *turn.get_or_insert_with(rand::random::<f32>);
            let gradual =
                streams.and_then(|since| drain.time_for_stream(since, turn, &worker.shared.limits));
            let deadline = drain.deadline_for(accepted);
            ready!(timer.poll_until(cx, gradual.map_or(deadline, |time| time.min(deadline))));
            if let Some(client) = client.get() {
                client.is_cut.set(true);
                worker.shared.closed_by_drain.fetch_add(client.requests.get().into(), Relaxed);
            }
            Poll::Ready(())
        })
        .await;
    });
}

/// Finds the listener and the protocol of a connection, and returns the future that serves it.
async fn open(
    worker: &Rc<Worker>,
    stream: TcpStream,
    excess: bool,
    opened: &OnceCell<Rc<Client>>,
) -> Option<Pin<Box<dyn Future<Output = ()>>>> {
    let metrics = &worker.shared.metrics;
    stream.set_nodelay(true).ok()?;
    let mut stream = Rewind::new(stream);
    let header_key = worker.shared.routing.load().header_key;
    let header = timeout(PROXY_HEADER_TIME, proxy_header::read(&mut stream, header_key)).await;
    let (mut address, front) = match header.unwrap_or(Err(Refusal::ProxyHeader)) {
        Ok(addresses) => addresses?,
        Err(reason) => {
            metrics.refused(reason);
            return None;
        }
    };
    let Some(listener) = worker.shared.routing.load().listener(front) else {
        metrics.refused(Refusal::UnknownListener);
        return None;
    };
    let deadline = Instant::now() + listener.timeouts.header;
    if listener.trust.as_ref().is_some_and(|trust| trust.expects_proxy_header(address.ip())) {
        let Ok(Ok(source)) = timeout_at(deadline, proxy_header::read_trusted(&mut stream)).await
        else {
            listener.default.report.listener.refused(Refusal::ProxyHeader);
            return None;
        };
        address = source.unwrap_or(address);
    }
    let waker = poll_fn(|cx| Poll::Ready(cx.waker().clone())).await;
    let mut client = Client::new(worker.clone(), &listener, address, front, excess, waker);
    let share = |client: Client| opened.get_or_init(|| Rc::new(client)).clone();

    let (stream, is_http2) = match listener.protocol {
        ListenerProtocol::Tls if excess => {
            client.refused(Refusal::ConnectionLimit);
            return None;
        }
        ListenerProtocol::Tls if listener.terminates_tls => {
            if listener.serves_postgresql {
                let negotiated = timeout_at(
                    deadline,
                    Box::pin(postgresql::negotiate(&mut stream, &listener, &client)),
                )
                .await;
                negotiated.inspect_err(|_| client.refused(Refusal::HeaderTimeout)).ok()??;
            }
            let stream = handshake::accept(stream, &listener, &mut client, deadline).await?;
            return Some(Box::pin(passthrough::serve_decrypted(
                Transport::Tls(stream),
                share(client),
            )));
        }
        ListenerProtocol::Tls => {
            return Some(Box::pin(passthrough::serve(stream, share(client), deadline)));
        }
        ListenerProtocol::Https => {
            if stream.unread.is_empty() {
                // The handshake below reports a failure or a timeout of this read.
                let _ = timeout_at(deadline, stream.fill()).await;
            }
            // Detect plain HTTP: a method begins with a letter, and a TLS record does not.
            if stream.unread.first().is_some_and(u8::is_ascii_uppercase) {
                let socket = Socket::new(stream.map(Transport::Plain), share(client));
                return Some(Box::pin(http1::refuse(socket, Failure::NotTls)));
            }
            let stream = handshake::accept(stream, &listener, &mut client, deadline).await?;
            let is_http2 = stream.get_ref().1.alpn_protocol() == Some(b"h2");
            (Rewind::new(Transport::Tls(stream)), is_http2)
        }
        _ => {
            let sniff = stream.begins_with(PREFACE);
            match timeout_at(deadline, until_grace_ends(&client, sniff)).await {
                Ok(is_http2) => (stream.map(Transport::Plain), is_http2??),
                Err(_) => {
                    let socket = Socket::new(stream.map(Transport::Plain), share(client));
                    return Some(Box::pin(http1::time_out(socket)));
                }
            }
        }
    };
    let socket = Socket::new(stream, share(client));
    Some(if is_http2 { Box::pin(http2::serve(socket)) } else { Box::pin(http1::serve(socket)) })
}

/// Waits for `future` on an idle connection. Returns `None` if the grace period of a drain ends first.
async fn until_grace_ends<T>(client: &Client, future: impl Future<Output = T>) -> Option<T> {
    let mut future = pin!(future);
    let mut timer = Timer::default();
    poll_fn(|cx| match (future.as_mut().poll(cx), client.end_of_grace()) {
        (Poll::Pending, Some(end)) => timer.poll_until(cx, end).map(|()| None),
        (progress, _) => progress.map(Some),
    })
    .await
}
