//! Checks a MySQL or MariaDB server.
//!
//! The server blocks a host after `max_connect_errors` consecutive incomplete handshakes, but does not count a refused
//! login as incomplete. The check therefore completes a login, even if only the greeting decides the result.
//!
//! Without an account, the greeting is enough. The check then attempts a login as `holdfast`, and the server may log
//! each refusal. Checks of a frozen server still leave handshakes incomplete, and only an accepted login resets the
//! server's count. With an account, the server must accept the login and a statement.
//!
//! With `ca`, the check also supports `caching_sha2_password`, `sha256_password` and the methods that receive the
//! password itself. TLS is used if the server offers it, and is required with `starttls`. A server that demands TLS
//! passes without an account, and with an account if the check has `password-file` or `starttls`.

mod login;
mod packet;

use self::login::{Greeting, Login};
use self::packet::{EOF, ERROR, error_code, receive, refusal, send};
use super::connection::Ending;
use super::{Connection, DEFAULT_USER, contains};
use crate::health::failure::Failure;
use crate::health::target::Target;

/// A packet with the command COM_QUIT.
const QUIT: &[u8] = b"\x01\0\0\0\x01";

/// The first byte of the command COM_QUERY.
const QUERY: u8 = 3;

/// The errors with which a server refuses a handshake that it cannot parse.
const MALFORMED: [u16; 2] = [1043, 1156];

/// The errors that mean that the server cannot serve any client: it is out of memory, threads or connection slots, is
/// not ready, is shutting down or is offline.
const FAULTS: [u16; 7] = [1037, 1040, 1041, 1047, 1053, 1135, 3032];

/// The error codes for a wrong password, and for an account that is locked after failed logins.
const DENIED: [u16; 4] = [1045, 1698, 3955, 4150];

/// The error codes for an account that has exceeded a limit, has an expired password or is locked.
const UNUSABLE_ACCOUNT: [u16; 6] = [1203, 1226, 1820, 1862, 3118, 4151];

/// Returns a row if transactions are read-only by default. The variable's name depends on the server's version.
const READ_ONLY_DEFAULT: &str = "SHOW GLOBAL VARIABLES WHERE Value = 'ON' \
                                 AND Variable_name IN ('tx_read_only', 'transaction_read_only')";

/// The maximum number of packets in the reply to a query.
const MAX_REPLY_PACKETS: usize = 8;

pub(super) async fn check(
    connection: &mut Connection,
    target: &Target,
    password: Option<&str>,
) -> Result<(), Failure> {
    let check = &target.health.check;
    let (_, first) = receive(connection).await?;
    connection.progress().understood = true;
    let greeting = Greeting::parse(&first).ok_or_else(|| refusal(connection, &first))?;
    connection.progress().connection_id = greeting.connection_id;
    if check.switches_to_tls() && !greeting.offers_tls {
        // Log in as the default user without a password. This completes the handshake without sending the account's
        // credentials unencrypted.
        let login =
            Login { user: DEFAULT_USER, password: None, tls: false, reveals_password: false };
        login.run(connection, target, &greeting).await?;
        return Err(connection.reject(Failure::backend("the server does not offer TLS")));
    }
    connection.progress().passes_if_late = !check.needs_login();
    let user = check.user.as_deref().unwrap_or(DEFAULT_USER);
    let tls = greeting.offers_tls && (check.switches_to_tls() || password.is_some());
    let reveals_password = tls && target.reveals_password;
    let reply =
        Login { user, password, tls, reveals_password }.run(connection, target, &greeting).await;
    let understood = reply.as_ref().is_ok_and(|reply| !refuses_form(&reply.payload));
    connection.progress().understood = understood;
    let reply = match reply {
        Err(_) if !check.needs_login() && !check.switches_to_tls() => return Ok(()),
        reply => reply?,
    };
    let Some(code) = error_code(&reply.payload) else {
        connection.progress().in_login = false;
        connection.ending = Ending::Command(QUIT);
        return check_session(connection, target).await;
    };
    if !check.needs_login() && !FAULTS.contains(&code) && understood {
        return Ok(());
    }
    let mut reason = packet::describe(connection, &reply.payload);
    reason.extend(reply.obstacle.map(|obstacle| format!("; {obstacle}")));
    // Pause logins after the server denies access, so that it does not lock the account. A login to MariaDB without a
    // password needs no pause, because MariaDB does not count it against the account.
    if DENIED.contains(&code) && (reply.has_password || !greeting.is_mariadb) {
        return Err(connection.reject(Failure::Refused(reason)));
    }
    if DENIED.contains(&code) || UNUSABLE_ACCOUNT.contains(&code) {
        return Err(Failure::Refused(reason));
    }
    Err(Failure::Backend(reason))
}

/// Whether an error reply may be caused by a PROXY header. Checks the error text as well as the code, because MariaDB
/// has no specific code for a refused header.
fn refuses_form(reply: &[u8]) -> bool {
    error_code(reply)
        .is_some_and(|code| MALFORMED.contains(&code) || contains(reply, b"Proxy header"))
}

/// Checks a server that has accepted the login.
async fn check_session(connection: &mut Connection, target: &Target) -> Result<(), Failure> {
    // `DO 1` detects a Galera node outside its cluster's majority. Such a node accepts logins, but refuses all
    // statements except SHOW, SET, and SELECT without a table.
    query(connection, "DO 1").await?;
    let (_, reply) = receive(connection).await?;
    if error_code(&reply).is_some_and(|code| FAULTS.contains(&code)) {
        return Err(refusal(connection, &reply));
    }
    if !target.health.check.writable {
        return Ok(());
    }
    query(connection, "SELECT @@global.read_only, @@global.innodb_read_only").await?;
    // Match a row in which both variables are off. Each value is preceded by its length, and MariaDB 12 reports
    // `read_only` as `OFF` instead of `0`.
    if matches!(receive_row(connection).await?.as_slice(), b"\x010\x010" | b"\x03OFF\x010") {
        query(connection, READ_ONLY_DEFAULT).await?;
        if receive_row(connection).await?.is_empty() {
            return Ok(());
        }
    }
    Err(Failure::Standby)
}

async fn query(connection: &mut Connection, statement: &str) -> Result<(), Failure> {
    send(connection, 0, &[&[QUERY], statement.as_bytes()].concat()).await
}

/// Receives a result set and returns its last row, or an empty vector if it has no rows. The server sends one EOF
/// packet after the columns and a second after the rows.
async fn receive_row(connection: &mut Connection) -> Result<Vec<u8>, Failure> {
    let (mut previous, mut has_columns) = (Vec::new(), false);
    for _ in 0..MAX_REPLY_PACKETS {
        let (_, payload) = receive(connection).await?;
        match payload.first() {
            Some(&ERROR) => return Err(refusal(connection, &payload)),
            Some(&EOF) if has_columns => return Ok(previous),
            Some(&EOF) => (previous, has_columns) = (Vec::new(), true),
            _ => previous = payload,
        }
    }
    Err(Failure::backend("the MySQL result did not end"))
}
