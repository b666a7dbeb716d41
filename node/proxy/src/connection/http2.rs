//! Serves HTTP/2 to a client.

use std::convert::Infallible;
use std::error::Error;
use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_util::FutureExt;
use hyper::server::conn::http2::Builder;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::time::Instant;

use super::scan::Scanner;
use super::socket::Socket;
use super::stream_task::StreamExecutor;
use super::{Client, Head};
use crate::limits::{CLIENT_BUFFER, CONNECTION_WINDOW, HEADER_BYTES, STREAM_WINDOW, STREAMS};
use crate::metrics::Refusal;
use crate::request;
use crate::timer::Timer;

/// The time between GOAWAY and the close for a client that has exceeded a limit.
pub(super) const NOTICE: Duration = Duration::from_secs(1);

pub(super) async fn serve(mut socket: Socket) {
    let client = socket.client.clone();
    client.scanner.replace(Scanner::http2());
    let executor = StreamExecutor::default();
    let newest = executor.newest.clone();
    let service = service_fn(|request| {
        let (exchange, response) = request::handle(&client, request, Head::default());
        newest.set(Some(exchange));
        response.map(Ok::<_, Infallible>)
    });
    let mut connection = Builder::new(executor)
        .max_concurrent_streams(STREAMS)
        .max_pending_accept_reset_streams(STREAMS as usize)
        // Up to this size, the request reaches the service, which counts and logs its status 431.
        .max_header_list_size(2 * HEADER_BYTES as u32)
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .max_send_buf_size(CLIENT_BUFFER)
        .serve_connection(TokioIo::new(&mut socket), service);

    let mut timer = Timer::default();
    let mut watch =
        Watch { client: &client, last_moved: Instant::now(), goaway: None, eviction: None };
    poll_fn(|cx| {
        loop {
            if let Poll::Ready(result) = Pin::new(&mut connection).poll(cx) {
                result.unwrap_or_else(|error| count_error(&client, &error));
                return Poll::Ready(());
            }
            match ready!(watch.poll(cx, &mut timer)) {
                Step::GoAway => Pin::new(&mut connection).graceful_shutdown(),
                Step::Close => return Poll::Ready(()),
            }
        }
    })
    .await;
    drop(connection);
    socket.close(b"").await;
}

fn count_error(client: &Client, error: &hyper::Error) {
    let cause = error.source().and_then(|cause| cause.downcast_ref::<h2::Error>());
    match cause.filter(|cause| cause.is_library()).and_then(h2::Error::reason) {
        Some(h2::Reason::ENHANCE_YOUR_CALM) => client.refused(Refusal::ResetRate),
        Some(_) => client.refused(Refusal::BadRequest),
        None => {}
    }
}

enum Step {
    GoAway,
    Close,
}

/// Decides when a connection ends.
struct Watch<'a> {
    client: &'a Client,
    last_moved: Instant,
    /// The time at which GOAWAY was sent.
    goaway: Option<Instant>,
    /// The time at which a client that has exceeded a limit loses its connection.
    eviction: Option<Instant>,
}

impl Watch<'_> {
    fn poll(&mut self, cx: &mut Context<'_>, timer: &mut Timer) -> Poll<Step> {
        let client = self.client;
        if self.goaway.is_some() && client.moved.take() {
            self.last_moved = Instant::now();
        }
        let header_deadline = (client.scanner.borrow().incomplete_since())
            .map(|since| since + client.timeouts.get().header);
        if self.eviction.is_none() {
            let late = header_deadline.is_some_and(|deadline| deadline <= Instant::now());
            if late {
                client.refused(Refusal::HeaderTimeout);
            }
            if late || client.evicted.get() {
                self.eviction = Some(Instant::now() + NOTICE);
            }
        }
        // A client that receives GOAWAY before it has sent a request may report a failure instead of reconnecting.
        let unwanted =
            self.eviction.is_some() || client.has_sent_request.get() && client.should_close();
        if self.goaway.is_some() || !unwanted {
            let own = self.eviction.or_else(|| self.idle_deadline());
            let header_deadline = header_deadline.filter(|_| self.eviction.is_none());
            let Some(deadline) = own.into_iter().chain(header_deadline).min() else {
                return Poll::Pending;
            };
            ready!(timer.poll_until(cx, deadline));
            if own != Some(deadline) {
                return self.poll(cx, timer);
            }
        }
        if self.goaway.is_some() {
            return Poll::Ready(Step::Close);
        }
        self.goaway = Some(Instant::now());
        Poll::Ready(Step::GoAway)
    }

    /// The time of the next step for a connection without requests. PING frames do not postpone it.
    fn idle_deadline(&self) -> Option<Instant> {
        let client = self.client;
        if client.requests.get() > 0 {
            return None;
        }
        let (since, timeouts) = (client.idle_since.get(), client.timeouts.get());
        let Some(goaway) = self.goaway else {
            let deadline = since + if client.excess { timeouts.header } else { timeouts.idle };
            return Some(client.end_of_grace().map_or(deadline, |end| end.min(deadline)));
        };
        // The end of the last response may still be queued. Otherwise the client has not acknowledged GOAWAY.
        let since = since.max(goaway);
        let silence = since.max(self.last_moved) + client.worker.shared.limits.drain_grace;
        Some(if client.unflushed.get() {
            since + timeouts.idle
        } else {
            silence.min(since + timeouts.idle)
        })
    }
}
