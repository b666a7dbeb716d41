//! Checks a MySQL or MariaDB server.
//!
//! The server blocks a host after `max_connect_errors` consecutive incomplete handshakes, but does not count a refused
//! login as incomplete. The check therefore always completes a login, even if only the greeting decides the result.

use super::connection::Ending;
use super::{Connection, DEFAULT_USER};
use crate::health::failure::{Failure, quote};

/// The length of a packet's header, which holds the payload's length and a sequence number.
const HEADER_LEN: usize = 4;

/// The first byte of a payload: a greeting of protocol version 10, a success, or an error.
const GREETING: u8 = 10;
const OK: u8 = 0;
const ERROR: u8 = 0xff;

/// The capabilities LONG_PASSWORD, PROTOCOL_41, SECURE_CONNECTION and PLUGIN_AUTH.
const CAPABILITIES: u32 = 0x1 | 0x200 | 0x8000 | 0x8_0000;

/// The collation `utf8_general_ci`.
const COLLATION: u8 = 33;

/// The maximum number of packets that the director sends during a login.
const MAX_LOGIN_PACKETS: usize = 4;

/// A packet with the command COM_QUIT.
const QUIT: &[u8] = b"\x01\0\0\0\x01";

pub(super) async fn check(connection: &mut Connection, user: Option<&str>) -> Result<(), Failure> {
    let greeting = connection.receive(packet_length).await?;
    if !matches!(greeting.as_slice(), [_, _, 0, 0, GREETING, ..]) {
        return Err(refusal(&greeting));
    }
    let login = log_in(connection, user.unwrap_or(DEFAULT_USER)).await;
    if user.is_some() { login } else { Ok(()) }
}

/// Logs in without a password.
async fn log_in(connection: &mut Connection, user: &str) -> Result<(), Failure> {
    let max_packet_bytes = 1u32 << 16;
    let mut payload = [CAPABILITIES.to_le_bytes(), max_packet_bytes.to_le_bytes()].concat();
    payload.push(COLLATION);
    payload.extend([0; 23]);
    // The user's name is followed by an empty password and the name of the authentication method.
    payload.extend(format!("{user}\0\0mysql_native_password\0").bytes());
    let mut sequence = 1;
    for _ in 0..MAX_LOGIN_PACKETS {
        let [low, middle, high, _] = (payload.len() as u32).to_le_bytes();
        connection.send(&[&[low, middle, high, sequence], &payload[..]].concat()).await?;
        let reply = connection.receive(packet_length).await?;
        match reply.as_slice() {
            [_, _, 0, _, OK, ..] => {
                connection.ending = Ending::Command(QUIT);
                return Ok(());
            }
            // The server requests another method or further data. An empty packet is an empty password.
            [_, _, 0, number, 0xfe | 1, ..] => {
                (sequence, payload) = (number.wrapping_add(1), vec![])
            }
            _ => return Err(refusal(&reply)),
        }
    }
    Err(Failure::backend("the MySQL login did not end"))
}

/// The length of the first packet. If the bytes cannot begin a packet of a handshake, all of them are returned at once.
fn packet_length(bytes: &[u8]) -> Option<usize> {
    match *bytes.first_chunk::<HEADER_LEN>()? {
        [low, middle, 0, _] => Some(HEADER_LEN + usize::from(u16::from_le_bytes([low, middle]))),
        _ => Some(bytes.len()),
    }
}

/// Describes an error packet or an unexpected packet.
fn refusal(packet: &[u8]) -> Failure {
    Failure::Backend(match packet {
        [_, _, 0, _, ERROR, low, high, rest @ ..] => {
            // The text may be preceded by `#` and a five-character SQLSTATE.
            let text = rest.strip_prefix(b"#").and_then(|rest| rest.get(5..)).unwrap_or(rest);
            format!("MySQL error {}: {}", u16::from_le_bytes([*low, *high]), quote(text))
        }
        _ => format!("not a MySQL reply: {}", quote(packet)),
    })
}
