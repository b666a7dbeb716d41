//! Detects where request headers begin and end in the bytes that hyper or h2 reads.
//!
//! The libraries do not report three facts that the proxy needs: when a header began (for `header-timeout`), whether
//! hyper discarded `Content-Length` in favour of `Transfer-Encoding` (to reject ambiguous framing), and which requests
//! they rejected (for the access log). The scanner only observes, so it cannot affect framing.

use tokio::time::Instant;

use super::{PREFACE, escape};

/// The number of bytes of a request line that are kept for the access log.
const START_BYTES: usize = 200;

#[allow(clippy::large_enum_variant, reason = "a box would be allocated for each request")]
pub(super) enum Scanner {
    Off,
    Http1(Lines),
    Http2(Frames),
}

/// The result of scanning an HTTP/1 request header.
#[derive(Clone, Copy, Default)]
pub(crate) struct Head {
    pub has_content_length: bool,
}

impl Scanner {
    pub fn http1() -> Scanner {
        Scanner::Http1(Lines {
            head: Head::default(),
            begun: false,
            complete: false,
            since: None,
            start: [0; START_BYTES],
            start_length: 0,
            line: [0; 15],
            line_length: 0,
            stage: Stage::Method,
        })
    }

    pub fn http2() -> Scanner {
        Scanner::Http2(Frames {
            header: [0; 9],
            header_length: 0,
            payload_left: PREFACE.len(),
            in_block: true,
            block_ends: true,
            since: Some(Instant::now()),
            last_stream: 0,
            opens_stream: false,
            opened: 0,
            processed: 0,
        })
    }

    pub fn is_http2(&self) -> bool {
        matches!(self, Scanner::Http2(_))
    }

    pub fn feed(&mut self, bytes: &[u8]) {
        match self {
            Scanner::Off => {}
            Scanner::Http1(lines) => lines.feed(bytes),
            Scanner::Http2(frames) => frames.feed(bytes),
        }
    }

    /// Starts again at the beginning of an HTTP/1 request. An incomplete header keeps the time at which it began.
    pub fn restart(&mut self) {
        let since = self.incomplete_since();
        *self = Scanner::http1();
        if let Scanner::Http1(lines) = self {
            lines.since = since;
        }
    }

    /// Whether the next bytes continue an HTTP/1 request's target with a character that hyper rejects.
    #[inline]
    pub fn has_raw_target(&self, bytes: &[u8]) -> bool {
        let Scanner::Http1(lines) = self else { return false };
        let line = bytes.split(|byte| *byte == b'\n').next().unwrap_or_default();
        match lines.stage {
            Stage::Method => line.iter().skip_while(|byte| **byte != b' ').any(escape::is_rejected),
            Stage::Target => line.iter().any(escape::is_rejected),
            Stage::Fields => false,
        }
    }

    /// Records the start of a read. All streams opened so far then count as processed, because h2 reads only after it
    /// has processed all complete frames.
    pub fn begin_read(&mut self) {
        if let Scanner::Http2(frames) = self {
            frames.processed = frames.opened;
        }
    }

    /// The number of HTTP/2 requests that h2 has either accepted or rejected.
    pub fn processed_streams(&self) -> u32 {
        if let Scanner::Http2(frames) = self { frames.processed } else { 0 }
    }

    /// The beginning of the first line of an HTTP/1 request that hyper has not parsed.
    pub fn request_line(&self) -> &[u8] {
        let Scanner::Http1(lines) = self else { return &[] };
        first_line(&lines.start[..lines.start_length])
    }

    /// The time at which an incomplete header began.
    pub fn incomplete_since(&self) -> Option<Instant> {
        match self {
            Scanner::Off => None,
            Scanner::Http1(lines) => lines.since,
            Scanner::Http2(frames) => frames.since,
        }
    }

    /// Returns the scan result for the HTTP/1 header that hyper has just parsed, and stops scanning.
    ///
    /// A pipelined request that arrived during the previous request is not scanned. If it has both `Content-Length` and
    /// `Transfer-Encoding`, hyper uses the latter and closes the connection, as RFC 9112 section 6.1 permits.
    pub fn take_head(&mut self) -> Head {
        match std::mem::replace(self, Scanner::Off) {
            Scanner::Http1(lines) if lines.complete => lines.head,
            _ => Head::default(),
        }
    }

    /// Resumes scanning after the last request has ended.
    pub fn expect_request(&mut self) {
        if let Scanner::Off = self {
            *self = Scanner::http1();
        }
    }
}

/// Returns the beginning of the request line. Later lines are omitted, because they can contain credentials.
pub(super) fn first_line(request: &[u8]) -> &[u8] {
    let mut lines = request.split(|byte| b"\r\n".contains(byte));
    let line = lines.find(|line| !line.is_empty()).unwrap_or_default();
    &line[..line.len().min(START_BYTES)]
}

/// The part of an HTTP/1 request's header that the next byte belongs to.
#[derive(Clone, Copy, PartialEq)]
enum Stage {
    Method,
    Target,
    Fields,
}

