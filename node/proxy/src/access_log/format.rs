//! Formats access log lines. Every line is printable ASCII, whatever the client has sent.

use std::io::Write;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use holdfast_schema::config::LogFormat;
use time::OffsetDateTime;
use time::macros::format_description;

use super::Entry;
use crate::metrics::NO_RULE;

// Longer values are truncated, so that even a fully escaped line fits in one journal entry of 48 KiB.
const MAX_URI_BYTES: usize = 4096;
const MAX_HEADER_BYTES: usize = 1024;
const MAX_NAME_BYTES: usize = 255;
const MAX_DETAIL_BYTES: usize = 512;

/// A thread's line buffer, with a cache of the formatted time of the current second.
#[derive(Default)]
pub(super) struct Formatter {
    line: Vec<u8>,
    second: Option<u64>,
    json_time: String,
    combined_time: String,
}

impl Formatter {
    /// Returns a line with its line feed. `time` is the time since the Unix epoch.
    pub fn line(
        &mut self,
        format: LogFormat,
        listener: &str,
        entry: &Entry,
        time: Duration,
    ) -> &[u8] {
        if self.second != Some(time.as_secs()) {
            self.second = Some(time.as_secs());
            let time = OffsetDateTime::UNIX_EPOCH + time;
            let json = format_description!("[year]-[month]-[day]T[hour]:[minute]:[second]");
            let combined = format_description!(
                "[day]/[month repr:short]/[year]:[hour]:[minute]:[second] +0000"
            );
            self.json_time = time.format(json).unwrap_or_default();
            self.combined_time = time.format(combined).unwrap_or_default();
        }
        self.line.clear();
        let mut line = Line { bytes: &mut self.line, format };
        match format {
            LogFormat::Json => line.json(listener, entry, &self.json_time, time.subsec_millis()),
            LogFormat::Combined => line.combined(listener, entry, &self.combined_time),
        }
        &self.line
    }
}

struct Line<'a> {
    bytes: &'a mut Vec<u8>,
    format: LogFormat,
}

