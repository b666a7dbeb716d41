//! Translates the servers of a `stream` block.

use std::collections::HashMap;

use holdfast_schema::config::{ClientAddress, ListenerProtocol, limits};
use holdfast_schema::flow::Protocol;

use super::harmless::Module;
use super::upstream::Upstream;
use super::{Scope, access, sockets};
use crate::context::Context;
use crate::model::{Front, IDLE_REASON, Model, Pool, Rule, Service, UNKNOWN_CAUSE};
use crate::routing::{self, Cells, Outcome, Test};
use crate::statement::Statement;
use crate::values::{number, seconds};
use crate::{Class, Error};

/// The settings that a server inherits from its enclosing block.
#[derive(Clone, Default)]
pub struct Settings<'s> {
    timeout: Option<&'s Statement>,
    proxy_protocol: Option<bool>,
    tls: Option<bool>,
    next_upstream: Option<bool>,
    tries: Option<u32>,
    responses: Option<u8>,
    limit: Option<&'s Statement>,
    log: Option<&'s Statement>,
    preread: Option<&'s Statement>,
    verify_client: Option<&'s Statement>,
    pub rules: Vec<Rule>,
}

impl<'s> Settings<'s> {
    /// Reads the access rules of an `http` block. The other settings are read when each `server` block is translated.
    pub fn of_http(context: &mut Context<'_>, statements: &[Statement]) -> Settings<'s> {
        Settings { rules: access::rules(context, statements), ..Default::default() }
    }

    /// Overrides the settings with those among the statements.
    pub fn with(mut self, context: &mut Context<'_>, statements: &'s [Statement]) -> Settings<'s> {
        for statement in statements {
            let switch =
                || statement.value(1, |word| matches!(word, "on" | "off").then_some(word == "on"));
            let if_on = Some(statement).filter(|statement| statement.word(1) == "on");
            match statement.keyword() {
                "proxy_timeout" => self.timeout = statement.value(1, seconds).map(|_| statement),
                "proxy_protocol" => self.proxy_protocol = switch(),
                "proxy_ssl" => self.tls = switch(),
                "proxy_next_upstream" => self.next_upstream = switch(),
                "proxy_next_upstream_tries" => {
                    self.tries = statement.value(1, number).filter(|n| *n > 0)
                }
                "proxy_responses" => {
                    let supported = |word| number(word).filter(|n| limits::UDP_REPLIES.contains(n));
                    self.responses = statement.value(1, supported).map(|n| n as u8);
                }
                "limit_conn" => self.limit = Some(statement),
                "access_log" => self.log = Some(statement).filter(|log| log.word(1) != "off"),
                "ssl_preread" => self.preread = if_on,
                "ssl_verify_client" => {
                    self.verify_client =
                        Some(statement).filter(|s| matches!(s.word(1), "on" | "optional"))
                }
                _ => {}
            }
        }
        let rules = access::rules(context, statements);
        if !rules.is_empty() {
            self.rules = rules;
        }
        self
    }
}

pub fn read(context: &mut Context<'_>, scope: &Scope<'_>, model: &mut Model) -> Result<(), Error> {
    let (mut servers, mut counts) = (Vec::new(), HashMap::new());
    let address = |front: &Front| (front.host.clone(), front.ports.first(), front.protocol);
    for block in scope.statements.iter().filter(|statement| statement.keyword() == "server") {
        let listens = sockets::of_server(context, block, Module::Stream);
        for listen in listens.iter() {
            *counts.entry(address(&listen.front)).or_insert(0) += 1;
        }
        // Translate the TLS and the plain addresses as separate servers, because they may need different kinds of
        // listener.
        let (secure, plain): (Vec<_>, Vec<_>) =
            listens.into_iter().partition(|listen| listen.front.tls);
        let has_plain = !plain.is_empty() || secure.is_empty();
        servers.extend((!secure.is_empty()).then_some((block, secure)));
        servers.extend(has_plain.then_some((block, plain)));
    }
    for (block, listens) in servers {
        // Each server processes the inherited statements again.
        context.spend(block.place, scope.settings.rules.len() + scope.restrictions.len() + 200)?;
        let fronts: Vec<_> = listens.iter().map(|listen| listen.front.clone()).collect();
        let Some(mut service) = server(context, scope, block, &fronts, model)? else {
            context.explain(block, Class::LeftOut, super::UNUSED_REASON);
            model.reserved.extend(fronts);
            continue;
        };
        let restrictions = Module::Stream.restrictions(&block.children, &scope.restrictions);
        for statement in listens.iter().filter_map(|listen| listen.closed_by).chain(restrictions) {
            service.close(context, &statement.origin(), UNKNOWN_CAUSE);
        }
        for front in fronts.iter().filter(|front| counts[&address(front)] > 1) {
            let cause = "nginx chooses among the servers of this address by the TLS server name";
            service.close(context, &front.origin, cause);
        }
        model.services.push(service);
    }
    Ok(())
}

