//! Checks a PostgreSQL server with a startup message. The server reports that it is starting up, shutting down or full
//! before it authenticates the client, so the check needs no password.

use super::connection::Ending;
use super::{Connection, DEFAULT_USER};
use crate::health::failure::{Failure, quote};

/// Protocol version 3.0.
const VERSION: [u8; 4] = [0, 3, 0, 0];

/// The length of a message's type and length.
const HEADER_LEN: usize = 5;

/// The classes of SQLSTATE codes that show a fault of the server: insufficient resources, operator intervention, system
/// error and internal error. Other errors concern the check's user or database.
const FAULT_CLASSES: [&[u8]; 4] = [b"53", b"57", b"58", b"XX"];

pub(super) async fn check(connection: &mut Connection, user: Option<&str>) -> Result<(), Failure> {
    let user = user.unwrap_or(DEFAULT_USER);
    let parameters = format!("user\0{user}\0database\0postgres\0\0");
    let length = (8 + parameters.len() as u32).to_be_bytes();
    connection.send(&[&length[..], &VERSION, parameters.as_bytes()].concat()).await?;
    let message = connection.receive(message_length).await?;
    let unexpected = || Failure::Backend(format!("not a PostgreSQL reply: {}", quote(&message)));
    match (message.first(), message.get(HEADER_LEN..).unwrap_or_default()) {
        // The server needs no password, and expects a Terminate message.
        (Some(b'R'), [0, 0, 0, 0]) => connection.ending = Ending::Command(b"X\0\0\0\x04"),
        // The server requests a password. It logs no error if the client disconnects now.
        (Some(b'R'), [0, 0, 0, _, ..]) => {}
        (Some(b'E'), fields) => {
            let field = |tag| fields.split(|byte| *byte == 0).find_map(|f| f.strip_prefix(&[tag]));
            let (code, text) = field(b'C').zip(field(b'M')).ok_or_else(unexpected)?;
            if FAULT_CLASSES.iter().any(|class| code.starts_with(class)) {
                let reason = format!("PostgreSQL error {}: {}", code.escape_ascii(), quote(text));
                return Err(Failure::Backend(reason));
            }
        }
        _ => return Err(unexpected()),
    }
    Ok(())
}

/// The length of the first message. If the bytes cannot begin a message, all of them are returned at once.
fn message_length(bytes: &[u8]) -> Option<usize> {
    match *bytes.first_chunk::<HEADER_LEN>()? {
        [b'R' | b'E', 0, 0, high, low] => Some(1 + usize::from(u16::from_be_bytes([high, low]))),
        _ => Some(bytes.len()),
    }
}
