//! Translates the servers of an `http` block. All servers with the same `listen` address become one service.

use std::collections::HashMap;

use holdfast_schema::config::{AccessLog, ListenerProtocol, LogFormat};
use holdfast_schema::flow::Protocol;

use super::directives::{self, Levels, Script};
use super::locations::{self, Location, Reader};
use super::{Scope, access, explain_rest, listen};
use crate::import::context::Context;
use crate::import::model::{Front, GZIP_REASON, Host, MONITORING_REASON, Model, Rule, Service};
use crate::import::routing::{self, Cell, Cells, Outcome, Test};
use crate::import::statement::Statement;
use crate::import::values::seconds;
use crate::import::{Class, Error};

/// nginx's defaults of `proxy_read_timeout` and `keepalive_timeout`.
const READ_TIMEOUT_MS: u32 = 60_000;
const KEEP_ALIVE_MS: u32 = 75_000;

/// An address, and the servers that listen on it. The default server is the first.
struct Socket<'s> {
    front: Front,
    blocks: Vec<&'s Statement>,
}

struct Server<'s> {
    block: &'s Statement,
    levels: Levels<'s>,
    names: Vec<Test>,
    scripts: Vec<Script<'s>>,
    locations: Vec<Location<'s>>,
    /// The statement that requires client certificates, if the listener cannot require the same.
    closed_by: Option<&'s Statement>,
}

pub fn read<'s>(
    context: &mut Context<'_>,
    scope: &Scope<'s>,
    model: &mut Model,
) -> Result<(), Error> {
    let blocks = || scope.statements.iter().filter(|statement| statement.keyword() == "server");
    let (mut sockets, mut positions) = (Vec::<Socket<'s>>::new(), HashMap::new());
    for block in blocks() {
        let is_status = |location: &Statement| location.last("stub_status").is_some();
        if block.last("location").is_some() && block.all("location").all(is_status) {
            context.explain(block, Class::NotNeeded, MONITORING_REASON);
            continue;
        }
        let mut fronts = Vec::new();
        for statement in block.all("listen") {
            let is_default = statement.words_from(2).any(|word| word.starts_with("default"));
            fronts.extend(listen(context, statement, true).map(|front| (front, is_default)));
        }
        if block.last("listen").is_none() {
            fronts.push((Front::new(block.origin(), Host::parse("*"), 80, Protocol::Tcp), false));
        }
        for (mut front, is_default) in fronts {
            front.tls |= block.last("ssl").is_some_and(|switch| switch.take(1) == "on");
            let key = (front.host.clone(), front.ports.to_string());
            let position = *positions.entry(key).or_insert(sockets.len());
            if position == sockets.len() {
                sockets.push(Socket { front: front.clone(), blocks: Vec::new() });
            }
            let socket = &mut sockets[position];
            socket.front.tls |= front.tls;
            socket.blocks.insert(if is_default { 0 } else { socket.blocks.len() }, block);
        }
    }
    for socket in &sockets {
        let service = service(context, scope, socket, model)?;
        model.services.extend(service);
    }
    for block in blocks().filter(|block| !block.is_covered()) {
        match block.is_handled() {
            true => explain_rest(context, &block.children, true),
            false => context.explain(block, Class::LeftOut, super::UNUSED_REASON),
        }
    }
    Ok(())
}

fn service<'s>(
    context: &mut Context<'_>,
    scope: &Scope<'s>,
    Socket { front, blocks }: &Socket<'s>,
    model: &mut Model,
) -> Result<Option<Service>, Error> {
    let mut reader = Reader { scope, model, cells: Cells::default(), forwarding: Vec::new() };
    let mut servers = Vec::new();
    for block in blocks {
        context
            .spend(block.place, scope.statements.len() / 8 + scope.settings.rules.len() + 200)?;
        servers.push(server(context, &mut reader, front, block)?);
    }
    let is_useful = |server: &Server<'_>| {
        server.scripts.iter().any(Script::answers)
            || server.locations.iter().any(Location::is_useful)
    };
    if !servers.iter().any(is_useful) {
        return Ok(None);
    }
    blocks.iter().for_each(|block| _ = block.take(0));
    let name =
        Some(servers[0].levels.server_name).filter(|name| name.contains(char::is_alphanumeric));
    let mut service = Service::new(blocks[0].origin(), name.unwrap_or_default(), 0);
    service.fronts = vec![front.clone()];
    service.protocol =
        Some(if front.tls { ListenerProtocol::Https } else { ListenerProtocol::Http });
    if front.tls {
        terminate_tls(context, &mut servers, &mut service);
    }
    move_access_rules(context, &mut servers, &mut service);
    settings(context, &reader, &servers, &mut service);
    scope.limit(servers[0].levels.last("limit_conn"), &mut service);
    routing::apply(context, &mut service, &reader.cells, |cell| decide(&servers, cell))?;
    Ok(Some(service))
}