fn server<'s>(
    context: &mut Context<'_>,
    scope: &Scope<'s>,
    block: &'s Statement,
    fronts: &[Front],
    model: &mut Model,
) -> Result<Option<Service>, Error> {
    let Some(pass) = block.last("proxy_pass") else { return Ok(None) };
    if fronts.is_empty() {
        return Ok(None);
    }
    let settings = scope.settings.clone().with(context, &block.children);
    let mut service = Service::new(pass.origin(), "", 0);
    (service.fronts, service.rules) = (fronts.to_vec(), settings.rules);
    let map = scope.maps.get(pass.take(1)).copied();
    context.spend(pass.place, map.map_or(0, |map| map.children.len()))?;
    for statement in block.all("set").filter(|set| set.word(1) == pass.word(1)) {
        service.close(context, &statement.origin(), UNKNOWN_CAUSE);
    }
    let is_plain_tcp = |front: &Front| front.protocol == Protocol::Tcp && !front.tls;
    let upstream = match (map, settings.preread) {
        (Some(map), Some(preread))
            if map.word(1) == "$ssl_preread_server_name"
                && service.fronts.iter().all(is_plain_tcp) =>
        {
            preread.take(1);
            by_server_name(context, scope, map, model, &mut service)?
        }
        (Some(map), _) => {
            let mut entries = map.children.iter().filter(|entry| entry.len() == 2);
            let default = map.last("default");
            let name = default.or(entries.clone().next()).map_or("", |entry| entry.word(1));
            if default.is_none() || entries.any(|entry| entry.word(1) != name) {
                let cause = "a TCP listener has one group, so it denies every client that the `map` may send elsewhere";
                service.close(context, &pass.origin(), cause);
            }
            target(context, scope, pass, name, model)
        }
        (None, _) => target(context, scope, pass, pass.word(1), model),
    };
    let Some(Upstream { pool, scheduler, .. }) = upstream else { return Ok(None) };
    block.take(0);
    let servers = &model.pools[pool];
    if service.protocol.is_none() {
        (service.name, service.pool) =
            (servers.name.chars().take(limits::NAME_CHARS).collect(), Some(pool));
    }
    service.server_tls = settings.tls == Some(true);
    if !service.server_tls && fronts.iter().all(|f| f.tls && f.protocol == Protocol::Tcp) {
        context.spend(block.place, scope.statements.len() / 8)?;
        terminate_tls(context, scope, block, settings.verify_client, &mut service);
    }
    let is_unverified = fronts[0].tls && service.options.http.client_ca.is_none();
    if let Some(statement) = settings.verify_client.filter(|_| is_unverified) {
        service.close(
            context,
            &statement.origin(),
            "this listener cannot require client certificates",
        );
    }
    let timeout =
        settings.timeout.and_then(|statement| seconds(statement.word(1))).or(Some(600_000));
    let has_tcp = service.fronts.iter().any(|front| front.protocol == Protocol::Tcp);
    match settings.timeout {
        _ if !has_tcp || service.protocol.is_some() => {}
        Some(statement) => context.note(&statement.origin(), Class::Approximated, IDLE_REASON),
        None => context.note_default(block.place, "proxy_timeout 10m", IDLE_REASON),
    }
    (service.tcp_idle_ms, service.udp_idle_ms) = (timeout, timeout);
    let options = &mut service.options;
    options.scheduler = scheduler;
    options.udp_replies = settings.responses;
    if settings.proxy_protocol == Some(true) {
        options.client_address = ClientAddress::ProxyV1;
    }
    if settings.next_upstream != Some(false) && service.protocol.is_none() {
        let tries = settings.tries.unwrap_or(u32::MAX).min(servers.servers.len() as u32);
        options.retries = Some(tries.saturating_sub(1).min(u8::MAX.into()) as u8);
    }
    if let Some(statement) = settings.log {
        options.http.access_log = super::log_destination(statement);
        let reason = "became `access-log`, whose lines have other fields";
        context.explain(statement, Class::Approximated, reason);
    }
    scope.limit(settings.limit, &mut service);
    Module::Stream.explain_rest(context, &block.children);
    Ok(Some(service))
}

fn terminate_tls(
    context: &mut Context<'_>,
    scope: &Scope<'_>,
    block: &Statement,
    verify_client: Option<&Statement>,
    service: &mut Service,
) {
    let all = |keyword| super::inherited(scope.statements, block, keyword);
    service.terminate_tls(context);
    let http = &mut service.options.http;
    for (chain, key) in all("ssl_certificate").zip(all("ssl_certificate_key")) {
        http.certificates.push(context.certificate(
            &chain.origin(),
            chain.take(1),
            key.take(1),
            &[],
        ));
    }
    if let Some((switch, ca)) = verify_client.zip(all("ssl_client_certificate").last()) {
        switch.take(1);
        let crl = all("ssl_crl").last().map(|crl| crl.take(1));
        http.client_ca = Some(context.authority(&ca.origin(), ca.take(1), crl));
        http.client_certificate_optional = switch.word(1) == "optional";
    }
    http.tls_version =
        all("ssl_protocols").last().and_then(|protocols| super::tls::version(context, protocols));
    for statement in all("ssl_alpn") {
        statement.take_all();
        http.alpn = statement.words_from(1).map(str::to_owned).collect();
    }
}

