//! Formats the line of an ended session.
//!
//! The duration is exact to the millisecond. In the combined format, the request is `- - TCP` or `- - UDP`, the status
//! is absent, and the size is `bytes_sent`.

use std::net::SocketAddr;
use std::time::Duration;

use holdfast_access_log::{Line, MAX_NAME_BYTES, Record};
use holdfast_director::session::EndedSession;
use holdfast_schema::flow::Protocol;
use holdfast_schema::session::ForwardingMode;

pub(super) struct SessionLine<'s> {
    pub session: &'s EndedSession,
    /// The backend's address, if this director knows it.
    pub backend: Option<SocketAddr>,
}

impl SessionLine<'_> {
    fn protocol(&self) -> &'static str {
        match self.session.key.protocol {
            Protocol::Tcp => "TCP",
            Protocol::Udp => "UDP",
        }
    }

    /// The LIP and the local port. In the other modes, the backend sees the client's address.
    fn local(&self) -> Option<SocketAddr> {
        (self.session.mode == ForwardingMode::FullNat).then(|| self.session.reply.destination())
    }

    fn bytes_sent(&self) -> Option<u64> {
        (!self.session.mode.is_direct()).then_some(self.session.backend_bytes)
    }

    fn partial(&self) -> &'static str {
        if self.session.is_partial { "true" } else { "false" }
    }
}

impl Record for SessionLine<'_> {
    fn json(&self, line: &mut Line<'_>) {
        let session = self.session;
        let local = self.local();
        line.raw(",\"protocol\":\"").raw(self.protocol());
        line.raw("\",\"client_address\":\"").address(session.key.source().ip());
        line.raw("\",\"client_port\":").number(session.key.src_port);
        line.raw(",\"listener_address\":\"").address(session.key.destination().ip());
        line.raw("\",\"listener_port\":").number(session.key.dst_port);
        line.raw(",\"local_address\":");
        line.optional(local, |line, local| line.raw("\"").address(local.ip()).raw("\""));
        line.raw(",\"local_port\":").optional(local.map(|local| local.port()), Line::number);
        line.raw(",\"backend\":");
        line.optional(self.backend, |line, backend| line.raw("\"").socket(backend).raw("\""));
        line.raw(",\"start\":\"").timestamp(Duration::from_millis(session.start_ms));
        line.raw("\",\"duration\":").seconds(Duration::from_millis(session.duration_ms));
        line.raw(",\"bytes_received\":").number(session.client_bytes);
        line.raw(",\"bytes_sent\":").optional(self.bytes_sent(), Line::number);
        line.raw(",\"partial\":").raw(self.partial());
        line.raw(",\"reason\":\"").raw(session.reason.label()).raw("\"");
    }

    /// The standard fields are those of a `tls` listener's line, so that the same parsers read both.
    fn combined(&self, line: &mut Line<'_>, listener: &str, time: &str) {
        let session = self.session;
        let local = self.local();
        line.address(session.key.source().ip()).raw(" - - [").raw(time);
        line.raw("] \"- - ").raw(self.protocol()).raw("\" - ");
        line.optional(self.bytes_sent(), Line::number);
        line.raw(" \"-\" \"-\" listener=").escaped(listener.as_bytes(), MAX_NAME_BYTES);
        line.raw(" client_port=").number(session.key.src_port);
        line.raw(" listener_address=").address(session.key.destination().ip());
        line.raw(" listener_port=").number(session.key.dst_port);
        line.raw(" local_address=").optional(local.map(|local| local.ip()), Line::address);
        line.raw(" local_port=").optional(local.map(|local| local.port()), Line::number);
        line.raw(" backend=").optional(self.backend, Line::socket);
        line.raw(" start=").timestamp(Duration::from_millis(session.start_ms));
        line.raw(" duration=").seconds(Duration::from_millis(session.duration_ms));
        line.raw(" bytes_received=").number(session.client_bytes);
        line.raw(" partial=").raw(self.partial());
        line.raw(" reason=").raw(session.reason.label());
    }
}
