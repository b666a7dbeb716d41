//! Checks an SMTP server: its greeting and its reply to `EHLO` must be positive.

use super::Connection;
use super::connection::Ending;
use crate::health::failure::{Failure, quote};
use crate::health::target::Target;

/// The maximum number of lines in one reply.
const MAX_LINES: usize = 100;

pub(super) async fn check(connection: &mut Connection, target: &Target) -> Result<(), Failure> {
    connection.ending = Ending::Command(b"QUIT\r\n");
    // Servers treat a client that sends before the end of the greeting as a source of spam.
    let subject = "the SMTP greeting";
    expect_positive(&receive_reply(connection, subject).await?, subject)?;
    introduce(connection).await?;
    if target.health.check.switches_to_tls() {
        let subject = "the reply to STARTTLS";
        connection.send(b"STARTTLS\r\n").await?;
        expect_positive(&receive_reply(connection, subject).await?, subject)?;
        connection.start_tls(target).await?;
        introduce(connection).await?;
    }
    Ok(())
}

/// Sends `EHLO`, because a server that demands STARTTLS may refuse `HELO`. Falls back to `HELO` after a 5xx reply,
/// which a server without extensions sends (RFC 5321, section 3.2).
async fn introduce(connection: &mut Connection) -> Result<(), Failure> {
    let mut subject = "the reply to EHLO";
    connection.send(b"EHLO localhost\r\n").await?;
    let mut reply = receive_reply(connection, subject).await?;
    if reply.starts_with(b"5") {
        subject = "the reply to HELO";
        connection.send(b"HELO localhost\r\n").await?;
        reply = receive_reply(connection, subject).await?;
    }
    expect_positive(&reply, subject)
}

/// Receives a reply, and returns its last line. All other lines have a hyphen after the code (RFC 5321, section 4.2.1).
async fn receive_reply(connection: &mut Connection, subject: &str) -> Result<Vec<u8>, Failure> {
    for _ in 0..MAX_LINES {
        let line = connection.receive_line().await?;
        if !matches!(line.as_slice(), [b'2'..=b'5', b'0'..=b'9', b'0'..=b'9', b'-', ..]) {
            return Ok(line);
        }
    }
    Err(Failure::Backend(format!("{subject} has more than {MAX_LINES} lines")))
}

fn expect_positive(line: &[u8], subject: &str) -> Result<(), Failure> {
    match line {
        [b'2', b'0'..=b'9', b'0'..=b'9', b' ' | b'\r' | b'\n', ..] => Ok(()),
        _ => Err(Failure::Backend(format!("{subject} is {}", quote(line)))),
    }
}
