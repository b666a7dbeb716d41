//! Reads the `stream` blocks of nginx.conf, and the servers of its `http` blocks that pass `/` to other servers.

mod syntax;
mod upstream;

use std::collections::HashMap;

use holdfast_schema::config::{CheckType, ClientAddress, NumberSet, Scheduler, limits};
use holdfast_schema::flow::Protocol;

use super::context::{Context, Explanation};
use super::model::{
    CONNECT_REASON, Front, HTTP_REASON, Host, IDLE_REASON, MONITORING_REASON, Model,
    PROCESS_REASON, Pool, Rule, Service, TLS_REASON,
};
use super::statement::{Statement, is_one_of};
use super::values::{self, number, seconds, split_port};
use super::{Class, Error};
pub use syntax::parse;
use upstream::Upstream;

/// The spellings that are suggested for an unknown keyword.
pub const KEYWORDS: &str = "stream upstream server listen proxy_pass proxy_timeout proxy_connect_timeout \
    proxy_protocol proxy_next_upstream least_conn hash allow deny limit_conn";

const OTHERS: &[Explanation] = &[
    (
        "user worker_* events pid daemon master_process load_module pcre_jit thread_pool env tcp_no* sendfile* \
      proxy_buffer_size preread_* proxy_socket_keepalive types_hash_* server_names_hash_* map_hash_*",
        Class::NotNeeded,
        PROCESS_REASON,
    ),
    (
        "error_log access_log log_format open_log_file_cache status_zone",
        Class::NotNeeded,
        MONITORING_REASON,
    ),
    ("types default_type", Class::NotNeeded, "applies only to files that nginx serves itself"),
    ("proxy_connect_timeout proxy_next_upstream_timeout", Class::NotNeeded, CONNECT_REASON),
    ("resolver*", Class::Network, "directors resolve host names themselves (docs/discovery.md)"),
    (
        "proxy_bind",
        Class::Network,
        "connections to backends come from `lip-pool`; mode `dnat` keeps the client's address",
    ),
    (
        "proxy_responses proxy_requests",
        Class::Approximated,
        "a UDP flow ends only after `idle-timeout`",
    ),
    ("ssl_preread", Class::LeftOut, "directors do not read the server name of a TLS connection"),
    ("ssl_* proxy_ssl_*", Class::LeftOut, TLS_REASON),
    ("map geo split_clients set", Class::LeftOut, "a listener has one group, and no variables"),
    (
        "location server_name proxy_set_header proxy_http_version proxy_redirect add_header return rewrite root gzip* \
      keepalive_* client_*",
        Class::LeftOut,
        HTTP_REASON,
    ),
];

/// The settings that a server inherits from its enclosing block.
#[derive(Clone, Default)]
struct Settings<'s> {
    timeout: Option<&'s Statement>,
    proxy_protocol: Option<bool>,
    tls: Option<bool>,
    next_upstream: Option<bool>,
    tries: Option<u32>,
    limit: Option<&'s Statement>,
    rules: Vec<Rule>,
}

impl<'s> Settings<'s> {
    /// Overrides the settings with those among the statements.
    fn with(mut self, statements: &'s [Statement]) -> Settings<'s> {
        let mut rules = Vec::new();
        for statement in statements {
            let switch =
                || statement.value(1, |word| matches!(word, "on" | "off").then_some(word == "on"));
            match statement.keyword() {
                "proxy_timeout" => self.timeout = statement.value(1, seconds).map(|_| statement),
                "proxy_protocol" => self.proxy_protocol = switch(),
                "proxy_ssl" => self.tls = switch(),
                "proxy_next_upstream" => self.next_upstream = switch(),
                "proxy_next_upstream_tries" => {
                    self.tries = statement.value(1, number).filter(|n| *n > 0)
                }
                "limit_conn" => self.limit = Some(statement),
                keyword @ ("allow" | "deny") => rules.extend(statement.value(1, |word| {
                    let prefixes = if word == "all" { vec![] } else { vec![values::prefix(word)?] };
                    Some(Rule {
                        phase: 0,
                        allow: keyword == "allow",
                        negated: word == "all",
                        prefixes: prefixes.into(),
                    })
                })),
                _ => {}
            }
        }
        // As in nginx, a block with rules of its own inherits none.
        if !rules.is_empty() {
            self.rules = rules;
        }
        self
    }
}

/// The contents of a `stream` or `http` block.
struct Scope<'s> {
    http: bool,
    settings: Settings<'s>,
    upstreams: HashMap<&'s str, Upstream>,
    /// The `map` blocks, by their variables.
    maps: HashMap<&'s str, &'s Statement>,
    /// The `limit_conn_zone` statements, by the zones' names.
    zones: HashMap<&'s str, &'s Statement>,
}

