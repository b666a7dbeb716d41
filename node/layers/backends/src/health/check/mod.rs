//! Runs health checks against one backend. Each type of check has a module of its own.

mod body;
mod checker;
mod connection;
mod dialogue;
mod grpc;
mod hosts;
mod http;
mod icmp;
mod list;
mod mysql;
mod postgresql;
mod promotion;
mod redis;
mod silent_udp;
mod smtp;
mod tcp;
#[cfg(test)]
mod tests;
mod tls;
mod udp;

use holdfast_schema::config::CheckType;

pub use self::checker::{CheckOutcome, Checker, LocalSettings};
pub(super) use self::connection::drive;
use self::connection::{Connection, Dialer, Progress};
pub use self::dialogue::Dialogue;
pub(super) use self::dialogue::Exchange;
pub use self::hosts::Hosts;
pub use self::list::CheckList;
pub use self::tls::{Authority, Identity};
use super::failure::Failure;
use super::target::Target;

/// The user that a database check names if the key `user` is not set.
const DEFAULT_USER: &str = "holdfast";

/// The reason why a check does not send its password, with the remedy.
const UNVERIFIED: &str =
    "the server needs the password itself, which only a verified server receives: set health `ca`";

/// The value of the `User-Agent` header.
const USER_AGENT: &str = "holdfast-health";

async fn exchange(
    target: &Target,
    dialer: &mut Dialer<'_>,
    password: Option<&str>,
    local: &LocalSettings,
) -> Result<(), Failure> {
    let check = &target.health.check;
    let exchanges = target.dialogue.exchanges(check)?;
    match check.kind {
        CheckType::None => Ok(()),
        CheckType::Tcp => tcp::check(dialer.connect().await?, exchanges).await,
        CheckType::Http | CheckType::Https => {
            http::check(dialer.connect().await?, target, &exchanges[0]).await
        }
        CheckType::Udp => udp::check(target.address, &exchanges[0], &local.hosts).await,
        CheckType::Icmp => icmp::check(target.address.ip()).await,
        CheckType::Grpc => grpc::check(dialer.connect().await?, target, password).await,
        CheckType::Redis => redis::check(dialer.connect().await?, check, password).await,
        CheckType::Mysql => mysql::check(dialer.connect().await?, target, password).await,
        CheckType::Postgresql => postgresql::check(dialer, target, password).await,
        CheckType::Smtp => smtp::check(dialer.connect().await?, target).await,
        CheckType::Program => local.programs.run(target).await,
    }
}

/// Whether an abandoned check would still occupy one of the server's limited connection slots. Servers of these types
/// do not notice a disconnect while they delay a reply, so their checks continue after the timeout.
fn keeps_abandoned_slots(kind: CheckType) -> bool {
    matches!(kind, CheckType::Mysql | CheckType::Postgresql)
}

/// The result of a check that has not ended within its timeout.
fn timeout_result(target: &Target, progress: &Progress) -> Result<(), Failure> {
    let (check, millis) = (&target.health.check, target.timeout().as_millis());
    Err(progress.failure(match (check.kind, &progress.unparsed) {
        _ if progress.passes_if_late => return Ok(()),
        (CheckType::Program, _) => format!("the program did not end within {millis} ms"),
        (_, None) => format!("no answer within {millis} ms"),
        (_, Some(start)) => format!("no expected answer within {millis} ms; received {start}"),
    }))
}

fn contains(bytes: &[u8], part: &[u8]) -> bool {
    part.is_empty() || bytes.windows(part.len()).any(|window| window == part)
}

/// The bitwise exclusive or of two digests.
fn xor(left: impl AsRef<[u8]>, right: impl AsRef<[u8]>) -> Vec<u8> {
    left.as_ref().iter().zip(right.as_ref()).map(|(left, right)| left ^ right).collect()
}