fn server<'s>(
    context: &mut Context<'_>,
    reader: &mut Reader<'_, 's>,
    front: &Front,
    block: &'s Statement,
) -> Result<Server<'s>, Error> {
    let mut names = Vec::new();
    for statement in block.all("server_name") {
        statement.take_all();
        for name in statement.words_from(1).filter(|name| !matches!(*name, "_" | "")) {
            let test = name.strip_prefix('.').map_or_else(|| Test::host(name), Test::domain);
            if test.has_unknown_part() {
                let reason = "rules match only exact names and `*.DOMAIN`, so other hosts go to the default server";
                context.note(&statement.origin(), Class::LeftOut, reason);
            }
            reader.cells.add(&test);
            match test {
                Test::Any(tests) => names.extend(tests),
                test => names.push(test),
            }
        }
    }
    let levels = Levels {
        blocks: vec![reader.scope.statements, &block.children],
        server_name: block.all("server_name").next().map_or("", |statement| statement.word(1)),
        tls: front.tls,
        port: front.ports.only(),
    };
    let mut rules = access::rules(context, &block.children);
    if rules.is_empty() {
        rules.clone_from(&reader.scope.settings.rules);
    }
    let scripts = directives::scripts(context, &levels, block, &mut reader.cells);
    let locations = reader.locations(context, &levels, block, &rules)?;
    Ok(Server { block, levels, names, scripts, locations, closed_by: None })
}

/// Decides a cell by the server that nginx selects: by exact name, then by the longest wildcard, or else the default.
fn decide<'s>(servers: &[Server<'s>], cell: &Cell<'_>) -> Outcome<'s> {
    let ranked = servers.iter().rev().filter_map(|server| {
        Some((
            server
                .names
                .iter()
                .filter(|name| name.at(cell).holds())
                .map(Test::specificity)
                .max()?,
            server,
        ))
    });
    let mut outcome = Outcome::default();
    let server =
        ranked.max_by_key(|(rank, _)| *rank).map(|(_, server)| server).unwrap_or_else(|| {
            // A server whose name rules cannot match may restrict these requests.
            let restricts = |server: &&Server<'_>| {
                server.names.contains(&Test::UNKNOWN)
                    && (server.closed_by.is_some()
                        || server.scripts.iter().any(Script::restricts)
                        || server.locations.iter().any(Location::restricts))
            };
            outcome
                .closed_by
                .extend(servers[1..].iter().filter(restricts).map(|server| server.block));
            &servers[0]
        });
    outcome.closed_by.extend(server.closed_by);
    if !directives::run(&server.scripts, cell, &mut outcome) {
        locations::decide(&server.locations, cell, &mut outcome);
    }
    outcome
}