pub fn read(context: &mut Context<'_>, statements: &[Statement]) -> Result<Model, Error> {
    let mut model = Model::default();
    for block in statements.iter().filter(|block| is_one_of(block.keyword(), "stream http")) {
        scope(context, &block.children, block.take(0) == "http", &mut model)?;
    }
    // A file that another file includes has its servers at the top level.
    let is_http = statements.iter().any(|block| block.last("location root return").is_some());
    scope(context, statements, is_http, &mut model)?;
    // A pool that serves only UDP cannot be checked by TCP.
    let mut protocols = vec![(false, false); model.pools.len()];
    for service in &model.services {
        let (tcp, udp) = &mut protocols[service.pool];
        service.fronts.iter().for_each(|front| {
            *(if front.protocol == Protocol::Tcp { &mut *tcp } else { &mut *udp }) = true
        });
    }
    for (pool, _) in
        model.pools.iter_mut().zip(protocols).filter(|(_, used)| *used == (false, true))
    {
        let checks = pool.servers.iter_mut().map(|server| &mut server.health.check);
        checks
            .filter(|check| check.kind == CheckType::Tcp)
            .for_each(|check| check.kind = CheckType::Udp);
    }
    Ok(model)
}

fn scope(
    context: &mut Context<'_>,
    statements: &[Statement],
    http: bool,
    model: &mut Model,
) -> Result<(), Error> {
    let with = |keyword| statements.iter().filter(move |statement| statement.keyword() == keyword);
    let mut upstreams = HashMap::new();
    for block in with("upstream") {
        upstreams.insert(
            block.word(1),
            upstream::read(context, block, if http { 80 } else { 0 }, &mut model.pools),
        );
    }
    let zones = with("limit_conn_zone")
        .filter_map(|zone| Some((zone.word(2).strip_prefix("zone=")?.split(':').next()?, zone)));
    let maps = with("map").map(|map| (map.word(2), map)).collect();
    let scope = Scope {
        http,
        settings: Settings::default().with(statements),
        upstreams,
        maps,
        zones: zones.collect(),
    };
    for block in with("server") {
        // Each server processes the inherited statements again.
        context.spend(block.place, scope.settings.rules.len() + 200)?;
        match server(context, &scope, block, model)? {
            Some(service) => model.services.push(service),
            None if block
                .all("location")
                .any(|location| location.last("stub_status").is_some())
                && block.all("location").all(|location| location.last("stub_status").is_some()) =>
            {
                context.explain(block, Class::NotNeeded, MONITORING_REASON);
            }
            None => context.explain(
                block,
                Class::LeftOut,
                "has no valid `listen`, or passes nothing to other servers",
            ),
        }
    }
    context.explain_known(statements, OTHERS);
    Ok(())
}

