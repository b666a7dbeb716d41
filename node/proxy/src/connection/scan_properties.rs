//! The properties of the scanner that hold for every input. The fuzz target `scanner` checks them.

use super::PREFACE;
use super::scan::Scanner;

/// Compares the scanner with parsers that see all bytes at once. The first byte of `data` sets the size of the
/// scanner's reads.
pub fn check(data: &[u8]) {
    let Some((size, bytes)) = data.split_first() else { return };
    let scan = |mut scanner: Scanner, bytes: &[u8]| {
        bytes.chunks(usize::from(*size).max(1)).for_each(|chunk| scanner.feed(chunk));
        scanner.begin_read();
        scanner
    };
    check_http1(scan(Scanner::http1(), bytes), bytes);
    check_http2(&scan(Scanner::http2(), &[PREFACE, bytes].concat()), bytes);
}

/// The scanner must agree with httparse, which is hyper's parser.
fn check_http1(mut scanner: Scanner, bytes: &[u8]) {
    let (line, is_timed) = (scanner.request_line(), scanner.incomplete_since().is_some());
    let request = &bytes[bytes.iter().take_while(|byte| b"\r\n".contains(byte)).count()..];
    assert!(request.starts_with(line) && !line.contains(&b'\n'), "a later line would be logged");
    let mut fields = [httparse::EMPTY_HEADER; 100];
    match httparse::Request::new(&mut fields).parse(bytes) {
        Ok(httparse::Status::Complete(_)) => {
            let has_length = fields.iter().any(|f| f.name.eq_ignore_ascii_case("content-length"));
            assert_eq!((is_timed, scanner.take_head().has_content_length), (false, has_length));
        }
        Ok(httparse::Status::Partial) => assert_eq!(is_timed, !request.is_empty()),
        Err(_) => {}
    }
}

/// The scanner must count every new stream, and time every incomplete field block (RFC 9113 section 4.3).
fn check_http2(scanner: &Scanner, mut bytes: &[u8]) {
    let (mut block, mut streams) = (None, vec![0]);
    while let Some((&[high, middle, low, kind, flags, ref id @ ..], rest)) =
        bytes.split_first_chunk::<9>()
    {
        let stream = u32::from_be_bytes(*id) & 0x7fff_ffff;
        match (kind, block) {
            (1, None) => block = Some(stream),
            (9, Some(open)) if open == stream => {}
            // Stop checking, because h2 ends the connection after a stray CONTINUATION frame or an interrupted field
            // block.
            (9, _) | (_, Some(_)) => return,
            _ => {}
        }
        let Some(rest) = rest.get(u32::from_be_bytes([0, high, middle, low]) as usize..) else {
            break;
        };
        if block.take_if(|_| flags & 4 != 0) > streams.last().copied() {
            streams.push(stream);
        }
        bytes = rest;
    }
    assert_eq!(scanner.incomplete_since().is_some(), block.is_some());
    assert_eq!(scanner.processed_streams() as usize, streams.len() - 1);
}
