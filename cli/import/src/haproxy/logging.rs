//! Translates the logging of a frontend.

use holdfast_schema::config::{AccessLog, LogFormat};

use super::proxy::Proxy;
use crate::Class;
use crate::context::Context;
use crate::model::Service;

/// Translates `option httplog` and `option tcplog`. In TCP mode, haproxy treats the former as the latter.
pub fn read(context: &mut Context<'_>, front: &Proxy<'_>, service: &mut Service) {
    let statement =
        ["httplog", "tcplog"].into_iter().find_map(|name| front.setting("option", name));
    let mut all = front.sections.iter().flat_map(|section| &section.children);
    let is_cancelled = all.any(|line| (line.keyword(), line.word(1)) == ("no", "log"))
        && front.setting("log", "").is_none();
    let Some(statement) = statement.filter(|_| !is_cancelled) else { return };
    let http = &mut service.options.http;
    // Directors get files, because journald's rate limit would also discard a director's own messages.
    http.access_log =
        if service.protocol.is_some() { AccessLog::Journal } else { AccessLog::Files };
    if statement.word(2) == "clf" {
        http.access_log_format = LogFormat::Combined;
    }
    context.explain(
        statement,
        Class::Approximated,
        "became `access-log`, whose lines have other fields",
    );
}
