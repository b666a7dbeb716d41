//! Converts the fields of a token to text and back. The text is a prefix, followed by the base64url encoding of the
//! fields and a checksum.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bincode::{Decode, Encode};
use siphasher::sip::SipHasher13;

const MAX_BYTES: usize = 4_096;

fn checksum(bytes: &[u8]) -> [u8; 8] {
    SipHasher13::new().hash(bytes).to_le_bytes()
}

pub(crate) fn seal(prefix: &str, fields: impl Encode) -> String {
    let mut bytes = bincode::encode_to_vec(fields, bincode::config::standard())
        .expect("encoding into a vector cannot fail");
    bytes.extend(checksum(&bytes));
    format!("{prefix}{}", URL_SAFE_NO_PAD.encode(bytes))
}

/// Removes a byte order mark, and the white space that terminals and editors insert.
pub(crate) fn clean(text: &str) -> String {
    text.trim_start_matches('\u{feff}').split_whitespace().collect()
}

/// Decodes the text after the prefix. Returns `None` if it was cut or altered.
pub(crate) fn open<T: Decode<()>>(encoded: &str) -> Option<T> {
    let bytes = URL_SAFE_NO_PAD.decode(encoded).ok()?;
    let (fields, _) = bytes.split_last_chunk().filter(|(fields, sum)| checksum(fields) == **sum)?;
    let limited = bincode::config::standard().with_limit::<MAX_BYTES>();
    Some(bincode::decode_from_slice(fields, limited).ok()?.0)
}
