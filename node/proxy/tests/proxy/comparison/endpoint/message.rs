//! Records one exchange as the client or the backend sees it.

use std::collections::VecDeque;
use std::fmt::Write;
use std::sync::LazyLock;

use crate::comparison::script::{Body, Fields};

/// The pattern that fills every body repeats after this many bytes. The number is prime, so that a lost or repeated
/// buffer shifts the pattern and is detected.
const PERIOD: usize = 65_521;

/// Returns the bytes that belong at an offset of a body.
pub fn payload(offset: usize, length: usize) -> &'static [u8] {
    static BYTES: LazyLock<Vec<u8>> = LazyLock::new(|| {
        let period = (0..PERIOD).map(|index| b'a' + (index * index % PERIOD % 26) as u8);
        period.collect::<Vec<u8>>().repeat(2)
    });
    &BYTES[offset % PERIOD..][..length]
}

/// A part of a message that waits to be sent.
#[derive(Clone, Copy)]
pub enum Part {
    Request(&'static str, Body, Fields),
    Response(u16, Body, Fields),
    Data(&'static [u8]),
    Trailers,
    End,
    Raw(&'static str),
    PartialHeader,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Ending {
    Complete,
    /// The receiver can detect that the message is incomplete.
    Cut,
    /// The proxy has reset the stream with REFUSED_STREAM, which permits a retry.
    Refused,
    Malformed,
    /// The receiver itself has failed.
    Left,
}

#[derive(Default)]
pub struct Stream {
    pub exchange: usize,
    pub outbox: VecDeque<Part>,
    /// The number of body bytes that were ever put into `outbox`.
    pub queued: usize,
    pub has_sent_all: bool,
    pub is_paused: bool,
    /// The informational statuses.
    pub interim: Vec<u16>,
    /// The method of a request, or the final status of a response.
    pub title: Option<String>,
    pub fields: Vec<(String, String)>,
    pub is_streamed: bool,
    pub bytes: usize,
    is_corrupt: bool,
    pub has_trailers: bool,
    /// How the received message has ended.
    pub ending: Option<Ending>,
    /// Why the stream ended, if it ended before this endpoint had sent its whole message.
    pub aborted: Option<Ending>,
}

impl Stream {
    pub fn new(exchange: usize) -> Stream {
        Stream { exchange, ..Stream::default() }
    }

    /// Creates the backend's stream for a request. The request's path contains the number of the exchange.
    pub fn for_path(path: &str) -> Stream {
        Stream::new(path[1..].parse().unwrap_or_else(|_| panic!("unexpected path {path}")))
    }

    pub fn field(&self, name: &str) -> Option<&str> {
        self.fields.iter().find(|(found, _)| found == name).map(|(_, value)| value.as_str())
    }

    pub fn receive(&mut self, data: &[u8]) {
        for fragment in data.chunks(PERIOD) {
            self.is_corrupt |= fragment != payload(self.bytes, fragment.len());
            self.bytes += fragment.len();
        }
    }

    pub fn end(&mut self, ending: Ending) {
        self.ending.get_or_insert(ending);
    }

    /// Ends both directions.
    pub fn abort(&mut self, ending: Ending) {
        self.end(ending);
        if !self.has_sent_all {
            self.aborted.get_or_insert(ending);
        }
    }

    /// Whether neither direction can advance any more.
    pub fn is_over(&self) -> bool {
        self.ending.is_some() && (self.has_sent_all || self.aborted.is_some())
    }

    pub fn status(&self) -> Option<u16> {
        self.title.as_ref()?.parse().ok()
    }

    /// Whether the response is an error that the proxy generated. No backend sends these statuses.
    pub fn is_proxy_error(&self) -> bool {
        matches!(self.status(), Some(400 | 405 | 408 | 411 | 499..))
    }

    /// Describes the received message in the notation of `peers.txt`.
    pub fn describe(&self, sender: Option<&Stream>, shown: &[&str]) -> String {
        let mut words: Vec<String> = self.interim.iter().map(u16::to_string).collect();
        words.extend(self.title.clone());
        if self.is_proxy_error() {
            return words.join(" ");
        }
        let length = self.field("content-length");
        let lacks_data = self.bytes > 0
            && sender.is_some_and(|sender| !sender.has_sent_all || self.bytes < sender.queued);
        words.push(match self.ending {
            Some(Ending::Complete) => match length {
                Some(length) => format!("{}/{length}", self.bytes),
                None if lacks_data => "truncated".into(),
                None if self.is_streamed && self.bytes == 0 && self.status().is_none() => {
                    "0/chunked".into()
                }
                None => self.bytes.to_string(),
            },
            Some(ending) => format!("{ending:?}").to_lowercase(),
            None => "hangs".into(),
        });
        let mut text = words.join(" ");
        for (flag, word) in [(self.is_corrupt, " corrupt"), (self.has_trailers, " trailers")] {
            text += if flag { word } else { "" };
        }
        for name in shown {
            for (_, value) in self.fields.iter().filter(|(found, _)| found == name) {
                write!(text, " {name}=\"{value}\"").unwrap();
            }
        }
        text
    }
}
