//! Reads the server name from a ClientHello (RFC 8446 section 4.1.2, RFC 6066 section 3).
//!
//! The parser of rustls is not used because it rejects the clients that rustls could not serve, such as those of TLS 1.0.
//! On a `tls` listener that decision belongs to the backend.

use std::io;

use tokio::io::{AsyncRead, AsyncReadExt};

/// The maximum total size of the records that carry a ClientHello.
pub const MAX_HELLO_BYTES: usize = 64 * 1024;

const HANDSHAKE_RECORD: u8 = 22;
const CLIENT_HELLO: u8 = 1;
const RECORD_HEADER_BYTES: usize = 5;
const MAX_RECORD_BYTES: usize = 16 * 1024;

/// The reasons why no ClientHello was read.
#[derive(Debug, thiserror::Error)]
pub enum HelloError {
    /// The client sent something else.
    #[error("the client did not send a valid TLS ClientHello")]
    Malformed,
    /// The ClientHello exceeds [`MAX_HELLO_BYTES`].
    #[error("the ClientHello is longer than {MAX_HELLO_BYTES} bytes")]
    TooLarge,
    /// The connection failed or ended.
    #[error("cannot read the ClientHello: {0}")]
    Io(#[from] io::Error),
}

/// Reads until `buffer` holds a whole ClientHello, and returns its server name in lower case. `buffer` may already hold
/// the first bytes. No bytes are removed from `buffer`, so the caller can forward them all. The caller applies the
/// timeout.
pub async fn read_server_name<IO: AsyncRead + Unpin>(
    io: &mut IO,
    buffer: &mut Vec<u8>,
) -> Result<Option<String>, HelloError> {
    let mut records = Records::default();
    loop {
        if let Some(hello) = records.client_hello(buffer)? {
            return server_name(hello).ok_or(HelloError::Malformed);
        }
        let room = MAX_HELLO_BYTES.saturating_sub(buffer.len());
        if room == 0 {
            return Err(HelloError::TooLarge);
        }
        buffer.reserve(room.min(2048));
        if (&mut *io).take(room as u64).read_buf(buffer).await? == 0 {
            return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into());
        }
    }
}

/// Joins the fragments of the first handshake message. It reads each record once.
#[derive(Default)]
struct Records {
    offset: usize,
    message: Vec<u8>,
}

impl Records {
    /// Returns the body of the ClientHello if `received` contains all of it.
    fn client_hello(&mut self, received: &[u8]) -> Result<Option<&[u8]>, HelloError> {
        loop {
            if let [kind, a, b, c, ..] = self.message[..] {
                let end = 4 + u32::from_be_bytes([0, a, b, c]) as usize;
                if kind != CLIENT_HELLO {
                    return Err(HelloError::Malformed);
                } else if end > MAX_HELLO_BYTES {
                    return Err(HelloError::TooLarge);
                } else if end <= self.message.len() {
                    return Ok(Some(&self.message[4..end]));
                }
            }
            let rest = &received[self.offset..];
            if rest.first().is_some_and(|kind| *kind != HANDSHAKE_RECORD) {
                return Err(HelloError::Malformed);
            }
            let [_, major, _, high, low, ..] = *rest else { return Ok(None) };
            let length = usize::from(u16::from_be_bytes([high, low]));
            if major != 3 || !(1..=MAX_RECORD_BYTES).contains(&length) {
                return Err(HelloError::Malformed);
            }
            let Some(fragment) = rest[RECORD_HEADER_BYTES..].get(..length) else { return Ok(None) };
            self.message.extend_from_slice(fragment);
            self.offset += RECORD_HEADER_BYTES + length;
        }
    }
}

/// Returns `None` if the ClientHello is malformed. Several server names count as malformed, because the backend and the
/// proxy might choose different names.
fn server_name(mut hello: &[u8]) -> Option<Option<String>> {
    let input = &mut hello;
    // Skip the version, the random value, the session ID, the cipher suites and the compression methods.
    input.split_off(..34)?;
    for length_bytes in [1, 2, 1] {
        vector(input, length_bytes)?;
    }
    let mut extensions = if input.is_empty() { &[] } else { vector(input, 2)? };
    let mut found = None;
    while !extensions.is_empty() {
        let kind = extensions.split_off(..2)?;
        let mut data = vector(&mut extensions, 2)?;
        if kind != [0, 0] {
            continue;
        }
        let mut list = vector(&mut data, 2)?.strip_prefix(&[0])?;
        let name = std::str::from_utf8(vector(&mut list, 2)?).ok()?;
        let name = name.strip_suffix('.').unwrap_or(name);
        let valid = (1..=253).contains(&name.len()) && name.bytes().all(|b| b.is_ascii_graphic());
        if !valid || found.is_some() || !list.is_empty() || !data.is_empty() {
            return None;
        }
        found = Some(name.to_ascii_lowercase());
    }
    input.is_empty().then_some(found)
}

/// Removes a length-prefixed vector from the input, and returns its content.
fn vector<'a>(input: &mut &'a [u8], length_bytes: usize) -> Option<&'a [u8]> {
    let length = input.split_off(..length_bytes)?.iter().fold(0, |n, b| n << 8 | usize::from(*b));
    input.split_off(..length)
}
