//! Reads the addresses and parameters of `listen`.

use holdfast_schema::config::{NumberSet, limits};
use holdfast_schema::flow::Protocol;

use super::harmless::{HTTP2_REASON, Module};
use crate::Class;
use crate::context::Context;
use crate::model::{Front, Host, PROCESS_REASON};
use crate::statement::{Statement, is_one_of};
use crate::values::split_port;

const HARMLESS_PARAMETERS: &str = "reuseport bind deferred backlog=* rcvbuf=* sndbuf=* so_keepalive=* fastopen=* \
    accept_filter=* multipath ipv6only=on default default_server spdy";

/// A `listen` statement.
pub struct Listen<'s> {
    pub front: Front,
    pub is_default: bool,
    pub has_proxy_header: bool,
    /// The `listen` statement, if one of its parameters may make nginx refuse clients.
    pub closed_by: Option<&'s Statement>,
}

/// Reads the `listen` statements of a server.
pub fn of_server<'s>(
    context: &mut Context<'_>,
    block: &'s Statement,
    module: Module,
) -> Vec<Listen<'s>> {
    if module == Module::Http && block.last("listen").is_none() {
        let front = Front::new(block.origin(), Host::parse("*"), 80, Protocol::Tcp);
        return vec![Listen { front, is_default: false, has_proxy_header: false, closed_by: None }];
    }
    block.all("listen").filter_map(|statement| listen(context, statement, module)).collect()
}

fn listen<'s>(
    context: &mut Context<'_>,
    statement: &'s Statement,
    module: Module,
) -> Option<Listen<'s>> {
    let http = module == Module::Http;
    let (host, ports) = statement.value(1, |text| {
        let (host, ports) = match split_port(text) {
            (host, "") if http && host.parse::<u32>().is_err() => (host, "80"),
            (ports, "") => ("*", ports),
            both => both,
        };
        Some((Host::parse(host), NumberSet::parse(ports, &limits::PORT).ok()?))
    })?;
    let mut front = Front::new(statement.origin(), host, ports.first(), Protocol::Tcp);
    front.ports = ports;
    let (mut closed_by, mut has_proxy_header) = (None, false);
    for index in 2..statement.len() {
        let mut explain =
            |class, reason| context.explain_words(statement, index..=index, class, reason);
        match statement.word(index) {
            "quic" | "http3" => {
                context.explain(statement, Class::LeftOut, "proxies do not serve HTTP/3");
                return None;
            }
            "http2" => explain(Class::NotNeeded, HTTP2_REASON),
            "udp" if !http => front.protocol = statement.value(index, |_| Some(Protocol::Udp))?,
            "ssl" => front.tls = statement.value(index, Some).is_some(),
            "ipv6only=off" => explain(Class::LeftOut, "IPv4 clients need a listener of their own"),
            option if is_one_of(option, HARMLESS_PARAMETERS) => {
                explain(Class::NotNeeded, PROCESS_REASON)
            }
            "proxy_protocol" if http => has_proxy_header = statement.value(index, Some).is_some(),
            "proxy_protocol" => {
                explain(Class::LeftOut, "directors neither require nor read a PROXY header");
                closed_by = Some(statement);
            }
            _ => closed_by = Some(statement),
        }
    }
    let is_default = statement.words_from(2).any(|word| word.starts_with("default"));
    Some(Listen { front, is_default, has_proxy_header, closed_by })
}
