//! Checks that a TCP server accepts a connection and, optionally, that it replies as expected.

use holdfast_schema::config::HealthCheck;

use super::{Connection, contains};
use crate::backends::health::failure::Failure;

pub(super) async fn check(connection: &mut Connection, check: &HealthCheck) -> Result<(), Failure> {
    let request = check.bytes_to_send();
    if !request.is_empty() {
        connection.send(&request).await?;
    }
    if let Some(expected) = check.expected_bytes() {
        connection.receive(|reply| contains(reply, &expected).then_some(reply.len())).await?;
    }
    Ok(())
}
