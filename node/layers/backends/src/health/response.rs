//! Parses the status of a possibly incomplete HTTP response. This module does no I/O.

use holdfast_schema::config::NumberSet;

/// The result of parsing the start of a response.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Status {
    /// The final status.
    Code(u16),
    /// More bytes are needed.
    Incomplete,
    /// The response is not HTTP.
    NotHttp,
}

/// Reads the status of a response. Interim responses (RFC 9110, section 15.2) are skipped, unless `expected`
/// contains their status.
pub fn status(bytes: &[u8], expected: Option<&NumberSet>) -> Status {
    let mut config = httparse::ParserConfig::default();
    config
        .allow_multiple_spaces_in_response_status_delimiters(true)
        .ignore_invalid_headers_in_responses(true);
    // Each header occupies at least one line, so one array element per line is always enough for the parser.
    let line_count = bytes.iter().filter(|byte| **byte == b'\n').count();
    let mut headers = vec![httparse::EMPTY_HEADER; line_count];
    let mut rest = bytes;
    loop {
        let mut response = httparse::Response::new(&mut headers);
        let parsed = config.parse_response(&mut response, rest);
        // The parser sets `reason` as soon as the status line is complete, even if the bytes after it are invalid.
        if let (Some(code), Some(_)) = (response.code, response.reason)
            && (!is_interim(code) || expected.is_some_and(|set| set.contains(code)))
        {
            return Status::Code(code);
        }
        match parsed {
            Ok(httparse::Status::Complete(length)) => rest = &rest[length..],
            Ok(httparse::Status::Partial) => return Status::Incomplete,
            Err(_) => return Status::NotHttp,
        }
    }
}

/// Whether a final response follows this status. Status 101 is not interim, because the connection then switches to
/// another protocol.
fn is_interim(code: u16) -> bool {
    (100..200).contains(&code) && code != 101
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::Status::{Code, Incomplete, NotHttp};
    use super::*;

    #[test]
    fn final_status_is_parsed() {
        for (bytes, found) in [
            ("", Incomplete),
            ("HTTP/1.1 200 O", Incomplete),
            ("HTTP/1.1 200 OK\r\n", Code(200)),
            ("HTTP/1.0 302\n", Code(302)),
            ("HTTP/1.1  200  OK\r\n", Code(200)),
            ("HTTP/1.1 200 \r\n", Code(200)),
            ("HTTP/1.1 200 OK\r\nnot a header\0", Code(200)),
            ("HTTP/1.1 100 Continue\r\nnot a header\r\n\r\nHTTP/1.1 200 OK\r\n", Code(200)),
            ("HTTP/1.1 100 Continue\r\n", Incomplete),
            ("HTTP/1.1 100 Continue\r\n\r\n", Incomplete),
            (
                "HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 103 Early Hints\r\nLink: a\r\n\r\nHTTP/1.1 404 No\r\n",
                Code(404),
            ),
            ("HTTP/1.1 103 Early Hints\n\nHTTP/1.1 200 OK\n", Code(200)),
            ("HTTP/1.1 103 Early Hints\r\n\r\nno HTTP\r\n", NotHttp),
            ("HTTP/1.1 101 Switching Protocols\r\n", Code(101)),
            ("HTTP/1.1 many\r\n", NotHttp),
            ("SSH-2.0-OpenSSH\r\n", NotHttp),
        ] {
            assert_eq!(status(bytes.as_bytes(), None), found, "{bytes:?}");
        }
    }

    #[test]
    fn expected_interim_status_is_accepted() {
        assert_eq!(
            status(b"HTTP/1.1 103 Early Hints\r\n", Some(&NumberSet::single(103))),
            Code(103)
        );
        assert_eq!(
            status(b"HTTP/1.1 103 Early Hints\r\n", Some(&NumberSet::single(200))),
            Incomplete
        );
    }

    #[test]
    fn interim_response_may_have_many_headers() {
        let links = "Link: a\r\n".repeat(1_000);
        let response = format!("HTTP/1.1 103 Early Hints\r\n{links}\r\nHTTP/1.1 200 OK\r\n");
        assert_eq!(status(response.as_bytes(), None), Code(200));
    }

    proptest! {
        /// Once a prefix of the response yields a result, further bytes do not change that result.
        #[test]
        fn further_bytes_do_not_change_parsed_status(
            pieces in proptest::collection::vec(
                prop_oneof![
                    "HTTP/1\\.[01] [0-9]{1,6}( [A-Z]{0,3})?\r?\n",
                    "(HTTP/1\\.|HTTP/2 )?[ -~\r\n]{0,9}",
                    Just("\r\n".to_owned()),
                ],
                0..12,
            ),
            noise: Vec<u8>,
            expected in proptest::option::of(100u16..600),
        ) {
            let bytes = [pieces.concat().as_bytes(), &noise].concat();
            let expected = expected.map(NumberSet::single);
            let expected = expected.as_ref();
            let last = status(&bytes, expected);
            for end in 0..bytes.len() {
                let early = status(&bytes[..end], expected);
                prop_assert!(early == Incomplete || early == last, "{early:?}, then {last:?}");
            }
        }
    }
}
