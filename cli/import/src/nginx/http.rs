//! Translates the servers of an `http` block. All servers with the same `listen` address become one service.
//!
//! The directives are translated as follows:
//!
//! - `listen ... ssl`, `ssl_certificate` -> `protocol = "https"`, `certificates`
//! - `ssl_verify_client`, with one CA for all servers of an address; `ssl_crl` -> `client-ca`,
//!   `client-certificate-optional`, a rule's `require-certificate`
//! - `ssl_protocols`, `proxy_ssl_protocols`, `proxy_ssl_certificate` -> `tls-version`, `backend-tls-version`,
//!   `backend-certificate`
//! - `proxy_request_buffering`, or its default -> `request-body`
//! - `max_conns`, `queue` -> `max-connections`, `queue-timeout`, `max-queued`
//! - the default treatment of header names -> `keep-header-case`, `strict-header-names`
//! - `server_name`, `if ($host = ...)` -> a site, or a rule's `host`
//! - `server_name ~regex` or `www.*` -> `header = "Host ~ regex"`
//! - no `http2` -> `alpn = "http/1.1"`
//! - `location`, `location =`, `location ~` with literals after `^`, such as `^/(a|b)/` -> `path`; `path-prefix` if the
//!   prefix ends with `/`, and otherwise `path-start`
//! - any other `location ~` or `~*` -> `path-regex`
//! - `limit_except ... { deny all; }` -> `method`, `status = 403`
//! - a path in `proxy_pass`, `rewrite ^/a/(.*) /b/$1 break` -> `rewrite`
//! - `proxy_redirect` or `proxy_cookie_path` that reverses that rewrite -> `rewrite-corrects`
//! - `set_real_ip_from`, `real_ip_header`, the same in all servers of an address -> `trusted-proxies`,
//!   `trusted-header`; `trusted-only` with `listen ... proxy_protocol`
//! - `$remote_addr`, `$remote_port`, `$host`, `$request_uri`, `$request_id`, `$remote_user`, `$ssl_client_s_dn` ->
//!   variables
//! - `client_max_body_size`, or its default -> `max-body`
//! - the strictest `limit_req` by address or header -> `requests-per-second` or `-minute`, `request-burst`,
//!   `rate-header`
//! - `auth_basic`, `auth_request` -> `basic-auth`, `forward-auth`; with `satisfy any`, the allowed clients get a rule
//!   without a login
//! - `auth_request_set` for a header that keeps its name; `error_page 401 URL` -> `forward-auth-headers`;
//!   `forward-auth-login`
//! - `error_page` with a file that has its own location -> `error-page`
//! - `return`, a `rewrite` that redirects -> `redirect`, `status`, `body`
//! - `allow`, `deny` -> a rule's lists, or the listener's lists if all locations have the same restrictions
//! - `grpc_pass` -> `backend-protocol = "http2"`
//! - `keepalive_timeout`, `proxy_read_timeout` -> `idle-timeout`: the longer of them

use std::collections::{HashMap, HashSet};

use holdfast_schema::config::limits::NAME_CHARS;
use holdfast_schema::config::{ListenerProtocol, LogFormat};

use super::directives::{self, Levels, Script};
use super::harmless::Module;
use super::locations::{Kind, Location, Reader};
use super::selection::{self, Names, Server};
use super::sockets::{self, Listen};
use super::{Scope, access, defaults, limits, tls};
use crate::context::Context;
use crate::model::{Front, GZIP_REASON, MONITORING_REASON, Model, Rule, Service, UNKNOWN_CAUSE};
use crate::routing::{self, Cells, Edit, Test};
use crate::statement::Statement;
use crate::values::seconds;
use crate::{Class, Error};

/// An address, and the servers that listen on it. The parameters of one server's `listen` apply to all these servers.
struct Socket<'s> {
    front: Front,
    blocks: Vec<&'s Statement>,
    /// The index of the default server.
    default: usize,
    has_proxy_header: bool,
    closed_by: Vec<&'s Statement>,
}