impl Line<'_> {
    fn json(&mut self, listener: &str, entry: &Entry, second: &str, millis: u32) {
        self.raw("{\"time\":\"").raw(second).raw(".").digits(millis.into(), 3);
        self.raw("Z\",\"listener\":").text(listener.as_bytes(), MAX_NAME_BYTES);
        let rule = if entry.rule == NO_RULE { "" } else { entry.rule };
        self.raw(",\"rule\":").text(rule.as_bytes(), MAX_NAME_BYTES);
        self.raw(",\"client_address\":\"").address(entry.client.ip());
        self.raw("\",\"client_port\":").number(entry.client.port());
        self.raw(",\"listener_address\":\"").address(entry.listener.ip());
        self.raw("\",\"listener_port\":").number(entry.listener.port());
        self.raw(",\"backend\":");
        self.optional(entry.backend, |line, backend| line.raw("\"").socket(backend).raw("\""));
        self.raw(",\"request_time\":").seconds(entry.request_time);
        self.raw(",\"backend_response_time\":").optional(entry.backend_time, Self::seconds);
        self.raw(",\"status\":").status(entry.status);
        self.raw(",\"backend_status\":").optional(entry.backend_status, Self::number);
        self.raw(",\"request_length\":").number(entry.request_length);
        self.raw(",\"body_bytes_sent\":").number(entry.body_bytes_sent);
        self.raw(",\"method\":").text(entry.method.as_bytes(), MAX_NAME_BYTES);
        self.raw(",\"host\":").text(entry.host, MAX_NAME_BYTES);
        self.raw(",\"uri\":").text(entry.uri.as_bytes(), MAX_URI_BYTES);
        self.raw(",\"protocol\":").text(entry.protocol.as_bytes(), MAX_NAME_BYTES);
        self.raw(",\"referer\":").text(entry.referer, MAX_HEADER_BYTES);
        self.raw(",\"user_agent\":").text(entry.user_agent, MAX_HEADER_BYTES);
        self.raw(",\"error\":").text(entry.error.as_bytes(), MAX_NAME_BYTES);
        self.raw(",\"error_detail\":").text(entry.error_detail, MAX_DETAIL_BYTES);
        self.raw(",\"request_id\":").text(entry.request_id.as_bytes(), MAX_NAME_BYTES);
        self.raw(",\"user\":").text(entry.user.as_bytes(), MAX_NAME_BYTES);
        self.raw(",\"queue_time\":").optional(entry.queue_time, Self::seconds).raw("}\n");
    }

    /// Writes the fields of the combined log format, followed by the fields that only Holdfast logs.
    fn combined(&mut self, listener: &str, entry: &Entry, time: &str) {
        self.address(entry.client.ip()).raw(" - ");
        // Escape spaces in the user's name. The field is not quoted, so a space would shift the following fields.
        for (index, word) in entry.user.split(' ').enumerate() {
            self.raw(if index > 0 { "\\x20" } else { "" }).escaped(word.as_bytes(), MAX_NAME_BYTES);
        }
        self.raw(" [").raw(time).raw("] \"");
        self.escaped(entry.method.as_bytes(), MAX_NAME_BYTES).raw(" ");
        self.escaped(entry.uri.as_bytes(), MAX_URI_BYTES).raw(" ");
        self.escaped(entry.protocol.as_bytes(), MAX_NAME_BYTES).raw("\" ");
        self.status(entry.status).raw(" ").number(entry.body_bytes_sent).raw(" ");
        self.text(entry.referer, MAX_HEADER_BYTES)
            .raw(" ")
            .text(entry.user_agent, MAX_HEADER_BYTES);
        self.raw(" host=").text(entry.host, MAX_NAME_BYTES);
        self.raw(" listener=").escaped(listener.as_bytes(), MAX_NAME_BYTES);
        self.raw(" rule=").escaped(entry.rule.as_bytes(), MAX_NAME_BYTES);
        self.raw(" client_port=").number(entry.client.port());
        self.raw(" listener_address=").address(entry.listener.ip());
        self.raw(" listener_port=").number(entry.listener.port());
        self.raw(" backend=").optional(entry.backend, Self::socket);
        self.raw(" request_time=").seconds(entry.request_time);
        self.raw(" backend_response_time=").optional(entry.backend_time, Self::seconds);
        self.raw(" backend_status=").optional(entry.backend_status, Self::number);
        self.raw(" request_length=").number(entry.request_length);
        self.raw(" error=").escaped(entry.error.as_bytes(), MAX_NAME_BYTES);
        self.raw(" error_detail=").text(entry.error_detail, MAX_DETAIL_BYTES);
        self.raw(" request_id=").escaped(entry.request_id.as_bytes(), MAX_NAME_BYTES);
        self.raw(" queue_time=").optional(entry.queue_time, Self::seconds).raw("\n");
    }

    fn raw(&mut self, text: &str) -> &mut Self {
        self.bytes.extend_from_slice(text.as_bytes());
        self
    }

    fn optional<T>(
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

    fn status(&mut self, status: u16) -> &mut Self {
        self.optional((status != 0).then_some(status), Self::number)
    }

    fn number(&mut self, value: impl Into<u64>) -> &mut Self {
        self.digits(value.into(), 1)
    }

    /// Writes a number with at least `width` digits. This avoids the cost of `write!` for each field.
    fn digits(&mut self, mut value: u64, width: usize) -> &mut Self {
        let mut digits = [b'0'; 20];
        let mut start = digits.len();
        while value > 0 {
            start -= 1;
            digits[start] += (value % 10) as u8;
            value /= 10;
        }
        self.bytes.extend_from_slice(&digits[start.min(digits.len() - width)..]);
        self
    }

    fn seconds(&mut self, time: Duration) -> &mut Self {
        self.number(time.as_secs()).raw(".").digits(time.subsec_micros().into(), 6)
    }

    fn address(&mut self, address: IpAddr) -> &mut Self {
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

    fn socket(&mut self, socket: SocketAddr) -> &mut Self {
        let (before, after) = if socket.is_ipv6() { ("[", "]:") } else { ("", ":") };
        self.raw(before).address(socket.ip()).raw(after).number(socket.port())
    }

    /// Writes text in quotes.
    fn text(&mut self, text: &[u8], limit: usize) -> &mut Self {
        if text.is_empty() && self.format == LogFormat::Json {
            return self.raw("null");
        }
        self.raw("\"").escaped(text, limit).raw("\"")
    }

    fn escaped(&mut self, text: &[u8], limit: usize) -> &mut Self {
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
