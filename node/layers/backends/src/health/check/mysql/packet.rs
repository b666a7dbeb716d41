//! Sends and receives the packets of MySQL's protocol, and describes its errors.

use crate::health::check::Connection;
use crate::health::failure::Failure;

/// The length of a packet's header, which holds the payload's length and a sequence number.
const HEADER_LEN: usize = 4;

/// `OK`, `EOF` and `ERROR` are packet types, found in the first byte of the payload.
pub(super) const OK: u8 = 0;
pub(super) const EOF: u8 = 0xfe;
pub(super) const ERROR: u8 = 0xff;

pub(super) async fn send(
    connection: &mut Connection,
    sequence: u8,
    payload: &[u8],
) -> Result<(), Failure> {
    let [low, middle, high, _] = (payload.len() as u32).to_le_bytes();
    connection.send(&[&[low, middle, high, sequence], payload].concat()).await
}

/// Receives a packet. Returns the sequence number to use in the reply, and the packet's payload.
pub(super) async fn receive(connection: &mut Connection) -> Result<(u8, Vec<u8>), Failure> {
    match connection.receive(packet_length).await?.as_slice() {
        [_, _, 0, sequence, payload @ ..] => Ok((sequence.wrapping_add(1), payload.to_vec())),
        other => Err(Failure::Backend(unexpected(connection, other))),
    }
}

/// The length of the first packet. If the header announces 64 KiB or more, returns `bytes.len()` so that the caller
/// stops reading. No check expects such a large packet.
fn packet_length(bytes: &[u8]) -> Option<usize> {
    match *bytes.first_chunk::<HEADER_LEN>()? {
        [low, middle, 0, _] => Some(HEADER_LEN + usize::from(u16::from_le_bytes([low, middle]))),
        _ => Some(bytes.len()),
    }
}

pub(super) fn error_code(payload: &[u8]) -> Option<u16> {
    Some(u16::from_le_bytes(*payload.strip_prefix(&[ERROR])?.first_chunk()?))
}

/// The failure for an error packet or an unexpected packet.
pub(super) fn refusal(connection: &Connection, payload: &[u8]) -> Failure {
    Failure::Backend(describe(connection, payload))
}

/// Describes an error packet or an unexpected packet.
pub(super) fn describe(connection: &Connection, payload: &[u8]) -> String {
    let Some((code, rest)) = error_code(payload).zip(payload.get(3..)) else {
        return unexpected(connection, payload);
    };
    // The text may be preceded by `#` and a five-character SQLSTATE.
    let text = rest.strip_prefix(b"#").and_then(|rest| rest.get(5..)).unwrap_or(rest);
    format!("MySQL error {code}: {}", connection.quote_or(text, meaning(code)))
}

fn unexpected(connection: &Connection, bytes: &[u8]) -> String {
    format!("not a MySQL reply: {}", connection.quote(bytes))
}

fn meaning(code: u16) -> Option<&'static str> {
    Some(match code {
        1040 => "too many connections",
        1045 | 1698 => "access denied",
        1047 => "the server is not ready for statements",
        1053 => "the server is shutting down",
        1130 => "the server does not accept this host or its PROXY header",
        1203 | 1226 => "the account has exceeded a limit",
        1820 | 1862 => "the password has expired",
        3032 => "the server is in offline mode",
        3118 | 3955 | 4150 | 4151 => "the account is locked",
        3159 => "the server requires TLS",
        _ => return None,
    })
}