fn server(
    context: &mut Context<'_>,
    scope: &Scope<'_>,
    block: &Statement,
    model: &mut Model,
) -> Result<Option<Service>, Error> {
    let location = block.all("location").find(|location| scope.http && location.word(1) == "/");
    let Some(pass) = location.unwrap_or(block).last("proxy_pass") else { return Ok(None) };
    let mut fronts: Vec<Front> =
        block.all("listen").filter_map(|statement| listen(context, statement)).collect();
    if scope.http && block.last("listen").is_none() {
        fronts.push(Front::new(block.origin(), Host::parse("*"), 80, Protocol::Tcp));
    }
    let Some(Upstream { pool, scheduler }) =
        target(context, scope, pass, model)?.filter(|_| !fronts.is_empty())
    else {
        return Ok(None);
    };
    block.take(0);
    let mut settings = scope.settings.clone().with(&block.children);
    if let Some(location) = location {
        location.take(1);
        settings = settings.with(&location.children);
        context.explain_known(&location.children, OTHERS);
    }
    let servers = &model.pools[pool];
    let mut service = Service::new(pass.origin(), &servers.name, pool);
    service.server_tls = settings.tls == Some(true) || pass.word(1).starts_with("https://");
    let timeout =
        settings.timeout.and_then(|statement| seconds(statement.word(1))).or(Some(600_000));
    if let Some(statement) =
        settings.timeout.filter(|_| fronts.iter().any(|front| front.protocol == Protocol::Tcp))
    {
        context.note(&statement.origin(), Class::Approximated, IDLE_REASON);
    }
    (service.tcp_idle_ms, service.udp_idle_ms) = (timeout, timeout);
    (service.fronts, service.rules, service.http) = (fronts, settings.rules, scope.http);
    let options = &mut service.options;
    options.scheduler = scheduler;
    if settings.proxy_protocol == Some(true) {
        options.client_address = ClientAddress::ProxyV1;
    }
    if settings.next_upstream != Some(false) {
        let tries = settings.tries.unwrap_or(u32::MAX).min(servers.servers.len() as u32);
        options.retries = tries.saturating_sub(1).min(u8::MAX.into()) as u8;
    }
    if let Some((limit, zone)) =
        settings.limit.and_then(|limit| Some((limit, scope.zones.get(limit.word(1))?)))
    {
        let field = match zone.word(1) {
            "$binary_remote_addr" | "$remote_addr" => Some(&mut options.max_connections_per_client),
            "$server_addr" | "$server_port" | "$server_name" => Some(&mut options.max_connections),
            _ => None,
        };
        if let Some(field) = field {
            *field = limit.option(1, number);
            zone.take_first(3);
        }
    }
    context.explain_known(&block.children, OTHERS);
    Ok(Some(service))
}

fn listen(context: &mut Context<'_>, statement: &Statement) -> Option<Front> {
    let (host, ports) = statement.value(1, |text| {
        let (host, ports) = match split_port(text) {
            (ports, "") => ("*", ports),
            both => both,
        };
        Some((Host::parse(host), NumberSet::parse(ports, &limits::PORT).ok()?))
    })?;
    let mut front =
        Front { origin: statement.origin(), host, ports, protocol: Protocol::Tcp, tls: false };
    for index in 2..statement.len() {
        match statement.word(index) {
            "udp" => front.protocol = statement.value(index, |_| Some(Protocol::Udp))?,
            "ssl" => front.tls = statement.value(index, Some).is_some(),
            "proxy_protocol" => {
                let reason = "directors do not read PROXY headers, so the servers receive the client's header";
                context.explain_words(statement, index..=index, Class::LeftOut, reason);
            }
            option
                if is_one_of(
                    option,
                    "reuseport bind backlog=* rcvbuf=* sndbuf=* so_keepalive=* ipv6only=on default*",
                ) =>
            {
                context.explain_words(statement, index..=index, Class::NotNeeded, PROCESS_REASON);
            }
            _ => {}
        }
    }
    Some(front)
}

/// The servers that `proxy_pass` names. For a variable from a `map`, these are the default or else the first entry.
fn target(
    context: &mut Context<'_>,
    scope: &Scope<'_>,
    pass: &Statement,
    model: &mut Model,
) -> Result<Option<Upstream>, Error> {
    let mut text = pass.take(1);
    if let Some(map) = scope.maps.get(text) {
        context.spend(pass.place, map.children.len())?;
        let entry =
            map.last("default").or_else(|| map.children.iter().find(|entry| entry.len() == 2));
        text = entry.map_or(text, |entry| entry.word(1));
        let name = super::text::excerpt([text]);
        context.explain(
            pass,
            Class::LeftOut,
            format!("a listener has one group, so all connections go to `{name}`"),
        );
    }
    let (scheme, rest) = text.split_once("://").unwrap_or(("", text));
    let (name, path) = rest.split_once('/').filter(|_| !scheme.is_empty()).unwrap_or((rest, ""));
    if !path.is_empty() {
        context.explain(pass, Class::LeftOut, format!("its path {HTTP_REASON}"));
    }
    if let Some(upstream) = scope.upstreams.get(name) {
        return Ok(Some(*upstream));
    }
    // In a stream, a name without a port can only be an upstream.
    if scheme.is_empty() && !name.contains(':') {
        return Ok(None);
    }
    let server = upstream::server(context, pass, name, if scheme == "https" { 443 } else { 80 });
    Ok(server.map(|server| {
        model.pools.push(Pool {
            origin: pass.origin(),
            servers: vec![server],
            ..Default::default()
        });
        Upstream { pool: model.pools.len() - 1, scheduler: Scheduler::RoundRobin }
    }))
}
