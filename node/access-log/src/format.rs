//! Formats the values of a line. Every line is printable ASCII, whatever the client has sent.
//!
//! A client thus cannot forge a line. Every other byte is written as `\u00XX` in JSON and as `\xXX` in the combined
//! format. A value that is cut ends in `...`. JSON has times such as `2026-03-01T09:05:07.042Z`.

use std::io::Write;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use holdfast_schema::config::LogFormat;
use time::OffsetDateTime;
use time::macros::format_description;

/// The length after which a name is truncated.
pub const MAX_NAME_BYTES: usize = 255;

/// The subject of a line, such as a request or a connection.
pub trait Record {
    /// Writes the members that follow `time` and `listener` in the JSON object, each with its leading comma.
    fn json(&self, line: &mut Line<'_>);

    /// Writes the whole line in the combined format, without the line feed. `time` is in that format's notation.
    fn combined(&self, line: &mut Line<'_>, listener: &str, time: &str);
}

/// A thread's line buffer, with caches of formatted times.
#[derive(Default)]
pub struct Formatter {
    line: Vec<u8>,
    date: (Option<u64>, String),
    second: Option<u64>,
    combined_time: String,
}

impl Formatter {
    /// Returns a line with its line feed. `time` is the time since the Unix epoch.
    pub fn line(
        &mut self,
        format: LogFormat,
        listener: &str,
        record: &impl Record,
        time: Duration,
    ) -> &[u8] {
        self.line.clear();
        let mut line = Line { bytes: &mut self.line, date: &mut self.date, format };
        match format {
            LogFormat::Json => {
                line.raw("{\"time\":\"").timestamp(time);
                line.raw("\",\"listener\":").text(listener.as_bytes(), MAX_NAME_BYTES);
                record.json(&mut line);
                line.raw("}");
            }
            LogFormat::Combined => {
                if self.second != Some(time.as_secs()) {
                    self.second = Some(time.as_secs());
                    let notation = format_description!(
                        "[day]/[month repr:short]/[year]:[hour]:[minute]:[second] +0000"
                    );
                    let time = OffsetDateTime::UNIX_EPOCH + time;
                    self.combined_time = time.format(notation).unwrap_or_default();
                }
                record.combined(&mut line, listener, &self.combined_time);
            }
        }
        line.raw("\n");
        &self.line
    }
}

/// A line that is being written.
pub struct Line<'a> {
    bytes: &'a mut Vec<u8>,
    /// The day that was formatted last, counted from the Unix epoch, and its date.
    date: &'a mut (Option<u64>, String),
    format: LogFormat,
}

impl Line<'_> {
    /// Writes text that needs no escaping.
    #[inline]
    pub fn raw(&mut self, text: &str) -> &mut Self {
        self.bytes.extend_from_slice(text.as_bytes());
        self
    }

    /// Writes a value, or the format's mark for an absent value.
    #[inline]
    pub fn optional<T>(
        &mut self,
        value: Option<T>,
        write: impl FnOnce(&mut Self, T) -> &mut Self,
    ) -> &mut Self {
        match (value, self.format) {
            (Some(value), _) => write(self, value),
            (None, LogFormat::Json) => self.raw("null"),
            (None, LogFormat::Combined) => self.raw("-"),
        }
    }

    /// Writes a number.
    #[inline]
    pub fn number(&mut self, value: impl Into<u64>) -> &mut Self {
        self.digits(value.into(), 1)
    }

    /// Writes a number with at least `width` digits. This avoids the cost of `write!` for each field.
    #[inline]
    fn digits(&mut self, mut value: u64, width: usize) -> &mut Self {
        let start = self.bytes.len();
        let length = width.max(value.checked_ilog10().unwrap_or(0) as usize + 1);
        // A copy of constant length needs no call.
        self.bytes.extend_from_slice(&[0; 20]);
        self.bytes.truncate(start + length);
        for digit in self.bytes[start..].iter_mut().rev() {
            *digit = b'0' + (value % 10) as u8;
            value /= 10;
        }
        self
    }

    /// Writes seconds with six decimals.
    #[inline]
    pub fn seconds(&mut self, time: Duration) -> &mut Self {
        self.number(time.as_secs()).raw(".").digits(time.subsec_micros().into(), 6)
    }

    /// Writes a time since the Unix epoch, such as `2026-03-01T09:05:07.042Z`.
    pub fn timestamp(&mut self, time: Duration) -> &mut Self {
        let (day, second) = (time.as_secs() / 86_400, time.as_secs() % 86_400);
        if self.date.0 != Some(day) {
            // The calendar ends with the year 9999.
            let time = OffsetDateTime::from_unix_timestamp((day * 86_400).cast_signed());
            *self.date = (Some(day), time.unwrap_or(OffsetDateTime::UNIX_EPOCH).date().to_string());
        }
        self.bytes.extend_from_slice(self.date.1.as_bytes());
        self.raw("T").digits(second / 3_600, 2).raw(":").digits(second / 60 % 60, 2);
        self.raw(":")
            .digits(second % 60, 2)
            .raw(".")
            .digits(time.subsec_millis().into(), 3)
            .raw("Z")
    }

    /// Writes an IP address.
    #[inline]
    pub fn address(&mut self, address: IpAddr) -> &mut Self {
        match address {
            IpAddr::V4(address) => {
                let [a, b, c, d] = address.octets();
                self.number(a).raw(".").number(b).raw(".").number(c).raw(".").number(d)
            }
            IpAddr::V6(address) => {
                // Writing to a Vec cannot fail.
                let _ = write!(self.bytes, "{address}");
                self
            }
        }
    }

    /// Writes an IP address and a port.
    #[inline]
    pub fn socket(&mut self, socket: SocketAddr) -> &mut Self {
        let (before, after) = if socket.is_ipv6() { ("[", "]:") } else { ("", ":") };
        self.raw(before).address(socket.ip()).raw(after).number(socket.port())
    }

    /// Writes text in quotes.
    pub fn text(&mut self, text: &[u8], limit: usize) -> &mut Self {
        if text.is_empty() && self.format == LogFormat::Json {
            return self.raw("null");
        }
        self.raw("\"").escaped(text, limit).raw("\"")
    }

    /// Writes at most `limit` bytes of text, without quotes.
    #[inline]
    pub fn escaped(&mut self, text: &[u8], limit: usize) -> &mut Self {
        if text.is_empty() {
            return self.raw("-");
        }
        let is_special = |byte: &u8| !matches!(byte, b' '..=b'~') || matches!(byte, b'"' | b'\\');
        let mut rest = &text[..text.len().min(limit)];
        while let Some(index) = rest.iter().position(is_special) {
            self.bytes.extend_from_slice(&rest[..index]);
            match (self.format, rest[index]) {
                (LogFormat::Json, byte @ (b'"' | b'\\')) => self.bytes.extend([b'\\', byte]),
                (LogFormat::Json, byte) => self.raw("\\u00").hex(byte),
                (LogFormat::Combined, byte) => self.raw("\\x").hex(byte),
            }
            rest = &rest[index + 1..];
        }
        self.bytes.extend_from_slice(rest);
        self.raw(if text.len() > limit { "..." } else { "" })
    }

    fn hex(&mut self, byte: u8) {
        self.bytes.extend([byte >> 4, byte & 15].map(|n| b"0123456789ABCDEF"[usize::from(n)]));
    }
}
