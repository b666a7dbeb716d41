//! Receives a whole request body before a backend is chosen. A slow client then occupies no backend, and a server that
//! cannot read chunks receives the body's length.
//!
//! With `request-body = "buffered"`, a body that announces more than 1 MiB is still streamed, so that the server sees a
//! large upload at once and can refuse or resume it. Trailers of a buffered body are dropped.

use std::future::poll_fn;
use std::task::Poll;

use bytes::{Bytes, BytesMut};
use holdfast_schema::config::RequestBody;
use http::HeaderMap;
use http::header::TRAILER;
use tokio::time::timeout_at;

use super::validate::Valid;
use super::{Exchange, Failure, headers};
use crate::limits::{BUFFER_MEMORY, BUFFERED_LENGTH};
use crate::routing::{Rule, Target};

/// Whether to buffer a request's body.
#[inline]
pub(super) fn is_wanted(
    rule: &Rule,
    target: &Target,
    fields: &HeaderMap,
    valid: &Valid,
    exchange: &Exchange,
) -> bool {
    if exchange.has_whole_request() {
        return false;
    }
    let is_wanted = match (rule.request_body, exchange.source.borrow().length()) {
        (Some(RequestBody::Streamed), _) | (None, Some(_)) => false,
        // A client announces trailers only to a server that reads chunks.
        (None, None) => target.has_http1() && !fields.contains_key(TRAILER),
        (Some(RequestBody::Buffered), None) => true,
        // The server may resume a long upload, and may refuse one that the client has not begun.
        (Some(RequestBody::Buffered), Some(length)) => {
            length <= BUFFERED_LENGTH && !valid.awaits_continue
        }
    };
    // Calls and upgrades exchange data in both directions before the body ends.
    is_wanted && valid.upgrade.is_none() && !headers::is_grpc(fields)
}

/// Reads the body into memory, or into a file if it is long, and returns its length. Trailers are dropped, because a body
/// with a length cannot have any.
///
/// Returns `None` if the space runs out. The backend then receives the rest as it arrives.
pub(super) async fn receive(exchange: &Exchange) -> Result<Option<u64>, Failure> {
    let shared = &exchange.client.worker.shared;
    let _receiving = shared.metrics.buffering();
    // Copy the fragments, because even a small one keeps a whole read buffer alive.
    let mut memory = BytesMut::new();
    let mut file = None;
    while let Some(data) = next(exchange).await? {
        exchange.count_received(data.len());
        memory.extend_from_slice(&data);
        if memory.len() <= BUFFER_MEMORY {
            continue;
        }
        let data = memory.split().freeze();
        let result;
        (file, result) = shared.spool.append(file, data.clone()).await;
        exchange.touch();
        if let Err(error) = result {
            shared.spool.warn(&error);
            return Ok(exchange.source.borrow_mut().begin_with(file, data));
        }
    }
    Ok(exchange.source.borrow_mut().begin_with(file, memory.freeze()))
}

async fn next(exchange: &Exchange) -> Result<Option<Bytes>, Failure> {
    let frame = poll_fn(|cx| -> Poll<_> { exchange.source.borrow_mut().poll_frame(cx) });
    match timeout_at(exchange.idle_deadline(), frame).await.map_err(|_| Failure::BodyTimeout)? {
        Some(Ok(frame)) => Ok(frame.into_data().ok()),
        Some(Err(())) if exchange.source.borrow().exceeds_limit() => Err(Failure::BodyTooLarge),
        Some(Err(())) => Err(Failure::BadBody),
        None => Ok(None),
    }
}
