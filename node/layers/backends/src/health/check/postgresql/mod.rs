//! Checks a PostgreSQL server. The check needs no password to detect a server that is starting up or shutting down,
//! because the server reports those states before authentication. Only after the login does the server report that all
//! unreserved connection slots are taken.
//!
//! A check without a password passes if the server requests a password or rejects `user`. With `ca`, the check also
//! supports the methods `password`, LDAP and PAM. The password is not normalised with SASLprep. TLS is used if the
//! server offers it and admits the user with it, and is required with `starttls`. A server that demands TLS passes
//! without an account, and with an account if the check has `password-file` or `starttls`.

mod scram;

use md5::{Digest, Md5};

use self::scram::Scram;
use super::connection::Ending;
use super::{Connection, DEFAULT_USER, Dialer, UNVERIFIED};
use crate::health::failure::Failure;
use crate::health::target::Target;

/// Protocol version 3.0.
const VERSION: [u8; 4] = [0, 3, 0, 0];

/// PostgreSQL's `SSLRequest` message.
const TLS_REQUEST: [u8; 8] = [0, 0, 0, 8, 0x04, 0xd2, 0x16, 0x2f];

/// PostgreSQL's `Terminate` message.
const TERMINATE: &[u8] = b"X\0\0\0\x04";

/// The length of a message's type and length.
const HEADER_LEN: usize = 5;

/// The maximum number of messages that the director receives during a login, or in reply to a query.
const MAX_MESSAGES: usize = 100;

/// The classes of SQLSTATE codes that show a fault of the server: insufficient resources, operator intervention, system
/// error and internal error. Other errors concern the check's user or database.
const FAULT_CLASSES: [&str; 4] = ["53", "57", "58", "XX"];

/// The SQLSTATE class (the first two characters of an error code) that indicates a refused login.
const DENIED_CLASS: &str = "28";

/// The code for a user that may not connect to the database.
const NO_PRIVILEGE: &str = "42501";

/// The code for a message that the server cannot parse.
const PROTOCOL_VIOLATION: &str = "08P01";

/// The subtype codes of PostgreSQL's `Authentication` message.
const ACCEPTED: u8 = 0;
const CLEARTEXT: u8 = 3;
const MD5: u8 = 5;
const SASL: u8 = 10;
const SASL_CONTINUE: u8 = 11;
const SASL_FINAL: u8 = 12;

pub(super) async fn check(
    dialer: &mut Dialer<'_>,
    target: &Target,
    password: Option<&str>,
) -> Result<(), Failure> {
    let (connection, requires_tls) =
        (dialer.connect().await?, target.health.check.switches_to_tls());
    let has_tls = (requires_tls || password.is_some()) && negotiate_tls(connection, target).await?;
    let result = log_in(connection, target, password).await;
    let is_refused = matches!(result, Err(Failure::Refused(_)));
    // Retry without TLS, because `pg_hba.conf` may admit the user only on unencrypted connections. Do not retry if the
    // server has requested a password, because it has then admitted the user.
    let was_admitted = connection.hides_replies || connection.progress().in_login;
    if is_refused && has_tls && !requires_tls && !was_admitted {
        dialer.connection = None;
        return log_in(dialer.connect().await?, target, password).await;
    }
    result
}

async fn log_in(
    connection: &mut Connection,
    target: &Target,
    password: Option<&str>,
) -> Result<(), Failure> {
    let check = &target.health.check;
    let user = check.user.as_deref().unwrap_or(DEFAULT_USER);
    let database = check.database.as_deref().unwrap_or("postgres");
    let parameters = format!("user\0{user}\0database\0{database}\0\0");
    let length = (8 + parameters.len() as u32).to_be_bytes();
    connection.send(&[&length[..], &VERSION, parameters.as_bytes()].concat()).await?;
    let scram = Scram::new();
    for _ in 0..MAX_MESSAGES {
        let message = connection.receive(message_length).await?;
        match split(&message) {
            (b'R', [0, 0, 0, ACCEPTED, ..]) => connection.progress().in_login = false,
            (b'R', [0, 0, 0, SASL_FINAL, ..]) | (b'S' | b'K' | b'N', _) => {}
            (b'R', [0, 0, 0, request, data @ ..]) => {
                connection.progress().understood = true;
                connection.progress().in_login = true;
                let Some(password) = password else {
                    // Without a password, end the check here. The server logs no error for a client that disconnects at
                    // this point.
                    let reason = "the server requests a password: set health `password-file`";
                    return if check.writable {
                        Err(Failure::Refused(reason.to_owned()))
                    } else {
                        Ok(())
                    };
                };
                if *request == CLEARTEXT && !target.reveals_password {
                    return Err(Failure::Refused(UNVERIFIED.to_owned()));
                }
                let proof = proof(*request, data, user, password, &scram).await?;
                connection.hides_replies = true;
                send(connection, b'p', &proof).await?;
            }
            (b'Z', _) => {
                connection.progress().understood = true;
                connection.ending = Ending::Command(TERMINATE);
                return if check.writable { check_writable(connection).await } else { Ok(()) };
            }
            _ => return refused_login(connection, &message, check.needs_login()),
        }
    }
    Err(Failure::backend("the PostgreSQL login did not end"))
}

