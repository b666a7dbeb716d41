//! Finds the beginning and the end of request headers in the bytes that hyper reads.
//!
//! hyper reports neither when a header begins, which `header-timeout` needs, nor that it has discarded a length in
//! favour of `Transfer-Encoding`. Only hyper parses requests, so a mistake here cannot change their framing.

use tokio::time::Instant;

use super::PREFACE;

pub(super) enum Scanner {
    Off,
    Http1(Lines),
    Http2(Frames),
}

/// What the bytes of an HTTP/1 header have shown.
#[derive(Clone, Copy, Default)]
pub(crate) struct Head {
    pub has_content_length: bool,
}

impl Scanner {
    pub fn http1() -> Scanner {
        Scanner::Http1(Lines::default())
    }

    pub fn http2() -> Scanner {
        Scanner::Http2(Frames {
            header: [0; 9],
            header_length: 0,
            payload_left: PREFACE.len(),
            in_block: true,
            block_ends: true,
            since: Some(Instant::now()),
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

    /// The time at which an incomplete header began.
    pub fn incomplete_since(&self) -> Option<Instant> {
        match self {
            Scanner::Off => None,
            Scanner::Http1(lines) => lines.since,
            Scanner::Http2(frames) => frames.since,
        }
    }

    /// Returns the findings on the HTTP/1 header that hyper has just parsed, and stops scanning.
    ///
    /// There are none for a pipelined request that arrived during its predecessor. If such a request has both framing
    /// fields, hyper uses `Transfer-Encoding` and closes the connection, which RFC 9112 section 6.1 also permits.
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

#[derive(Default)]
pub(super) struct Lines {
    head: Head,
    begun: bool,
    complete: bool,
    since: Option<Instant>,
    /// The first bytes of the current line.
    line: [u8; 15],
    line_length: usize,
}

impl Lines {
    fn feed(&mut self, bytes: &[u8]) {
        if self.complete {
            return;
        }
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
            if piece.ends_with(b"\n") {
                self.line_length = 0;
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
    /// Whether the preface or a field block has begun and not ended.
    in_block: bool,
    /// Whether the current frame is the last of its block.
    block_ends: bool,
    since: Option<Instant>,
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
                let [high, middle, low, kind, flags, ..] = self.header;
                self.payload_left = u32::from_be_bytes([0, high, middle, low]) as usize;
                self.in_block = matches!(kind, Frames::HEADERS | Frames::CONTINUATION);
                self.block_ends = !self.in_block || flags & Frames::END_HEADERS != 0;
            }
            if self.payload_left == 0 && self.block_ends {
                (self.in_block, self.since) = (false, None);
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
