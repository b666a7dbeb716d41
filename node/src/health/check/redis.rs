//! Checks a Redis server with `PING`.

use super::Connection;
use crate::health::failure::{Failure, quote};

/// The replies of a working server. The check sends no password, so the server may refuse the command.
const HEALTHY_REPLIES: [&[u8]; 3] = [b"+PONG", b"-NOAUTH", b"-NOPERM"];

pub(super) async fn check(connection: &mut Connection) -> Result<(), Failure> {
    connection.send(b"*1\r\n$4\r\nPING\r\n").await?;
    let reply = connection.receive_line().await?;
    if HEALTHY_REPLIES.iter().any(|healthy| reply.starts_with(healthy)) {
        return Ok(());
    }
    Err(Failure::Backend(format!("the reply to PING is {}", quote(&reply))))
}