/// Switches to TLS if the server offers it. Returns whether TLS is now in use.
async fn negotiate_tls(connection: &mut Connection, target: &Target) -> Result<bool, Failure> {
    connection.send(&TLS_REQUEST).await?;
    let length = |bytes: &[u8]| match bytes {
        [b'S' | b'N'] => Some(1),
        _ => message_length(bytes),
    };
    match connection.receive(length).await?.as_slice() {
        b"S" => connection.start_tls(target).await.map(|()| true),
        b"N" if target.health.check.switches_to_tls() => {
            Err(Failure::backend("the server does not offer TLS"))
        }
        b"N" => Ok(false),
        other => Err(Failure::Backend(describe(connection, other))),
    }
}

/// The reply to an authentication request.
async fn proof(
    request: u8,
    data: &[u8],
    user: &str,
    password: &str,
    scram: &Scram,
) -> Result<Vec<u8>, Failure> {
    let md5 = |first: &str, second: &[u8]| {
        let digest = Md5::new().chain_update(first).chain_update(second).finalize();
        format!("{:032x}", u128::from_be_bytes(digest.into()))
    };
    match request {
        CLEARTEXT => Ok(format!("{password}\0").into()),
        MD5 => Ok(format!("md5{}\0", md5(&md5(password, user.as_bytes()), data)).into()),
        SASL => Ok(scram.first_message()),
        SASL_CONTINUE => scram.final_message(data, password).await,
        _ => Err(Failure::Refused(
            "the check does not support the user's authentication method".into(),
        )),
    }
}

/// The result of a check whose login ended with an error or an unexpected message.
fn refused_login(
    connection: &Connection,
    message: &[u8],
    needs_login: bool,
) -> Result<(), Failure> {
    let reason = describe(connection, message);
    let Some((code, _)) = parse_error(message) else { return Err(Failure::Backend(reason)) };
    let (is_denied, sent_password) = (code.starts_with(DENIED_CLASS), connection.hides_replies);
    connection.progress().understood |= code != PROTOCOL_VIOLATION;
    if is_denied && sent_password {
        Err(connection.reject(Failure::Refused(reason)))
    } else if needs_login && (is_denied || code == NO_PRIVILEGE) {
        Err(Failure::Refused(reason))
    } else if needs_login || FAULT_CLASSES.iter().any(|class| code.starts_with(class)) {
        Err(Failure::Backend(reason))
    } else {
        Ok(())
    }
}

/// Finds out whether the server is a standby. A primary with `default_transaction_read_only` counts as one.
async fn check_writable(connection: &mut Connection) -> Result<(), Failure> {
    send(connection, b'Q', b"SHOW transaction_read_only\0").await?;
    for _ in 0..MAX_MESSAGES {
        let message = connection.receive(message_length).await?;
        match split(&message) {
            (b'T' | b'S' | b'N', _) => {}
            (b'D', row) if row.ends_with(b"off") => return Ok(()),
            (b'D', _) => return Err(Failure::Standby),
            _ => return Err(Failure::Backend(describe(connection, &message))),
        }
    }
    Err(Failure::backend("the PostgreSQL result did not end"))
}

async fn send(connection: &mut Connection, kind: u8, body: &[u8]) -> Result<(), Failure> {
    connection.send(&[&[kind][..], &(4 + body.len() as u32).to_be_bytes(), body].concat()).await
}

/// The length of the first message. If the bytes cannot begin a message, all of them are returned at once.
fn message_length(bytes: &[u8]) -> Option<usize> {
    match *bytes.first_chunk::<HEADER_LEN>()? {
        [b'A'..=b'Z', 0, 0, high, low] => Some(1 + usize::from(u16::from_be_bytes([high, low]))),
        _ => Some(bytes.len()),
    }
}

/// The type and the body of a message. The type is 0 if the bytes are not a message.
fn split(message: &[u8]) -> (u8, &[u8]) {
    match message {
        [kind, 0, 0, _, _, body @ ..] => (*kind, body),
        _ => (0, &[]),
    }
}

/// The SQLSTATE code and the text of an error message.
fn parse_error(message: &[u8]) -> Option<(&str, &[u8])> {
    let (b'E', fields) = split(message) else { return None };
    let field = |tag| fields.split(|byte| *byte == 0).find_map(|field| field.strip_prefix(&[tag]));
    let is_code = |code: &&[u8]| {
        code.len() == 5 && code.iter().all(|c| c.is_ascii_digit() || c.is_ascii_uppercase())
    };
    Some((str::from_utf8(field(b'C').filter(is_code)?).ok()?, field(b'M')?))
}

/// Describes an error or an unexpected message.
fn describe(connection: &Connection, message: &[u8]) -> String {
    let Some((code, text)) = parse_error(message) else {
        return format!("not a PostgreSQL reply: {}", connection.quote(message));
    };
    let meaning = match code {
        "28000" | "28P01" => Some("the login was refused"),
        "3D000" => Some("the database does not exist"),
        "42501" => Some("the user may not connect to the database"),
        "53300" => Some("too many connections"),
        "55000" => Some("the database does not accept connections"),
        "57P01" | "57P02" | "57P03" => Some("the server is starting up or shutting down"),
        _ => None,
    };
    format!("PostgreSQL error {code}: {}", connection.quote_or(text, meaning))
}
