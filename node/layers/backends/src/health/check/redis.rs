//! Checks a Redis server with `PING`.
//!
//! The reply must be `PONG`, so a server fails while it is loading its data, or if it has lost its primary and serves
//! no stale data. Without a password, `NOAUTH` and `NOPERM` also pass, and `holdfast status` then warns. A check with a
//! password logs in with `AUTH`.

use holdfast_schema::config::HealthCheck;

use super::Connection;
use crate::health::failure::Failure;

/// A command that the server treats as a write, but that changes nothing, whether or not the key exists.
const EMPTY_WRITE: [&str; 4] = ["SETRANGE", "holdfast:check", "0", ""];

/// The replies that refuse an unauthorised client. Redis sends them even while it is loading, so they reveal nothing
/// about its health.
const UNAUTHORISED: [&[u8]; 2] = [b"-NOAUTH", b"-NOPERM"];

/// The replies to `AUTH` that concern the password, and not the server's health.
const WRONG_PASSWORD: [&[u8]; 3] = [b"-WRONGPASS", b"-ERR invalid password", b"-ERR AUTH"];

/// The replies of a replica to a write, and to any command while it has no primary and serves no stale data.
const REPLICA: [&[u8]; 2] = [b"-READONLY", b"-MASTERDOWN"];

/// The maximum number of lines in the reply to `HELLO`.
const MAX_HELLO_LINES: usize = 1_000;

/// The error prefixes that are safe to show after the password was sent. Other errors are hidden, because they may
/// repeat the password.
const KNOWN_ERRORS: [&str; 15] = [
    "-BUSY",
    "-CLUSTERDOWN",
    "-DENIED",
    "-ERR AUTH <password> called without any password configured",
    "-ERR invalid password",
    "-ERR max number of clients",
    "-ERR unknown command",
    "-LOADING",
    "-MASTERDOWN",
    "-MISCONF",
    "-NOPERM",
    "-NOREPLICAS",
    "-OOM",
    "-READONLY",
    "-WRONGPASS",
];

pub(super) async fn check(
    connection: &mut Connection,
    check: &HealthCheck,
    password: Option<&str>,
) -> Result<(), Failure> {
    if let Some(password) = password {
        connection.hides_replies = true;
        let words = [Some("AUTH"), check.user.as_deref(), Some(password)];
        let reply = call(connection, &words.into_iter().flatten().collect::<Vec<_>>()).await?;
        expect(connection, "AUTH", &reply, b"+OK")?;
    }
    let reply = call(connection, &["PING"]).await?;
    if !check.needs_login() && UNAUTHORISED.iter().any(|error| reply.starts_with(error)) {
        connection.progress().warning = Some(
            "the server demands a login, so the check cannot detect that it is loading: set health `password-file`",
        );
        return Ok(());
    }
    let is_replica = |reply: &[u8]| REPLICA.iter().any(|error| reply.starts_with(error));
    if !check.writable || !is_replica(&reply) {
        expect(connection, "PING", &reply, b"+PONG")?;
    }
    if !check.writable {
        return Ok(());
    }
    let reply = call(connection, &EMPTY_WRITE).await?;
    if !is_replica(&reply) {
        expect(connection, "a write", &reply, b":")?;
    }
    let id = connection_id(connection).await;
    connection.progress().connection_id = id;
    if is_replica(&reply) { Err(Failure::Standby) } else { Ok(()) }
}

/// Reads the connection's ID from the reply to `HELLO`, which needs no permission. Servers before Redis 6 have none.
async fn connection_id(connection: &mut Connection) -> Option<u64> {
    let number = |line: &[u8], kind: &[u8]| {
        str::from_utf8(line.strip_prefix(kind)?).ok()?.trim_end().parse::<u64>().ok()
    };
    let mut remaining = number(&call(connection, &["HELLO", "2"]).await.ok()?, b"*")?;
    let mut previous = Vec::new();
    for _ in 0..MAX_HELLO_LINES {
        if remaining == 0 {
            break;
        }
        let line = connection.receive_line().await.ok()?;
        if previous == b"id\r\n" {
            return number(&line, b":");
        }
        // A string has two lines, of which the first holds its length.
        remaining -= u64::from(!line.starts_with(b"$"));
        previous = line;
    }
    None
}

/// Sends a command, and returns the first line of the reply.
async fn call(connection: &mut Connection, words: &[&str]) -> Result<Vec<u8>, Failure> {
    let mut command = format!("*{}\r\n", words.len());
    command.extend(words.iter().map(|word| format!("${}\r\n{word}\r\n", word.len())));
    connection.send(command.as_bytes()).await?;
    connection.receive_line().await
}

fn expect(
    connection: &Connection,
    command: &str,
    reply: &[u8],
    start: &[u8],
) -> Result<(), Failure> {
    if reply.starts_with(start) {
        return Ok(());
    }
    let known = KNOWN_ERRORS.into_iter().find(|error| reply.starts_with(error.as_bytes()));
    let shown = connection.quote_or(reply, known);
    let reason = format!("the reply to {command} is {shown}");
    let is_refused =
        UNAUTHORISED.iter().chain(&WRONG_PASSWORD).any(|error| reply.starts_with(error));
    Err(if is_refused { Failure::Refused(reason) } else { Failure::Backend(reason) })
}