pub fn read<'s>(
    context: &mut Context<'_>,
    scope: &Scope<'s>,
    model: &mut Model,
) -> Result<(), Error> {
    let blocks = || scope.statements.iter().filter(|statement| statement.keyword() == "server");
    let (mut sockets, mut positions) = (Vec::<Socket<'s>>::new(), HashMap::new());
    for block in blocks() {
        let has_tls = block.last("ssl").is_some_and(|switch| switch.take(1) == "on");
        for Listen { front, is_default, has_proxy_header, closed_by } in
            sockets::of_server(context, block, Module::Http)
        {
            let tls = has_tls || front.tls;
            let key = (front.host.clone(), front.ports.to_string());
            let position = *positions.entry(key).or_insert(sockets.len());
            if position == sockets.len() {
                sockets.push(Socket {
                    front,
                    blocks: Vec::new(),
                    default: 0,
                    has_proxy_header,
                    closed_by: Vec::new(),
                });
            }
            let socket = &mut sockets[position];
            socket.front.tls |= tls;
            socket.has_proxy_header |= has_proxy_header;
            socket.closed_by.extend(closed_by);
            if is_default {
                socket.default = socket.blocks.len();
            }
            socket.blocks.push(block);
        }
    }
    for socket in &sockets {
        match service(context, scope, socket, model)? {
            Some(service) => model.services.push(service),
            None => model.reserved.push(socket.front.clone()),
        }
    }
    for block in blocks() {
        let is_status = |location: &Statement| location.last("stub_status").is_some();
        if block.last("location").is_some() && block.all("location").all(is_status) {
            context.explain(block, Class::LeftOut, MONITORING_REASON);
        } else if block.is_handled() {
            for named in block.all("location").filter(|location| !location.is_handled()) {
                context.explain(named, Class::LeftOut, "proxies have no internal redirects");
            }
            Module::Http.explain_rest(context, &block.children);
        } else {
            context.explain(block, Class::LeftOut, super::UNUSED_REASON);
        }
    }
    Ok(())
}

fn service<'s>(
    context: &mut Context<'_>,
    scope: &Scope<'s>,
    Socket { front, blocks, default, has_proxy_header, closed_by }: &Socket<'s>,
    model: &mut Model,
) -> Result<Option<Service>, Error> {
    let mut service = Service::new(blocks[*default].origin(), "", 0);
    context.spend(front.origin.place, blocks.len() * (scope.statements.len() / 8))?;
    let is_trusting =
        access::trust(context, scope.statements, blocks, *has_proxy_header, &mut service).is_some();
    let mut reader = Reader { scope, model, cells: Cells::default(), forwarding: Vec::new() };
    let (mut servers, mut names) = (Vec::new(), HashSet::new());
    let mut cells = Cells::default();
    for (index, block) in blocks.iter().enumerate() {
        context.spend(block.place, scope.settings.rules.len() + block.children.len() / 4 + 200)?;
        let names = Names::read(context, block, &mut names);
        let only_names = names.exact().filter(|_| index != *default);
        servers.push(server(context, &mut reader, front, block, names, is_trusting)?);
        cells.merge(std::mem::take(&mut reader.cells), only_names);
    }
    let is_useful = |server: &Server<'_>| {
        server.scripts.iter().any(Script::answers)
            || server.locations.iter().any(Location::is_useful)
    };
    if !servers.iter().any(is_useful) {
        return Ok(None);
    }
    for block in blocks.iter() {
        _ = block.take(0);
    }
    let main = servers[*default].levels.clone();
    let name = Some(main.server_name).filter(|name| name.contains(char::is_alphanumeric));
    service.name = name.unwrap_or_default().chars().take(NAME_CHARS).collect();
    if *has_proxy_header && !is_trusting {
        let cause = "a PROXY header needs `real_ip_header proxy_protocol` and the same `set_real_ip_from` in all servers";
        service.close(context, &front.origin, cause);
    }
    service.fronts = vec![front.clone()];
    service.protocol =
        Some(if front.tls { ListenerProtocol::Https } else { ListenerProtocol::Http });
    if front.tls {
        tls::terminate(context, &mut servers, *default, &mut service.options.http);
    }
    move_access_rules(context, &mut servers, &mut service);
    for listen in closed_by.iter() {
        service.close(context, &listen.origin(), UNKNOWN_CAUSE);
    }
    settings(context, &reader, &main, &servers, &mut service);
    scope.limit(main.last("limit_conn"), &mut service);
    let http = &service.options.http;
    let (has_client_ca, is_optional) = (http.client_ca.is_some(), http.client_certificate_optional);
    routing::apply(context, &mut service, &cells, |cell| {
        let mut outcome = selection::decide(&servers, *default, cell);
        if !has_client_ca {
            super::headers::remove_subjects(&mut outcome);
            outcome
                .closed_by
                .extend(outcome.certificate_test.filter(|_| outcome.rule.redirect.is_none()));
        }
        outcome.rule.require_certificate = is_optional && outcome.certificate_test.is_some();
        outcome
    })?;
    Ok(Some(service))
}

