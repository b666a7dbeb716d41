//! Streams a response body to the client, and returns the backend's connection to the pool at its end.

use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use hyper::body::{Body, Frame, SizeHint};

use super::gzip::Compressor;
use super::{Abort, Exchange};
use crate::inbound::{BoxError, Inbound};
use crate::pool::Link;

pub(super) type Item = Option<Result<Frame<Bytes>, BoxError>>;

pub(crate) struct Download {
    content: Content,
    compressor: Option<Box<Compressor>>,
    /// The backend's connection, and whether it may be reused after a complete exchange.
    link: Option<(Link, bool)>,
    exchange: Rc<Exchange>,
}

enum Content {
    Ended,
    Fixed(Bytes),
    Backend(Inbound),
}

impl Download {
    pub(super) fn fixed(body: Bytes, exchange: Rc<Exchange>) -> Download {
        let content = if body.is_empty() { Content::Ended } else { Content::Fixed(body) };
        Download { content, compressor: None, link: None, exchange }
    }

    pub(super) fn from_backend(
        body: Inbound,
        link: Link,
        reusable: bool,
        compressor: Option<Box<Compressor>>,
        exchange: Rc<Exchange>,
    ) -> Download {
        Download {
            content: Content::Backend(body),
            compressor,
            link: Some((link, reusable)),
            exchange,
        }
    }

    /// Whether the whole body has been read. The remaining length is checked too, because an HTTP/2 backend may send
    /// END_STREAM in a later frame.
    pub fn is_delivered(&self) -> bool {
        self.is_end_stream() || self.size_hint().exact() == Some(0)
    }
}

impl Content {
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Item> {
        let (item, ended) = match self {
            Content::Ended => (None, true),
            Content::Fixed(body) => (Some(Ok(Frame::data(std::mem::take(body)))), true),
            Content::Backend(body) => {
                let item = ready!(Pin::new(body).poll_frame(cx));
                let ended =
                    item.as_ref().is_none_or(|frame| frame.as_ref().is_ok_and(Frame::is_trailers));
                (item, ended)
            }
        };
        if ended {
            *self = Content::Ended;
        }
        Poll::Ready(item)
    }

    fn has_ended(&self) -> bool {
        match self {
            Content::Ended => true,
            Content::Fixed(_) => false,
            Content::Backend(body) => body.is_end_stream(),
        }
    }
}

impl Body for Download {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Item> {
        let Download { content, compressor, exchange, .. } = self.get_mut();
        exchange.waits_for_backend.set(true);
        let item = ready!(match compressor {
            Some(compressor) => compressor.poll(cx, |cx| content.poll(cx)),
            None => content.poll(cx),
        });
        exchange.waits_for_backend.set(false);
        match &item {
            Some(Ok(frame)) => exchange.count_sent(frame.data_ref().map_or(0, Bytes::len)),
            Some(Err(_)) if exchange.source.borrow().has_failed => exchange.abort(Abort::Client),
            Some(Err(error)) => exchange.backend_aborted(&error.to_string()),
            None => {}
        }
        Poll::Ready(item)
    }

    fn is_end_stream(&self) -> bool {
        self.compressor
            .as_ref()
            .map_or_else(|| self.content.has_ended(), |compressor| compressor.has_ended())
    }

    fn size_hint(&self) -> SizeHint {
        match &self.content {
            _ if self.compressor.is_some() => SizeHint::default(),
            Content::Ended => SizeHint::with_exact(0),
            Content::Fixed(body) => SizeHint::with_exact(body.len() as u64),
            Content::Backend(body) => body.size_hint(),
        }
    }
}

impl Drop for Download {
    fn drop(&mut self) {
        let client = &self.exchange.client;
        if let Some((link, reusable)) = self.link.take() {
            if reusable && self.content.has_ended() && self.exchange.has_whole_request() {
                client.pool().release(link, self.exchange.last_progress());
            }
            self.exchange.release_backend();
        }
        if self.is_delivered() && !client.is_http2() {
            client.finish_response(Some(self.exchange.clone()));
        }
    }
}
