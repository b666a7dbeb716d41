//! Checks an SMTP server: its greeting and its reply to `HELO` must be positive.

use super::Connection;
use super::connection::Ending;
use crate::health::failure::{Failure, quote};

/// The maximum number of lines in one reply.
const MAX_LINES: usize = 100;

pub(super) async fn check(connection: &mut Connection) -> Result<(), Failure> {
    connection.ending = Ending::Command(b"QUIT\r\n");
    // Servers treat a client that sends before the end of the greeting as a source of spam.
    expect_positive_reply(connection, "the SMTP greeting").await?;
    connection.send(b"HELO localhost\r\n").await?;
    expect_positive_reply(connection, "the reply to HELO").await
}

/// Receives a reply. All its lines except the last have a hyphen after the code (RFC 5321, section 4.2.1).
async fn expect_positive_reply(connection: &mut Connection, subject: &str) -> Result<(), Failure> {
    for _ in 0..MAX_LINES {
        let line = connection.receive_line().await?;
        match line.as_slice() {
            [b'2', b'0'..=b'9', b'0'..=b'9', b'-', ..] => {}
            [b'2', b'0'..=b'9', b'0'..=b'9', b' ' | b'\r' | b'\n', ..] => return Ok(()),
            _ => return Err(Failure::Backend(format!("{subject} is {}", quote(&line)))),
        }
    }
    Err(Failure::Backend(format!("{subject} has more than {MAX_LINES} lines")))
}
