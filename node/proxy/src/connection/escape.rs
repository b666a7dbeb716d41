//! Percent-encodes the characters `"`, `<` and `>` in a request's target, before hyper or h2 parses it.
//!
//! Clients such as curl send these characters as they are, and other proxies pass them on. The `http` crate, with which
//! both libraries parse a target, rejects them and has no setting to accept them.

use std::borrow::Cow;

use httlib_huffman::DecoderSpeed;

use super::PREFACE;

const FRAME_HEADER: usize = 9;
/// The largest payload that a client may send, because the proxy announces no other limit (RFC 9113 section 4.2).
const MAX_PAYLOAD: usize = 16_384;
const HEADERS: u8 = 1;
const PADDED: u8 = 0x08;
const PRIORITY: u8 = 0x20;
/// The indexes of `:path` in HPACK's static table (RFC 7541 appendix A).
const PATH_INDEXES: [usize; 2] = [4, 5];
/// The number of pseudo-header fields that a request can have. They precede all other fields.
const PSEUDO_FIELDS: usize = 5;

pub(super) fn is_rejected(byte: &u8) -> bool {
    matches!(byte, b'"' | b'<' | b'>')
}

/// Returns `None` if the text needs no change.
fn encoded(text: &[u8]) -> Option<Vec<u8>> {
    text.iter().any(is_rejected).then(|| {
        let mut out = Vec::new();
        for byte in text {
            if is_rejected(byte) {
                out.extend_from_slice(percent_encoding::percent_encode_byte(*byte).as_bytes());
            } else {
                out.push(*byte);
            }
        }
        out
    })
}

/// Encodes the target of the HTTP/1 request with which `bytes` begins. Returns `None` if it needs no change.
pub(super) fn request_line(bytes: &[u8]) -> Option<Vec<u8>> {
    let end = bytes.iter().position(|byte| *byte == b'\n').unwrap_or(bytes.len());
    let start = bytes[..end].iter().position(|byte| *byte == b' ')?;
    Some([&bytes[..start], &encoded(&bytes[start..end])?, &bytes[end..]].concat())
}

/// Encodes `:path` in the frames of an HTTP/2 client.
pub(super) struct Frames {
    /// The number of bytes until the next frame begins.
    skip: usize,
    /// An incomplete frame header or HEADERS frame.
    held: Vec<u8>,
}

impl Frames {
    pub fn new() -> Frames {
        Frames { skip: PREFACE.len(), held: Vec::new() }
    }

    /// Returns the bytes to pass on instead of `input`, or `None` if these are the same.
    pub fn pass(&mut self, input: &[u8]) -> Option<Vec<u8>> {
        let is_continued = !self.held.is_empty();
        let mut data = Cow::Borrowed(input);
        if is_continued {
            self.held.extend_from_slice(input);
            data = Cow::Owned(std::mem::take(&mut self.held));
        }
        let mut out = Vec::new();
        let mut copied = 0;
        let mut at = self.skip;
        while let Some([high, middle, low, kind, ..]) = data.get(at..at + FRAME_HEADER) {
            let length = u32::from_be_bytes([0, *high, *middle, *low]) as usize;
            let end = at + FRAME_HEADER + length;
            if *kind == HEADERS && length <= MAX_PAYLOAD {
                let Some(frame) = data.get(at..end) else { break };
                if let Some(frame) = with_encoded_path(frame) {
                    out.extend_from_slice(&data[copied..at]);
                    out.extend(frame);
                    copied = end;
                }
            }
            at = end;
        }
        self.skip = at.saturating_sub(data.len());
        let end = at.min(data.len());
        if !is_continued && copied == 0 && end == data.len() {
            return None;
        }
        out.extend_from_slice(&data[copied..end]);
        self.held = data[end..].to_vec();
        Some(out)
    }
}

/// Reads an integer whose first byte has `bits` bits of it (RFC 7541 section 5.1).
fn integer(rest: &mut &[u8], bits: u8) -> Option<usize> {
    let mask = (1 << bits) - 1;
    let mut value = usize::from(*rest.split_off_first()?) & mask;
    if value < mask {
        return Some(value);
    }
    for shift in [0, 7, 14] {
        let byte = *rest.split_off_first()?;
        value += usize::from(byte & 0x7f) << shift;
        if byte & 0x80 == 0 {
            return Some(value);
        }
    }
    None
}

