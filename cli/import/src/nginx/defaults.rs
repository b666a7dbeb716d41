//! Reports the defaults of nginx that change what clients or servers see, and that an import does not reproduce.

use super::directives::Levels;
use crate::context::Context;
use crate::model::FORWARDED_REASON;
use crate::statement::Statement;

/// Each entry has the keyword whose presence makes the note unnecessary, the default, and the difference.
const DEFAULTS: &[(&str, &str, &str)] = &[
    ("proxy_buffering", "proxy_buffering on", BUFFERING_REASON),
    (
        "proxy_http_version",
        "proxy_http_version 1.0",
        "proxies use HTTP/1.1, reuse connections and pass WebSockets on; set `backend-keep-alive = 0` for a server \
         that handles one connection at a time",
    ),
    (
        "",
        "hidden response headers",
        "clients receive `Server` and `X-Accel-*` unless you list them in `remove-response-headers`, and \
         `X-Accel-Redirect` has no effect",
    ),
    ("set_real_ip_from", "X-Forwarded-* is passed on", FORWARDED_REASON),
    (
        "proxy_connect_timeout",
        "proxy_connect_timeout 60s",
        "`connect-timeout` is 5s, so that a dead server delays clients less",
    ),
    ("client_header_timeout", "client_header_timeout 60s", "`header-timeout` is 10s"),
    (
        "proxy_next_upstream",
        "proxy_next_upstream error timeout",
        "a request whose response times out is not sent to another server",
    ),
    (
        "",
        "TRACE is refused",
        "servers receive it; a rule with `method = \"TRACE\"` and `status = 405` refuses it",
    ),
];

pub const BUFFERING_REASON: &str =
    "responses are streamed, so a client that reads a large response slowly occupies its server";

/// Writes the notes for the location whose `proxy_pass` or `grpc_pass` is `pass`.
pub fn note(context: &mut Context<'_>, levels: &Levels<'_>, pass: &Statement) {
    if pass.keyword() != "proxy_pass" {
        return;
    }
    for (_, default, reason) in
        DEFAULTS.iter().filter(|(keyword, ..)| levels.last(keyword).is_none())
    {
        context.note_default(pass.place, default, reason);
    }
}
