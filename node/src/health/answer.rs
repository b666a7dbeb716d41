//! Parses the status of a possibly incomplete HTTP response. No I/O.

/// The result of parsing the start of a response.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Status {
    /// The final status.
    Is(u16),
    /// More bytes are needed.
    Incomplete,
    /// The response is not HTTP.
    NotHttp,
}

/// Reads the status of a response. Interim responses (RFC 9110, section 15.2) are skipped, unless one has the
/// `wanted` status.
pub fn status(answer: &[u8], wanted: Option<u16>) -> Status {
    let mut lines = answer.split_inclusive(|b| *b == b'\n');
    loop {
        let Some(line) = lines.next().filter(|line| line.ends_with(b"\n")) else {
            return Status::Incomplete;
        };
        let Some(status) = of_line(line) else { return Status::NotHttp };
        // After 101 the connection switches to another protocol, so no final response follows.
        if !(100..200).contains(&status) || status == 101 || Some(status) == wanted {
            return Status::Is(status);
        }
        loop {
            match lines.next() {
                Some(b"\r\n" | b"\n") => break,
                Some(_) => {}
                None => return Status::Incomplete,
            }
        }
    }
}

fn of_line(line: &[u8]) -> Option<u16> {
    let line = String::from_utf8_lossy(line);
    line.strip_prefix("HTTP/1.")?.split_whitespace().nth(1)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::Status::{Incomplete, Is, NotHttp};
    use super::*;

    #[test]
    fn final_status_is_parsed() {
        for (answer, found) in [
            ("", Incomplete),
            ("HTTP/1.1 200 O", Incomplete),
            ("HTTP/1.1 200 OK\r\n", Is(200)),
            ("HTTP/1.0 302\n", Is(302)),
            ("HTTP/1.1 100 Continue\r\n", Incomplete),
            ("HTTP/1.1 100 Continue\r\n\r\n", Incomplete),
            (
                "HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 103 Early Hints\r\nLink: a\r\n\r\nHTTP/1.1 404 No\r\n",
                Is(404),
            ),
            ("HTTP/1.1 103 Early Hints\n\nHTTP/1.1 200 OK\n", Is(200)),
            ("HTTP/1.1 103 Early Hints\r\n\r\nno HTTP\r\n", NotHttp),
            ("HTTP/1.1 101 Switching Protocols\r\n", Is(101)),
            ("HTTP/1.1 many\r\n", NotHttp),
            ("SSH-2.0-OpenSSH\r\n", NotHttp),
        ] {
            assert_eq!(status(answer.as_bytes(), None), found, "{answer:?}");
        }
    }

    #[test]
    fn wanted_interim_status_is_accepted() {
        assert_eq!(status(b"HTTP/1.1 103 Early Hints\r\n", Some(103)), Is(103));
        assert_eq!(status(b"HTTP/1.1 103 Early Hints\r\n", Some(200)), Incomplete);
    }

    proptest! {
        /// Once a prefix of the response yields a result, further bytes do not change it.
        #[test]
        fn more_bytes_change_no_status(
            pieces in proptest::collection::vec(
                prop_oneof![
                    "HTTP/1\\.[01] [0-9]{1,6}( [A-Z]{0,3})?\r?\n",
                    "(HTTP/1\\.|HTTP/2 )?[ -~\r\n]{0,9}",
                    Just("\r\n".to_owned()),
                ],
                0..12,
            ),
            noise: Vec<u8>,
            wanted in proptest::option::of(100u16..600),
        ) {
            let answer = [pieces.concat().as_bytes(), &noise].concat();
            let last = status(&answer, wanted);
            for end in 0..answer.len() {
                let early = status(&answer[..end], wanted);
                prop_assert!(early == Incomplete || early == last, "{early:?}, then {last:?}");
            }
        }
    }
}