/// Reads a string literal, and returns whether it has the Huffman code (RFC 7541 section 5.2).
fn string<'b>(rest: &mut &'b [u8]) -> Option<(bool, &'b [u8])> {
    let is_huffman = rest.first()? & 0x80 != 0;
    let length = integer(rest, 7)?;
    Some((is_huffman, rest.split_off(..length)?))
}

/// Returns a changed HEADERS frame. A path that the client adds to its dynamic table is left as it is, because the
/// tables of both ends must have the same size.
fn with_encoded_path(frame: &[u8]) -> Option<Vec<u8>> {
    let flags = frame[4];
    let prefix = usize::from(flags & PADDED != 0) + 5 * usize::from(flags & PRIORITY != 0);
    let mut rest = frame.get(FRAME_HEADER + prefix..)?;
    // One more iteration allows for a change of the table's size.
    for _ in 0..=PSEUDO_FIELDS {
        let (bits, has_value) = match rest.first()? {
            0x80.. => (7, false),
            0x40.. => (6, true),
            0x20.. => (5, false),
            _ => (4, true),
        };
        let index = integer(&mut rest, bits)?;
        if !has_value {
            continue;
        }
        if index == 0 {
            string(&mut rest)?;
        }
        let before = &frame[..frame.len() - rest.len()];
        let (is_huffman, value) = string(&mut rest)?;
        if bits == 4 && PATH_INDEXES.contains(&index) {
            let mut plain = Vec::new();
            if is_huffman {
                httlib_huffman::decode(value, &mut plain, DecoderSpeed::FiveBits).ok()?;
            }
            return with_value(before, &encoded(if is_huffman { &plain } else { value })?, rest);
        }
    }
    None
}

/// Joins the two parts of a frame with a plain string literal between them.
fn with_value(before: &[u8], value: &[u8], after: &[u8]) -> Option<Vec<u8>> {
    let mut frame = before.to_vec();
    frame.push(value.len().min(0x7f) as u8);
    if let Some(mut excess) = value.len().checked_sub(0x7f) {
        while excess > 0x7f {
            frame.push(excess as u8 | 0x80);
            excess >>= 7;
        }
        frame.push(excess as u8);
    }
    frame.extend_from_slice(value);
    frame.extend_from_slice(after);
    let length = frame.len() - FRAME_HEADER;
    frame[..3].copy_from_slice(&(length as u32).to_be_bytes()[1..]);
    (length <= MAX_PAYLOAD).then_some(frame)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(path: &[u8]) -> Vec<u8> {
        // `:method: GET`, an indexed `:authority`, then `:path` without indexing, and `:scheme: https`.
        let start = [0, 0, 0, HEADERS, 5, 0, 0, 0, 1, 0x82, 0x41, 1, b'a', 0x04];
        with_value(&start, path, &[0x87]).unwrap()
    }

    #[test]
    fn only_paths_change_however_the_frames_are_split() {
        let data = [&[0, 0, 3, 0, 0, 0, 0, 0, 1][..], b"\"<>"].concat();
        let long = [b"/?".as_slice(), &[b'"'; 100]].concat();
        let stream = |first: &[u8], second: &[u8]| {
            [PREFACE, &headers(first), &data, &headers(b"/plain"), &headers(second)].concat()
        };
        let input = stream(b"/?q=<\"a\">", &long);
        let expected = stream(b"/?q=%3C%22a%22%3E", format!("/?{}", "%22".repeat(100)).as_bytes());
        for size in 1..=input.len() {
            let mut frames = Frames::new();
            let passed = input.chunks(size).map(|part| frames.pass(part).unwrap_or(part.to_vec()));
            assert_eq!(passed.flatten().collect::<Vec<u8>>(), expected, "parts of {size} bytes");
        }
    }

    #[test]
    fn huffman_coded_path_is_encoded() {
        let mut coded = Vec::new();
        httlib_huffman::encode(b"/query?up{job=\"node\"}", &mut coded).unwrap();
        let mut frame = headers(&coded);
        frame[14] |= 0x80;
        assert_eq!(with_encoded_path(&frame), Some(headers(b"/query?up{job=%22node%22}")));
    }

    #[test]
    fn only_the_request_line_changes() {
        let encoded = request_line(b"GET /?a=\"b\" HTTP/1.1\r\nETag: \"c\"\r\n").unwrap();
        assert_eq!(encoded, b"GET /?a=%22b%22 HTTP/1.1\r\nETag: \"c\"\r\n");
        assert_eq!(request_line(b"GET / HTTP/1.1\r\nETag: \"c\"\r\n"), None);
    }
}
