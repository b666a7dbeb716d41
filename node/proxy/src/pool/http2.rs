//! Opens an HTTP/2 connection to a backend, and runs its tasks.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::pin::Pin;
use std::rc::{Rc, Weak};
use std::task::{Context, Poll, Waker, ready};

use hyper::client::conn::http2::{Builder, Connection, SendRequest};
use pin_project_lite::pin_project;
use tokio::task::AbortHandle;

use super::Destination;
use super::connect::{self, Io, Unopened};
use crate::limits::{BACKEND_BUFFER, HEADER_BYTES, STREAMS};
use crate::request::Upload;

/// The task in which hyper sends a request body, once it has started one.
///
/// While that task waits for the backend's window, it does not poll the body and cannot notice a cancellation. Aborting
/// the task resets its stream.
pub(crate) type UploadTask = Cell<Option<AbortHandle>>;

thread_local! {
    /// hyper polls a body once, and then immediately starts its task unless the body has ended and was dropped.
    static NEXT_TASK: Cell<Weak<UploadTask>> = const { Cell::new(Weak::new()) };
}

/// Stores the next task of a backend connection in `task`. A body calls this when it is first polled.
pub(crate) fn claim_next_task(task: &Rc<UploadTask>) {
    NEXT_TASK.set(Rc::downgrade(task));
}

/// An open connection.
pub(super) struct Open {
    pub sender: SendRequest<Upload>,
    /// `None` after the connection has ended.
    connection: Rc<RefCell<Option<Connection<Io, Upload, Executor>>>>,
}

impl Open {
    /// Connects and waits for the backend's settings, so that no request is admitted beyond its limit of streams.
    pub async fn connect(to: Destination<'_>) -> Result<Open, Unopened> {
        let executor = Executor::default();
        let opener = executor.opener.clone();
        let mut builder = Builder::new(executor);
        builder
            .initial_max_send_streams(0)
            .max_header_list_size(HEADER_BYTES as u32)
            .max_send_buf_size(BACKEND_BUFFER)
            .initial_stream_window_size(BACKEND_BUFFER as u32)
            // Every stream can fill its window, so that slow clients cannot block the others.
            .initial_connection_window_size(2 * STREAMS * BACKEND_BUFFER as u32);
        let handshake = builder.handshake(connect::stream(to).await?);
        let (sender, connection) = handshake.await.map_err(Unopened::because)?;
        let open = Open { sender, connection: Rc::new(RefCell::new(Some(connection))) };
        let connection = open.connection.clone();
        let dispatcher = poll_fn(move |cx| {
            let mut connection = connection.borrow_mut();
            if let Some(running) = connection.as_mut() {
                let _ = ready!(Pin::new(running).poll(cx));
            }
            *connection = None;
            Poll::Ready(())
        });
        tokio::task::spawn_local(Task { future: dispatcher, opener: opener.clone() });
        poll_fn(|cx| {
            if open.sender.is_closed() {
                let cause = "the server sent no HTTP/2 settings; check `backend-protocol` and `backend-tls`";
                return Poll::Ready(Err(Unopened::because(cause)));
            }
            if open.max_streams() > 0 {
                return Poll::Ready(Ok(()));
            }
            opener.set(Some(cx.waker().clone()));
            Poll::Pending
        })
        .await?;
        Ok(open)
    }

    /// The number of streams that the connection may carry.
    pub fn max_streams(&self) -> usize {
        let connection = self.connection.borrow();
        connection.as_ref().map_or(0, Connection::current_max_send_streams).min(STREAMS as usize)
    }
}

#[derive(Clone, Default)]
struct Executor {
    /// The request that waits for the backend's settings. hyper does not report their arrival.
    opener: Rc<Cell<Option<Waker>>>,
}

impl<F: Future<Output = ()> + 'static> hyper::rt::Executor<F> for Executor {
    fn execute(&self, future: F) {
        let task = tokio::task::spawn_local(Task { future, opener: self.opener.clone() });
        if let Some(claimed) = NEXT_TASK.take().upgrade() {
            claimed.set(Some(task.abort_handle()));
        }
    }
}

pin_project! {
    struct Task<F> {
        #[pin]
        future: F,
        opener: Rc<Cell<Option<Waker>>>,
    }
}

impl<F: Future<Output = ()>> Future for Task<F> {
    type Output = ();

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        let this = self.project();
        if let Some(opener) = this.opener.take() {
            opener.wake();
        }
        this.future.poll(cx)
    }
}