pub(super) struct Lines {
    stage: Stage,
    head: Head,
    begun: bool,
    complete: bool,
    since: Option<Instant>,
    /// The first bytes of the request.
    start: [u8; START_BYTES],
    start_length: usize,
    /// The first bytes of the current line.
    line: [u8; 15],
    line_length: usize,
}

impl Lines {
    fn feed(&mut self, bytes: &[u8]) {
        if self.complete {
            return;
        }
        let count = bytes.len().min(START_BYTES - self.start_length);
        self.start[self.start_length..][..count].copy_from_slice(&bytes[..count]);
        self.start_length += count;
        for piece in bytes.split_inclusive(|byte| *byte == b'\n') {
            let count = piece.len().min(self.line.len() - self.line_length);
            self.line[self.line_length..][..count].copy_from_slice(&piece[..count]);
            self.line_length += count;
            let line = &self.line[..self.line_length];
            match line {
                b"\r\n" | b"\n" if self.begun => {
                    (self.complete, self.since) = (true, None);
                    return;
                }
                // Empty lines may precede a request.
                b"\r\n" | b"\n" | b"\r" => {}
                _ => self.begun = true,
            }
            self.head.has_content_length |= line.eq_ignore_ascii_case(b"content-length:");
            if self.stage == Stage::Method && piece.contains(&b' ') {
                self.stage = Stage::Target;
            }
            if piece.ends_with(b"\n") {
                self.line_length = 0;
                self.stage = if self.begun { Stage::Fields } else { Stage::Method };
            }
        }
        if self.begun {
            self.since.get_or_insert_with(Instant::now);
        }
    }
}

pub(super) struct Frames {
    header: [u8; 9],
    header_length: usize,
    payload_left: usize,
    /// Whether the scanner is inside the connection preface or a field block.
    in_block: bool,
    /// Whether the current frame is the last of its block.
    block_ends: bool,
    since: Option<Instant>,
    last_stream: u32,
    /// Whether the current HTTP/2 field block opens a new stream.
    opens_stream: bool,
    /// The number of streams with a complete header. The field `processed` holds the value that this count had at the
    /// start of the last read.
    opened: u32,
    processed: u32,
}

impl Frames {
    const HEADERS: u8 = 1;
    const CONTINUATION: u8 = 9;
    const END_HEADERS: u8 = 4;

    fn feed(&mut self, mut bytes: &[u8]) {
        while let Some((first, rest)) = bytes.split_first() {
            if self.payload_left > 0 {
                let count = self.payload_left.min(bytes.len());
                self.payload_left -= count;
                bytes = &bytes[count..];
            } else {
                self.header[self.header_length] = *first;
                self.header_length = (self.header_length + 1) % self.header.len();
                bytes = rest;
                if self.header_length > 0 {
                    continue;
                }
                let [high, middle, low, kind, flags, stream @ ..] = self.header;
                let stream = u32::from_be_bytes(stream) & 0x7fff_ffff;
                if kind == Frames::HEADERS && stream > self.last_stream {
                    (self.last_stream, self.opens_stream) = (stream, true);
                }
                self.payload_left = u32::from_be_bytes([0, high, middle, low]) as usize;
                self.in_block = matches!(kind, Frames::HEADERS | Frames::CONTINUATION);
                self.block_ends = !self.in_block || flags & Frames::END_HEADERS != 0;
            }
            if self.payload_left == 0 && self.block_ends {
                (self.in_block, self.since) = (false, None);
                self.opened += u32::from(std::mem::take(&mut self.opens_stream));
            }
        }
        if self.in_block {
            self.since.get_or_insert_with(Instant::now);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn http1_header_is_found_at_any_split() {
        for (request, expected) in [
            (&b"\r\nPOST / HTTP/1.1\r\nContent-LENGTH: 1\r\n\r\nx"[..], true),
            (b"POST / HTTP/1.1\nx-content-length: 1\n\ncontent-length: 1\r\n\r\n", false),
        ] {
            for size in 1..=request.len() {
                let mut scanner = Scanner::http1();
                request.chunks(size).for_each(|piece| scanner.feed(piece));
                assert_eq!(scanner.incomplete_since(), None);
                assert_eq!(scanner.take_head().has_content_length, expected, "{size}");
            }
        }
    }

    #[test]
    fn http2_block_is_incomplete_until_its_last_byte() {
        let mut scanner = Scanner::http2();
        scanner.feed(PREFACE);
        scanner.feed(&[0, 0, 1, 0, 0, 0, 0, 0, 1, 7]);
        assert_eq!(scanner.incomplete_since(), None);
        scanner.feed(&[0, 0, 2, 1, 0, 0, 0, 0, 3]);
        for byte in [7, 7, 0, 0, 1, 9, 4, 0, 0, 0, 3, 7] {
            assert!(scanner.incomplete_since().is_some());
            scanner.feed(&[byte]);
        }
        assert_eq!(scanner.incomplete_since(), None);
    }
}
