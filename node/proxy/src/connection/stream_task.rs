//! Runs each HTTP/2 stream of a client in a task, which lasts until the response is written and ends if it stalls.
//!
//! A response body can do neither by itself. hyper does not poll it while the client's window is closed, and drops it
//! while its last bytes are still queued.

use std::cell::Cell;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};

use pin_project_lite::pin_project;
use tokio::time::Instant;

use super::http2::NOTICE;
use crate::metrics::Refusal;
use crate::request::Exchange;
use crate::timer::Timer;

#[derive(Clone, Default)]
pub(super) struct StreamExecutor {
    /// The request for which hyper has just called the service, and whose task it starts next.
    pub newest: Rc<Cell<Option<Rc<Exchange>>>>,
}

impl<F: Future<Output = ()> + 'static> hyper::rt::Executor<F> for StreamExecutor {
    fn execute(&self, stream: F) {
        let (stream, exchange) = (Some(stream), self.newest.take());
        tokio::task::spawn_local(StreamTask {
            stream,
            exchange,
            timer: Timer::default(),
            reset_at: None,
        });
    }
}

pin_project! {
    struct StreamTask<F> {
        #[pin]
        stream: Option<F>,
        exchange: Option<Rc<Exchange>>,
        timer: Timer,
        reset_at: Option<Instant>,
    }
}

impl<F: Future<Output = ()>> Future for StreamTask<F> {
    type Output = ();

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        let mut this = self.project();
        if let Some(exchange) = this.exchange.as_ref() {
            exchange.track_queued_data(cx.waker());
        }
        if this.stream.as_mut().as_pin_mut().is_some_and(|stream| stream.poll(cx).is_ready()) {
            this.stream.set(None);
        }
        if this.stream.is_none()
            && !this.exchange.as_ref().is_some_and(|exchange| exchange.has_queued_data())
        {
            return Poll::Ready(());
        }
        let Some(exchange) = this.exchange.as_ref().filter(|exchange| exchange.is_answered())
        else {
            return Poll::Pending;
        };
        let Some(reset_at) = *this.reset_at else {
            ready!(this.timer.poll_until(cx, exchange.idle_deadline()));
            exchange.client.refused(Refusal::Stalled);
            this.stream.set(None);
            *this.reset_at = Some(Instant::now());
            cx.waker().wake_by_ref();
            return Poll::Pending;
        };
        // Only the end of the connection frees the data of a stream that can no longer be reset.
        ready!(this.timer.poll_until(cx, reset_at + NOTICE));
        exchange.client.evict();
        Poll::Ready(())
    }
}
