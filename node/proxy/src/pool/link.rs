//! Sends one request on a backend's connection, and classifies the errors that end it.

use std::error::Error;
use std::io::{self, ErrorKind};
use std::rc::Rc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{Either, ready};
use holdfast_common::tls::backend_failure;
use http::{Request, Response};
use hyper::client::conn::TrySendError;

use super::http2::UploadTask;
use super::{Http1, Http2, Key};
use crate::inbound::Inbound;
use crate::request::Upload;

/// An HTTP/1 connection or HTTP/2 stream to a backend, held for the duration of one request.
pub(crate) struct Link {
    pub(super) key: Key,
    pub(super) kind: Kind,
    /// The group's `backend-keep-alive`.
    pub(super) keep_alive: Option<Duration>,
    /// Whether the connection is reused, in which case the request may race with the backend's close.
    pub reused: bool,
    /// The backend's idle timeout, if its response announced one in `Keep-Alive`.
    pub announced_timeout: Option<Duration>,
}

pub(super) enum Kind {
    Http1(Http1),
    Http2 { connection: Rc<Http2>, upload: Option<UploadTask>, _stream: Rc<()> },
}

/// An error that occurred before the response header arrived.
pub(crate) struct Broken {
    pub loss: Loss,
    pub cause: String,
    /// Whether only the request's stream was reset, which leaves its connection usable.
    pub was_reset: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Loss {
    /// The backend has provably not processed the request.
    Unprocessed,
    /// The connection or the stream has ended. The backend may have processed the request.
    Closed,
    /// The backend's machine has stopped acknowledging packets. The backend may have processed the request.
    Silent,
    /// The response violates the protocol.
    Malformed,
}

impl Link {
    pub fn keeps_case(&self) -> bool {
        self.key.2
    }

    /// Records that the request carried connection-based credentials, such as NTLM.
    pub fn set_had_credentials(&mut self) {
        if let Kind::Http1(connection) = &mut self.kind {
            connection.had_credentials = true;
        }
    }

    pub fn send(
        &mut self,
        request: Request<Upload>,
    ) -> impl Future<Output = Result<Response<Inbound>, Broken>> + use<> {
        let (connection, upload) = match &mut self.kind {
            Kind::Http1(connection) => {
                return Either::Left(
                    connection
                        .sender
                        .try_send_request(request)
                        .map(|result| Ok(result.map_err(Broken::of_http1)?.map(Inbound::Http1))),
                );
            }
            Kind::Http2 { connection, upload, .. } => (connection, upload),
        };
        let open = connection.open.get().expect("a link has an open connection");
        Either::Right(match open.send(request) {
            Ok((response, task)) => {
                *upload = task;
                Either::Left(response.map(|result| {
                    let (head, stream) = result.map_err(Broken::of_http2)?.into_parts();
                    let body = Inbound::http2(stream, &head.headers);
                    Ok(Response::from_parts(head, body))
                }))
            }
            Err(error) => {
                let broken = Broken { loss: Loss::Unprocessed, ..Broken::of_http2(error) };
                Either::Right(ready(Err(broken)))
            }
        })
    }
}

impl Broken {
    fn of_http1(error: TrySendError<Request<Upload>>) -> Broken {
        let was_sent = error.message().is_none();
        let error = error.into_error();
        let loss = match error.source().and_then(|cause| cause.downcast_ref()) {
            _ if !was_sent => Loss::Unprocessed,
            _ if error.is_parse() => Loss::Malformed,
            cause => Loss::of_transport(cause),
        };
        // With TLS 1.3, a backend rejects the proxy's certificate only after the handshake.
        let cause = match error.source().and_then(|cause| backend_failure(cause.downcast_ref()?)) {
            Some(cause) => cause.to_owned(),
            None => format!("{:#}", anyhow::Error::from(error)),
        };
        Broken { loss, cause, was_reset: false }
    }

    fn of_http2(error: h2::Error) -> Broken {
        // A GOAWAY error means that the request was not processed, because h2 reports this error only for streams whose
        // ID exceeds the last stream ID in the GOAWAY frame (RFC 9113 section 8.7).
        let is_refused = error.is_go_away() || error.reason() == Some(h2::Reason::REFUSED_STREAM);
        let loss = match error.get_io() {
            _ if error.is_remote() && is_refused => Loss::Unprocessed,
            _ if error.is_library() => Loss::Malformed,
            cause => Loss::of_transport(cause),
        };
        let cause = match error.reason() {
            Some(reason) if error.is_go_away() && error.is_remote() => {
                format!("the backend sent GOAWAY with {reason:?}")
            }
            _ => error.to_string(),
        };
        Broken { loss, cause, was_reset: error.is_reset() }
    }
}

impl Loss {
    fn of_transport(error: Option<&io::Error>) -> Loss {
        match error.map(io::Error::kind) {
            Some(
                ErrorKind::TimedOut | ErrorKind::HostUnreachable | ErrorKind::NetworkUnreachable,
            ) => Loss::Silent,
            _ => Loss::Closed,
        }
    }
}
