//! Checks that a TCP server accepts a connection and, optionally, that it replies as expected.

use super::Connection;
use super::dialogue::Exchange;
use crate::health::failure::{Failure, quote};

pub(super) async fn check(
    connection: &mut Connection,
    exchanges: &[Exchange],
) -> Result<(), Failure> {
    for exchange in exchanges {
        connection.progress().step = exchange.step;
        match perform(connection, exchange).await {
            Err(Failure::Backend(reason)) => return Err(connection.progress().failure(reason)),
            other => other?,
        }
    }
    Ok(())
}

async fn perform(connection: &mut Connection, exchange: &Exchange) -> Result<(), Failure> {
    if !exchange.request.is_empty() {
        connection.send(&exchange.request).await?;
    }
    if !exchange.needs_reply() {
        return Ok(());
    }
    let reply =
        connection.receive(|start| exchange.is_decided_by(start).then_some(start.len())).await?;
    match exchange.mismatch(&reply) {
        Some(mismatch) => {
            Err(Failure::Backend(format!("the reply {mismatch}; received {}", quote(&reply))))
        }
        None => Ok(()),
    }
}
