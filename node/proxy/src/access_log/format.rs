//! Formats the line of a request.
//!
//! A URI is cut after 4,096 bytes, `referer` and `user_agent` after 1,024, `error_detail` after 512, and other text
//! after 255. In the combined format, the user is the third field.
//!
//! The fields of a request that could not be read are absent. In HTTP/1, `error_detail` then has the parser's message
//! and up to 200 bytes of the first line. `stream_rejected` marks an HTTP/2 request that was malformed or exceeded a
//! limit: the client received a reset, and the line has status 400.

use holdfast_access_log::{Line, MAX_NAME_BYTES, Record};

use super::Entry;
use crate::metrics::NO_RULE;

// Longer values are truncated, so that even a fully escaped line fits in one journal entry of 48 KiB.
const MAX_URI_BYTES: usize = 4096;
const MAX_HEADER_BYTES: usize = 1024;
const MAX_DETAIL_BYTES: usize = 512;

impl Entry<'_> {
    fn sent_status(&self) -> Option<u16> {
        (self.status != 0).then_some(self.status)
    }
}

impl Record for Entry<'_> {
    fn json(&self, line: &mut Line<'_>) {
        let rule = if self.rule == NO_RULE { "" } else { self.rule };
        line.raw(",\"rule\":").text(rule.as_bytes(), MAX_NAME_BYTES);
        line.raw(",\"client_address\":\"").address(self.client.ip());
        line.raw("\",\"client_port\":").number(self.client.port());
        line.raw(",\"listener_address\":\"").address(self.listener.ip());
        line.raw("\",\"listener_port\":").number(self.listener.port());
        line.raw(",\"backend\":");
        line.optional(self.backend, |line, backend| line.raw("\"").socket(backend).raw("\""));
        line.raw(",\"request_time\":").seconds(self.request_time);
        line.raw(",\"backend_response_time\":").optional(self.backend_time, Line::seconds);
        line.raw(",\"status\":").optional(self.sent_status(), Line::number);
        line.raw(",\"backend_status\":").optional(self.backend_status, Line::number);
        line.raw(",\"request_length\":").number(self.request_length);
        line.raw(",\"body_bytes_sent\":").number(self.body_bytes_sent);
        line.raw(",\"method\":").text(self.method.as_bytes(), MAX_NAME_BYTES);
        line.raw(",\"host\":").text(self.host, MAX_NAME_BYTES);
        line.raw(",\"uri\":").text(self.uri.as_bytes(), MAX_URI_BYTES);
        line.raw(",\"protocol\":").text(self.protocol.as_bytes(), MAX_NAME_BYTES);
        line.raw(",\"referer\":").text(self.referer, MAX_HEADER_BYTES);
        line.raw(",\"user_agent\":").text(self.user_agent, MAX_HEADER_BYTES);
        line.raw(",\"error\":").text(self.error.as_bytes(), MAX_NAME_BYTES);
        line.raw(",\"error_detail\":").text(self.error_detail, MAX_DETAIL_BYTES);
        line.raw(",\"request_id\":").text(self.request_id.as_bytes(), MAX_NAME_BYTES);
        line.raw(",\"user\":").text(self.user.as_bytes(), MAX_NAME_BYTES);
        line.raw(",\"queue_time\":").optional(self.queue_time, Line::seconds);
    }

    /// Writes the fields of the combined log format, followed by the fields that only Holdfast logs.
    fn combined(&self, line: &mut Line<'_>, listener: &str, time: &str) {
        line.address(self.client.ip()).raw(" - ");
        // Escape spaces in the user's name. The field is not quoted, so a space would shift the following fields.
        for (index, word) in self.user.split(' ').enumerate() {
            line.raw(if index > 0 { "\\x20" } else { "" }).escaped(word.as_bytes(), MAX_NAME_BYTES);
        }
        line.raw(" [").raw(time).raw("] \"");
        line.escaped(self.method.as_bytes(), MAX_NAME_BYTES).raw(" ");
        line.escaped(self.uri.as_bytes(), MAX_URI_BYTES).raw(" ");
        line.escaped(self.protocol.as_bytes(), MAX_NAME_BYTES).raw("\" ");
        line.optional(self.sent_status(), Line::number)
            .raw(" ")
            .number(self.body_bytes_sent)
            .raw(" ");
        line.text(self.referer, MAX_HEADER_BYTES).raw(" ").text(self.user_agent, MAX_HEADER_BYTES);
        line.raw(" host=").text(self.host, MAX_NAME_BYTES);
        line.raw(" listener=").escaped(listener.as_bytes(), MAX_NAME_BYTES);
        line.raw(" rule=").escaped(self.rule.as_bytes(), MAX_NAME_BYTES);
        line.raw(" client_port=").number(self.client.port());
        line.raw(" listener_address=").address(self.listener.ip());
        line.raw(" listener_port=").number(self.listener.port());
        line.raw(" backend=").optional(self.backend, Line::socket);
        line.raw(" request_time=").seconds(self.request_time);
        line.raw(" backend_response_time=").optional(self.backend_time, Line::seconds);
        line.raw(" backend_status=").optional(self.backend_status, Line::number);
        line.raw(" request_length=").number(self.request_length);
        line.raw(" error=").escaped(self.error.as_bytes(), MAX_NAME_BYTES);
        line.raw(" error_detail=").text(self.error_detail, MAX_DETAIL_BYTES);
        line.raw(" request_id=").escaped(self.request_id.as_bytes(), MAX_NAME_BYTES);
        line.raw(" queue_time=").optional(self.queue_time, Line::seconds);
    }
}
