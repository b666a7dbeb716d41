//! Encodes and decodes layout versions. Some types are embedded in many records and messages, and gain fields over
//! time. A *layout* is one version of the binary encoding of such a type.
//!
//! The first layout of such a type begins with a string or a list, so its first encoded value is a length. Later
//! layouts begin with a marker that cannot be a valid length, followed by that string or list. A value that uses no
//! newer fields is written in the first layout, which every release of Holdfast can read.

use bincode::de::Decoder;
use bincode::de::read::Reader;
use bincode::enc::Encoder;
use bincode::error::{DecodeError, EncodeError};
use bincode::{Decode, Encode};

use crate::format::Format;

/// The marker that later layouts write in the position where the first layout has the string's length. The lowest 16
/// bits hold the layout version.
const MARKER: u64 = 0xffff_ffff_ffff_0000;

/// Writes the layout marker, unless the layout is the first one.
pub(crate) fn write_marker<E: Encoder>(layout: Format, to: &mut E) -> Result<(), EncodeError> {
    if layout > Format::FIRST { (MARKER | u64::from(layout.0)).encode(to) } else { Ok(()) }
}

/// Reads the layout version and the string with which the value begins. Fails if the layout is newer than `newest`.
pub(crate) fn read_header<D: Decoder>(
    newest: Format,
    type_name: &str,
    from: &mut D,
) -> Result<(Format, String), DecodeError> {
    let (layout, length) = read_marker(newest, type_name, from)?;
    Ok((layout, read_string(length, from)?))
}

/// Reads a value's layout version, and the length of its leading string or list. Fails if the layout is newer than
/// `newest`.
pub(crate) fn read_marker<D: Decoder>(
    newest: Format,
    type_name: &str,
    from: &mut D,
) -> Result<(Format, u64), DecodeError> {
    let first = u64::decode(from)?;
    if first & MARKER != MARKER {
        return Ok((Format::FIRST, first));
    }
    let layout = Format(first as u16);
    if layout > newest {
        let text = format!("{type_name} has layout {layout}, this release reads up to {newest}");
        return Err(DecodeError::OtherString(text));
    }
    Ok((layout, u64::decode(from)?))
}

/// Reads a string whose length has already been read.
fn read_string<D: Decoder>(length: u64, from: &mut D) -> Result<String, DecodeError> {
    let length = usize::try_from(length).map_err(|_| DecodeError::LimitExceeded)?;
    from.claim_bytes_read(length)?;
    // The length is untrusted, so allocate only as the bytes are actually read.
    let mut bytes = Vec::new();
    while bytes.len() < length {
        let mut chunk = [0; 1_024];
        let chunk = &mut chunk[..(length - bytes.len()).min(1_024)];
        from.reader().read(chunk)?;
        bytes.extend_from_slice(chunk);
    }
    String::from_utf8(bytes).map_err(|e| DecodeError::Utf8 { inner: e.utf8_error() })
}
