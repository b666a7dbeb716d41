//! Serves HTTP/2 to a client.

use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use h2::server::Builder;
use tokio::time::Instant;

use super::scan::Scanner;
use super::socket::Socket;
use super::{Client, escape, stream};
use crate::http2::{FRAME_BUDGET, Pace};
use crate::limits::{CLIENT_BUFFER, HEADER_BYTES, STREAM_WINDOW, STREAMS};
use crate::metrics::Refusal;
use crate::request::{Exchange, Failure};
use crate::timer::Timer;

/// The time between GOAWAY and closing the connection, for a client that has exceeded a limit.
pub(super) const NOTICE: Duration = Duration::from_secs(1);

pub(super) async fn serve(mut socket: Socket) {
    let client = socket.client.clone();
    client.scanner.replace(Scanner::http2());
    socket.frames = Some(escape::Frames::new());
    if let Err(error) = serve_streams(&client, &mut socket).await {
        match error.reason().filter(|_| error.is_library()) {
            Some(h2::Reason::ENHANCE_YOUR_CALM) => client.refused(Refusal::ResetRate),
            Some(_) => client.refused(Refusal::BadRequest),
            None => {}
        }
    }
    socket.close(b"").await;
}

async fn serve_streams(client: &Rc<Client>, socket: &mut Socket) -> Result<(), h2::Error> {
    let pace = Pace::new(CLIENT_BUFFER / 2);
    let mut timer = Timer::default();
    let mut watch = Watch { client, last_moved: Instant::now(), goaway: None, eviction: None };
    let connection = {
        let mut handshake = Builder::new()
            .max_concurrent_streams(STREAMS)
            .max_pending_accept_reset_streams(STREAMS as usize)
            // Allow twice the limit, so that an oversized request reaches its task, which responds with status 431.
            .max_header_list_size(2 * HEADER_BYTES as u32)
            .initial_window_size(STREAM_WINDOW)
            // The connection window covers all stream windows, so that stalled uploads cannot block other streams.
            .initial_connection_window_size(2 * STREAMS * STREAM_WINDOW)
            .max_send_buffer_size(CLIENT_BUFFER)
            .data_frame_budget(FRAME_BUDGET)
            .handshake(pace.limit(socket));
        poll_fn(|cx| match Pin::new(&mut handshake).poll(cx) {
            Poll::Pending => watch.poll(cx, &mut timer).map(|_| None),
            opened => opened.map(Some),
        })
        .await
    };
    let Some(mut connection) = connection.transpose()? else { return Ok(()) };

    let mut streams = 0;
    poll_fn(|cx| {
        pace.begin_turn();
        loop {
            match connection.poll_accept(cx)? {
                Poll::Ready(Some((request, reply))) => {
                    streams += 1;
                    stream::spawn(client, request, reply);
                    continue;
                }
                Poll::Ready(None) => return Poll::Ready(Ok(())),
                Poll::Pending => {}
            }
            while streams < client.scanner.borrow().processed_streams() {
                streams += 1;
                Exchange::record_unparsed(client, Failure::StreamRejected, b"");
            }
            match ready!(watch.poll(cx, &mut timer)) {
                Step::GoAway => connection.graceful_shutdown(),
                Step::Close => return Poll::Ready(Ok(())),
            }
        }
    })
    .await
}

enum Step {
    GoAway,
    Close,
}

/// Decides when to send GOAWAY and when to close the connection.
struct Watch<'a> {
    client: &'a Client,
    last_moved: Instant,
    /// The time at which GOAWAY was sent.
    goaway: Option<Instant>,
    /// The time at which the connection is closed because the client has exceeded a limit.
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

    /// The time at which to send GOAWAY on an idle connection, or to close the connection if GOAWAY has been sent. PING
    /// frames do not postpone it.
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
        // The connection is still open after GOAWAY. If the end of the last response is still queued, allow the whole
        // idle timeout. Otherwise the client has not acknowledged GOAWAY, so close after `drain_grace` of silence.
        let since = since.max(goaway);
        let silence = since.max(self.last_moved) + client.worker.shared.limits.drain_grace;
        Some(if client.unflushed.get() {
            since + timeouts.idle
        } else {
            silence.min(since + timeouts.idle)
        })
    }
}
