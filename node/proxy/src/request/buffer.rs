//! Receives a whole request body before a backend is chosen, so that a slow client occupies no backend.

use std::future::poll_fn;
use std::io;
use std::task::Poll;

use bytes::{Bytes, BytesMut};
use tokio::time::timeout_at;

use super::{Exchange, Failure};
use crate::limits::BUFFER_MEMORY;
use crate::spool::Spooled;

/// Reads the body into memory, or into a file if it is long. Returns its length. Trailers are dropped, because a body
/// with a length cannot have any.
pub(super) async fn receive(exchange: &Exchange) -> Result<u64, Failure> {
    let spool = &exchange.client.worker.shared.spool;
    let _receiving = exchange.client.worker.shared.metrics.buffering();
    let no_space = |error: io::Error| {
        exchange.explain(error.to_string());
        spool.warn(&error);
        Failure::BufferFull
    };
    let limit = spool.limit.max(BUFFER_MEMORY as u64);
    let is_lowest = exchange.source.borrow().allows(limit.saturating_add(1));
    let explain = |failure: &Failure| {
        if is_lowest && *failure == Failure::BodyTooLarge {
            no_space(io::Error::other("the body alone is longer than --buffer-limit"));
        }
    };
    exchange.source.borrow_mut().limit_to(limit).inspect_err(explain)?;
    // Copy the fragments, because even a small one keeps a whole read buffer alive.
    let (mut memory, mut file) = (BytesMut::new(), None::<Spooled>);
    while let Some(data) = next(exchange).await.inspect_err(explain)? {
        exchange.count_received(data.len());
        if memory.len() + data.len() <= BUFFER_MEMORY {
            memory.extend_from_slice(&data);
            continue;
        }
        file = Some(spool.append(file, [memory.split().freeze(), data]).await.map_err(no_space)?);
        exchange.touch();
    }
    if file.is_some() {
        file = Some(
            spool
                .append(file, [std::mem::take(&mut memory).freeze(), Bytes::new()])
                .await
                .map_err(no_space)?,
        );
    }
    Ok(exchange.source.borrow_mut().replace_with(memory.freeze(), file))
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