fn target(
    context: &mut Context<'_>,
    scope: &Scope<'_>,
    statement: &Statement,
    name: &str,
    model: &mut Model,
) -> Option<Upstream> {
    // A name without a port can only be an upstream.
    let is_known = name.contains(':') || scope.upstreams.contains_key(&name.to_ascii_lowercase());
    is_known.then(|| scope.target(context, statement, name, 0, model)).flatten()
}

/// Turns a `map` of server names into the rules of a `tls` listener. Returns the default or else the first upstream.
fn by_server_name(
    context: &mut Context<'_>,
    scope: &Scope<'_>,
    map: &Statement,
    model: &mut Model,
    service: &mut Service,
) -> Result<Option<Upstream>, Error> {
    map.take_all();
    let has_wildcards = map.last("hostnames").inspect(|statement| _ = statement.take(0)).is_some();
    let (mut cells, mut entries, mut default) = (Cells::default(), Vec::new(), None);
    let (default_name, mut keeps_default) = (map.last("default").map(|entry| entry.word(1)), true);
    for entry in map.children.iter().filter(|entry| entry.len() == 2) {
        let name = entry.keyword();
        let tests = match name.strip_prefix('.').filter(|_| has_wildcards) {
            Some(domain) => vec![Test::host(domain), Test::host(&format!("*{name}"))],
            None if name == "include" || name.contains('*') && !has_wildcards => {
                vec![Test::UNKNOWN]
            }
            None => vec![Test::host(name)],
        };
        if tests.contains(&Test::UNKNOWN) {
            let mut reason = "rules match only exact names and `*.DOMAIN`".to_owned();
            if default_name.is_some_and(|default| default != entry.word(1)) {
                keeps_default = false;
                reason += ", so the listener closes the connections of all other names; add rules, then set its `group`";
            }
            context.explain(entry, Class::LeftOut, reason);
            // Close the listener if this untranslated entry could take precedence over a translated name, as a wildcard
            // or an `include` can. Empty names, regular expressions and trailing wildcards never take precedence,
            // because nginx tries them last.
            let ranks_last = name.is_empty() || name.starts_with('~') || name.ends_with('*');
            if !ranks_last && (has_wildcards || name == "include") {
                service.close(context, &entry.origin(), UNKNOWN_CAUSE);
            }
            continue;
        }
        let upstream = target(context, scope, entry, entry.word(1), model);
        entry.take_all();
        if name == "default" {
            default = upstream;
            continue;
        }
        let pool = upstream.map_or_else(|| refusing_pool(entry, model), |upstream| upstream.pool);
        for test in tests.iter() {
            cells.add(test);
        }
        entries.extend(tests.into_iter().map(|test| (test, pool, upstream)));
    }
    let mut fallback = default.map(|upstream| upstream.pool);
    if let Some(entry) = map.last("default").filter(|_| default.is_some()) {
        context.note(
            &entry.origin(),
            Class::LeftOut,
            "a `tls` listener closes connections without TLS",
        );
        fallback = fallback.filter(|_| keeps_default).or_else(|| Some(refusing_pool(entry, model)));
    }
    service.protocol = Some(ListenerProtocol::Tls);
    routing::apply(context, service, &cells, |cell| {
        let matching = entries.iter().rev().filter(|(test, ..)| test.at(cell).holds());
        let chosen = matching.max_by_key(|(test, ..)| test.specificity()).map(|(_, pool, _)| *pool);
        let mut outcome = Outcome::default();
        chosen.or(fallback).inspect(|pool| outcome.forward(*pool));
        outcome
    })?;
    let mut upstreams =
        default.into_iter().chain(entries.iter().filter_map(|(_, _, upstream)| *upstream));
    let first = upstreams.next();
    if first.is_some_and(|first| upstreams.any(|other| other.scheduler != first.scheduler)) {
        context.note(
            &map.origin(),
            Class::Approximated,
            "all its upstreams get the same scheduler",
        );
    }
    Ok(first)
}

/// Adds a pool without servers. Its group closes every connection, as nginx does for a name without servers.
fn refusing_pool(entry: &Statement, model: &mut Model) -> usize {
    model.pools.push(Pool {
        origin: entry.origin(),
        name: "refused".to_owned(),
        ..Default::default()
    });
    model.pools.len() - 1
}
