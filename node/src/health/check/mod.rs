//! Runs one health check against one backend. Each type of check has a module of its own.
//!
//! A check over TCP has two *forms*: one with a PROXY protocol header and one without. For a backend that may expect
//! the header, a check that fails in one form is repeated in the other form.

mod body;
mod connection;
mod grpc;
mod http;
mod icmp;
mod mysql;
mod postgresql;
mod redis;
mod smtp;
mod tcp;
#[cfg(test)]
mod tests;
mod tls;
mod udp;

use holdfast_schema::config::CheckType;

pub use self::connection::Connection;
use self::connection::Dialer;
use super::failure::{Failure, quote};
use super::program::Programs;
use super::proxy::ProxyHeader;
use super::target::Target;

/// The user that a database check names if the key `user` is not set.
const DEFAULT_USER: &str = "holdfast";

/// The value of the `User-Agent` header.
const USER_AGENT: &str = "holdfast-health";

/// The result of a check, together with the connection on which the caller should call [`Connection::close`].
pub struct CheckOutcome {
    /// Whether the backend passed.
    pub result: Result<(), Failure>,
    /// The check's connection, if it is still open.
    pub connection: Option<Connection>,
}

/// The outcome of one form of a check.
struct Attempt {
    outcome: CheckOutcome,
    connected: bool,
    timed_out: bool,
}

/// Checks a backend, and records in `header` which form of the check the backend accepted.
pub async fn check(target: &Target, header: &mut ProxyHeader, programs: &Programs) -> CheckOutcome {
    if target.health.check.kind.protocol().is_some() && target.address.port() == 0 {
        let reason = "the backend has no port and no listener: set health `port`".to_owned();
        return CheckOutcome { result: Err(Failure::Setup(reason)), connection: None };
    }
    let send = header.send();
    let first = attempt(target, send, programs).await;
    if first.outcome.result.is_ok() {
        header.confirm(send);
        return first.outcome;
    }
    // If no connection was established, the header cannot have caused the failure.
    if !first.connected || !header.retries(first.timed_out) {
        return first.outcome;
    }
    // Close the first connection before opening the second, because a check may use only one descriptor at a time.
    let CheckOutcome { result, connection } = first.outcome;
    drop(connection);
    let second = attempt(target, !send, programs).await.outcome;
    match second.result {
        Ok(()) => header.confirm(!send),
        Err(Failure::Backend(_)) => return CheckOutcome { result, ..second },
        Err(Failure::Local(_) | Failure::Setup(_) | Failure::Unverifiable) => {}
    }
    second
}

async fn attempt(target: &Target, send_header: bool, programs: &Programs) -> Attempt {
    let mut dialer = Dialer::new(target, send_header);
    // The future is boxed because it is large, and the task of a backend is idle most of the time.
    let exchange = Box::pin(exchange(target, &mut dialer, programs));
    let timed_result = tokio::time::timeout(target.timeout(), exchange).await;
    let (connected, timed_out) = (dialer.connected, timed_result.is_err());
    let result = timed_result.unwrap_or_else(|_| {
        let received = dialer.connection.as_ref().map_or(&[][..], Connection::unparsed);
        timeout_result(target, received)
    });
    // A connection that timed out is dropped at once instead of being closed cleanly.
    let connection = dialer.connection.filter(|_| !timed_out);
    Attempt { outcome: CheckOutcome { result, connection }, connected, timed_out }
}

async fn exchange(
    target: &Target,
    dialer: &mut Dialer<'_>,
    programs: &Programs,
) -> Result<(), Failure> {
    let check = &target.health.check;
    match check.kind {
        CheckType::None => Ok(()),
        CheckType::Tcp => tcp::check(dialer.connect().await?, check).await,
        CheckType::Http | CheckType::Https => http::check(dialer.connect().await?, target).await,
        CheckType::Udp => udp::check(target.address, check).await,
        CheckType::Icmp => icmp::check(target.address.ip()).await,
        CheckType::Grpc => grpc::check(dialer.connect().await?, target).await,
        CheckType::Redis => redis::check(dialer.connect().await?).await,
        CheckType::Mysql => mysql::check(dialer.connect().await?, check.user.as_deref()).await,
        CheckType::Postgresql => {
            postgresql::check(dialer.connect().await?, check.user.as_deref()).await
        }
        CheckType::Smtp => smtp::check(dialer.connect().await?).await,
        CheckType::Program => programs.run(target).await,
    }
}

/// The result of a check that has not ended within its timeout. `received` is the incomplete reply.
fn timeout_result(target: &Target, received: &[u8]) -> Result<(), Failure> {
    let (check, millis) = (&target.health.check, target.timeout().as_millis());
    Err(Failure::Backend(match check.kind {
        // Many UDP servers do not reply, so the absence of an error is a success.
        CheckType::Udp if check.expected_bytes().is_none() => return Ok(()),
        CheckType::Program => format!("the program did not end within {millis} ms"),
        _ if received.is_empty() => format!("no answer within {millis} ms"),
        _ => format!("no expected answer within {millis} ms; received {}", quote(received)),
    }))
}

/// Whether `bytes` contains `part`.
fn contains(bytes: &[u8], part: &[u8]) -> bool {
    part.is_empty() || bytes.windows(part.len()).any(|window| window == part)
}
