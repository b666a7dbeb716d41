//! Provides one type for the bodies that the proxy receives, from clients and backends and in any HTTP version.

use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use h2::RecvStream;
use http::HeaderMap;
use http::header::CONTENT_LENGTH;
use hyper::body::{Body, Frame, Incoming, SizeHint};

use crate::http2::Receiver;

pub(crate) type BoxError = Box<dyn std::error::Error + Send + Sync>;

pub(crate) enum Inbound {
    Empty,
    Http1(Incoming),
    Http2(Receiver),
}

impl Inbound {
    /// Wraps the body of an HTTP/2 message with these header fields. h2 verifies the body's length.
    pub fn http2(stream: RecvStream, headers: &HeaderMap) -> Inbound {
        if stream.is_end_stream() {
            return Inbound::Empty;
        }
        let length =
            headers.get(CONTENT_LENGTH).and_then(|value| value.to_str().ok()?.parse().ok());
        Inbound::Http2(Receiver::new(stream, length))
    }
}

impl Body for Inbound {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        match self.get_mut() {
            Inbound::Empty => Poll::Ready(None),
            Inbound::Http1(body) => Pin::new(body).poll_frame(cx).map_err(BoxError::from),
            Inbound::Http2(body) => body.poll_frame(cx).map_err(BoxError::from),
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Inbound::Empty => true,
            Inbound::Http1(body) => body.is_end_stream(),
            Inbound::Http2(body) => body.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Inbound::Empty => SizeHint::with_exact(0),
            Inbound::Http1(body) => body.size_hint(),
            Inbound::Http2(body) => {
                body.remaining.map_or_else(SizeHint::default, SizeHint::with_exact)
            }
        }
    }
}
