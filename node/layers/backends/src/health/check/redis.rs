//! Checks a Redis server with `PING`.

use holdfast_schema::config::HealthCheck;

use super::Connection;
use crate::health::failure::Failure;

/// A command that the server treats as a write, but that changes nothing, whether or not the key exists.
const EMPTY_WRITE: [&str; 4] = ["SETRANGE", "holdfast:check", "0", ""];

/// The replies that refuse an unauthorised client. Redis sends them even while it is loading, so they reveal nothing
/// about its health.
const UNAUTHORISED: [&[u8]; 2] = [b"-NOAUTH", b"-NOPERM"];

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
    expect(connection, "PING", &reply, b"+PONG")?;
    if check.writable {
        let reply = call(connection, &EMPTY_WRITE).await?;
        expect(connection, "a write", &reply, b":")?;
    }
    Ok(())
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
    Err(Failure::Backend(format!("the reply to {command} is {shown}")))
}