fn server<'s>(
    context: &mut Context<'_>,
    reader: &mut Reader<'_, 's>,
    front: &Front,
    block: &'s Statement,
    names: Names<'s>,
    is_trusting: bool,
) -> Result<Server<'s>, Error> {
    names.tests.iter().for_each(|test| reader.cells.add(test));
    names.patterns.iter().for_each(|(_, test)| reader.cells.add(test));
    names.others.iter().for_each(|_| reader.cells.add(&Test::UNKNOWN));
    let first_name = block.all("server_name").next().map_or("", |statement| statement.word(1));
    let mut levels = Levels {
        lost_real_ip: None,
        blocks: vec![reader.scope.statements, &block.children],
        restrictions: Module::Http.restrictions(&block.children, &reader.scope.restrictions),
        server_name: first_name.trim_start_matches('.'),
        has_exact_name: names.tests.iter().any(|test| matches!(test, Test::Host(_))),
        tls: front.tls,
        port: front.ports.only(),
    };
    levels.lost_real_ip = levels.last("set_real_ip_from").filter(|_| !is_trusting);
    let mut rules = access::rules(context, &block.children);
    if rules.is_empty() {
        rules.clone_from(&reader.scope.settings.rules);
    }
    let scripts = directives::scripts(context, &levels, block, &mut reader.cells);
    let mut locations = reader.locations(context, &levels, block, &rules)?;
    if !locations.iter().any(|location| location.kind != Kind::Exact && location.path == "/") {
        locations.extend(reader.implicit_location(context, &levels, block, rules)?);
    }
    let edits = if scripts.iter().any(Script::answers) {
        super::headers::added_headers(context, &levels, false)
    } else {
        Vec::new()
    };
    let size = edits.iter().map(Edit::size).sum();
    context.spend(block.place, size)?;
    reader.cells.edits = reader.cells.edits.max(size);
    let max_body = limits::max_body(&levels);
    Ok(Server { block, levels, names, scripts, edits, max_body, locations, certificate_test: None })
}

/// Turns the access rules into the listener's lists, if all locations have the same rules.
fn move_access_rules(context: &mut Context<'_>, servers: &mut [Server<'_>], service: &mut Service) {
    fn collect<'l>(locations: &'l mut [Location<'_>], all: &mut Vec<&'l mut Vec<Rule>>) {
        for Location { rules, nested, .. } in locations {
            all.push(rules);
            collect(nested, all);
        }
    }
    let mut all = Vec::new();
    for server in servers.iter_mut() {
        collect(&mut server.locations, &mut all);
    }
    all.retain(|rules| access::verdict(rules) != Some(false));
    if all
        .first()
        .is_some_and(|first| access::verdict(first).is_none() && all.iter().all(|r| r == first))
    {
        for rules in all {
            service.rules = std::mem::take(rules);
        }
        let reason = "its `allow` and `deny` apply to the whole listener, and denied clients get no HTTP response";
        context.note(&service.origin, Class::Approximated, reason);
    }
}

/// Applies the settings that are per location in nginx, but per listener in Holdfast.
fn settings(
    context: &mut Context<'_>,
    reader: &Reader<'_, '_>,
    main: &Levels<'_>,
    servers: &[Server<'_>],
    service: &mut Service,
) {
    service.tcp_idle_ms = Some(limits::keep_alive_ms(main));
    let http = &mut service.options.http;
    http.header_timeout_ms = main.last("client_header_timeout").and_then(|s| s.value(1, seconds));
    // nginx drops request headers whose names have other characters than letters, digits and hyphens.
    let switches = |server: &Server<'_>| {
        let mut found =
            [("underscores_in_headers", "on"), ("ignore_invalid_headers", "off")].into_iter();
        found
            .any(|(keyword, value)| server.levels.last(keyword).is_some_and(|s| s.word(1) == value))
    };
    let forwards = !reader.forwarding.is_empty();
    (http.keep_header_case, http.strict_header_names) =
        (forwards, forwards && !servers.iter().all(switches));
    for server in servers.iter().filter(|server| switches(server) != http.strict_header_names) {
        server.levels.is_on("underscores_in_headers");
        server.levels.is_on("ignore_invalid_headers");
    }
    for (levels, pass, _) in &reader.forwarding {
        defaults::note(context, levels, pass);
        if let Some(statement) = levels.last("gzip").filter(|switch| switch.take(1) == "on") {
            http.gzip = true;
            context.explain(statement, Class::Approximated, GZIP_REASON);
            levels
                .last("gzip_types")
                .inspect(|types| context.explain(types, Class::Approximated, GZIP_REASON));
        }
    }
    let logs = servers.iter().flat_map(|server| server.levels.all("access_log"));
    for statement in logs.filter(|statement| statement.word(1) != "off") {
        http.access_log = super::log_destination(statement);
        http.access_log_format = LogFormat::Combined;
        let reason = "became `access-log`, in the combined format and for the whole listener";
        context.explain(statement, Class::Approximated, reason);
    }
    let Some((_, _, scheduler)) = reader.forwarding.first() else { return };
    service.options.scheduler = *scheduler;
    for (_, pass, _) in reader.forwarding.iter().filter(|(_, _, other)| other != scheduler) {
        context.note(
            &pass.origin(),
            Class::Approximated,
            "gets the scheduler of its listener's first upstream",
        );
    }
}
