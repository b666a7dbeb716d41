//! Opens an HTTP/2 connection to a backend, and sends requests on it.
//!
//! Many clients share the connection, so it must not fail merely because it has been in use for a long time. The h2
//! crate has cumulative limits on small frames, stream errors, empty frames and stream IDs. The limits on small frames
//! and stream errors are disabled, and empty frames are hidden from h2. When the stream IDs run out, the connection
//! takes no new requests, but its open streams continue.

use std::cell::RefCell;
use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, Waker, ready};

use h2::Reason;
use h2::client::{Builder, ResponseFuture, SendRequest};
use http::Request;
use http::header::CONTENT_LENGTH;
use hyper::body::Body;
use tokio::task::AbortHandle;

use super::Destination;
use super::connect::{self, Unopened};
use crate::http2::{FRAME_BUDGET, Fragment, Pace, Sender, Unsent, WithoutEmptyFrames};
use crate::limits::{BACKEND_BUFFER, HEADER_BYTES, STREAMS};
use crate::request::Upload;

/// An open connection. It closes when this handle and all its streams are dropped.
pub(super) struct Open(RefCell<SendRequest<Fragment>>);

/// The task that sends a request's body. Dropping it ends the task.
pub(super) struct UploadTask(AbortHandle);

impl Drop for UploadTask {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl Open {
    /// Connects and waits for the backend's SETTINGS frame, so that requests never exceed its stream limit.
    pub async fn connect(to: Destination<'_>) -> Result<Open, Unopened> {
        let pace = Pace::new(BACKEND_BUFFER);
        let handshake = Builder::new()
            .enable_push(false)
            .initial_max_send_streams(0)
            .max_header_list_size(HEADER_BYTES as u32)
            .max_send_buffer_size(BACKEND_BUFFER)
            .initial_window_size(BACKEND_BUFFER as u32)
            // The connection window covers all stream windows, so that slow clients cannot block other streams.
            .initial_connection_window_size(2 * STREAMS * BACKEND_BUFFER as u32)
            .data_frame_budget(FRAME_BUDGET)
            // Disable the limit on stream errors. The h2 crate counts a frame that arrives for a cancelled stream as an
            // error. With the limit, one client could close the shared connection by cancelling requests.
            .max_local_error_reset_streams(None)
            .handshake(pace.limit(WithoutEmptyFrames::new(connect::stream(to).await?)));
        let (sender, mut connection) = handshake.await.map_err(Unopened::because)?;
        let mut drive = move |cx: &mut Context<'_>| {
            pace.begin_turn();
            Pin::new(&mut connection).poll(cx)
        };
        poll_fn(|cx| match drive(cx) {
            Poll::Pending if sender.current_max_send_streams() > 0 => Poll::Ready(Ok(())),
            Poll::Pending => Poll::Pending,
            Poll::Ready(_) => Poll::Ready(Err(Unopened::because(
                "the server sent no HTTP/2 settings; check `backend-protocol` and `backend-tls`",
            ))),
        })
        .await?;
        tokio::task::spawn_local(poll_fn(drive));
        Ok(Open(RefCell::new(sender)))
    }

    /// Whether the connection has ended, or the backend has sent GOAWAY.
    pub fn is_closed(&self) -> bool {
        let ready = self.0.borrow_mut().poll_ready(&mut Context::from_waker(Waker::noop()));
        matches!(ready, Poll::Ready(Err(_)))
    }

    /// The number of streams that the connection may carry.
    pub fn max_streams(&self) -> usize {
        self.0.borrow().current_max_send_streams().min(STREAMS as usize)
    }

    /// Starts a request. If this returns an error, the backend has received no part of the request.
    pub fn send(
        &self,
        request: Request<Upload>,
    ) -> Result<(ResponseFuture, Option<UploadTask>), h2::Error> {
        let (mut head, mut body) = request.into_parts();

        if let Some(length) = body.size_hint().exact().filter(|length| *length > 0) {
            head.headers.entry(CONTENT_LENGTH).or_insert_with(|| length.into());
        }
        // Clone the handle, because a handle rejects new requests while an earlier request waits for a free stream.
        let mut handle = self.0.borrow().clone();
        let is_empty = body.is_end_stream();
        let (response, stream) = handle.send_request(Request::from_parts(head, ()), is_empty)?;
        if is_empty {
            return Ok((response, None));
        }
        let mut sender = Sender::new(stream);
        let mut upload = move |cx: &mut Context<'_>| {
            if let Err(Unsent::Body(_)) = ready!(sender.poll_send(cx, &mut body)) {
                sender.reset(Reason::CANCEL);
            }
            Poll::Ready(())
        };
        // Poll the upload once before spawning a task for it, because a short body has often arrived already.
        let is_sent = upload(&mut Context::from_waker(Waker::noop())).is_ready();
        let task = (!is_sent).then(|| tokio::task::spawn_local(poll_fn(upload)).abort_handle());
        Ok((response, task.map(UploadTask)))
    }
}