fn terminate_tls(context: &mut Context<'_>, servers: &mut [Server<'_>], service: &mut Service) {
    let http = &mut service.options.http;
    for Server { levels, .. } in servers.iter() {
        for (chain, key) in
            levels.all("ssl_certificate").into_iter().zip(levels.all("ssl_certificate_key"))
        {
            let name = context.certificate(&chain.origin(), chain.take(1), key.take(1));
            if !http.certificates.contains(&name) {
                http.certificates.push(name);
            }
        }
    }
    fn required<'s>(server: &Server<'s>) -> Option<&'s Statement> {
        server.levels.last("ssl_verify_client").filter(|statement| statement.word(1) == "on")
    }
    fn ca<'s>(server: &Server<'s>) -> Option<&'s Statement> {
        required(server).and(server.levels.last("ssl_client_certificate"))
    }
    let file = |server: &Server<'_>| ca(server).map(|statement| statement.word(1).to_owned());
    let shared = ca(&servers[0]).filter(|_| servers.iter().all(|s| file(s) == file(&servers[0])));
    http.client_ca =
        shared.map(|statement| context.authority(&statement.origin(), statement.word(1)));
    for server in servers {
        let Some(statement) = required(server) else { continue };
        statement.take(1);
        server.closed_by = shared.map_or(Some(statement), |_| server.levels.last("ssl_crl"));
        ca(server).filter(|_| shared.is_some()).inspect(|statement| _ = statement.take(1));
    }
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
    servers.iter_mut().for_each(|server| collect(&mut server.locations, &mut all));
    all.retain(|rules| access::verdict(rules) != Some(false));
    if all
        .first()
        .is_some_and(|first| access::verdict(first).is_none() && all.iter().all(|r| r == first))
    {
        all.into_iter().for_each(|rules| service.rules = std::mem::take(rules));
        let reason = "its `allow` and `deny` apply to the whole listener, and denied clients get no HTTP response";
        context.note(&service.origin, Class::Approximated, reason);
    }
}

/// Applies the settings that nginx has for each location, and Holdfast for each listener.
fn settings(
    context: &mut Context<'_>,
    reader: &Reader<'_, '_>,
    servers: &[Server<'_>],
    service: &mut Service,
) {
    let mut longest = |keywords: [&str; 2], default: Option<u32>| {
        let find = |levels: &Levels<'_>| {
            let statement = keywords.iter().find_map(|keyword| levels.last(keyword));
            statement.and_then(|s| Some((s.origin(), s.value(1, seconds)?)))
        };
        let found: Vec<_> = reader.forwarding.iter().map(|(levels, ..)| find(levels)).collect();
        let longest =
            found.iter().map(|found| found.as_ref().map(|found| found.1).or(default)).max()?;
        for (origin, _) in found.iter().flatten().filter(|found| Some(found.1) != longest) {
            context.note(
                origin,
                Class::Approximated,
                "the listener has the longest value among its locations",
            );
        }
        longest
    };
    let read = longest(["proxy_read_timeout", "grpc_read_timeout"], Some(READ_TIMEOUT_MS));
    let connect = longest(["proxy_connect_timeout", "grpc_connect_timeout"], None);
    let main = &servers[0].levels;
    let duration = |keyword| main.last(keyword).and_then(|statement| statement.value(1, seconds));
    service.tcp_idle_ms = read.max(duration("keepalive_timeout").or(Some(KEEP_ALIVE_MS)));
    let http = &mut service.options.http;
    http.response_timeout_ms = read.filter(|_| read != service.tcp_idle_ms);
    (http.connect_timeout_ms, http.header_timeout_ms) =
        (connect, duration("client_header_timeout"));
    for (levels, ..) in &reader.forwarding {
        if let Some(statement) = levels.last("gzip").filter(|switch| switch.take(1) == "on") {
            http.gzip = true;
            context.explain(statement, Class::Approximated, GZIP_REASON);
        }
    }
    let logs = servers.iter().flat_map(|server| server.levels.all("access_log"));
    for statement in logs.filter(|statement| statement.word(1) != "off") {
        let is_file =
            !statement.word(1).starts_with("/dev/") && !statement.word(1).starts_with("syslog:");
        http.access_log = if is_file { AccessLog::Files } else { AccessLog::Journal };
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
