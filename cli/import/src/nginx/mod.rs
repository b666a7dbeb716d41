//! Reads the `stream` and `http` blocks of nginx.conf.
//!
//! Each item below has a setting of nginx and its translation. docs/how-to/import.md lists the most common ones.
//!
//! - `server` block, `listen` -> a listener for each address and protocol, with `port` or `ports`
//! - `server` in an upstream -> a backend, or a discovery source for a host name
//! - the port `$server_port` -> a backend without a port
//! - `weight`, `backup`, `down`, `slow_start` -> `weight`, `backup`, `drain`, `slow-start`
//! - `max_fails` -> the check's `fall`; no check with `max_fails=0` or a single server
//! - `proxy_next_upstream`, `proxy_next_upstream_tries` -> `retries`, at most 3
//! - `proxy_responses` -> `udp-replies`
//! - `proxy_protocol on` -> `client-address = "proxy-v1"`
//! - `access_log` in a stream -> `access-log`
//! - `limit_conn` -> `max-connections-per-client` or `max-connections`
//! - `listen ... ssl` in a stream -> `protocol = "tls"`, `certificates`, `client-ca`, `alpn`
//! - `map $ssl_preread_server_name` -> `protocol = "tls"`, with a rule for each upstream's names

mod access;
mod conditions;
mod corrections;
mod defaults;
mod directives;
mod harmless;
mod headers;
mod http;
mod limits;
mod locations;
mod logins;
mod selection;
mod sockets;
mod stream;
mod syntax;
mod tls;
mod upstream;
mod variables;

use std::cell::RefCell;
use std::collections::HashMap;

use holdfast_schema::config::{AccessLog, CheckType, GroupSpec, Scheduler};
use holdfast_schema::flow::Protocol;

use super::Error;
use super::context::Context;
use super::model::{Model, Pool, Service};
use super::statement::{Statement, is_one_of};
use super::values::number;
use harmless::Module;
use stream::Settings;
pub use syntax::parse;
use upstream::Upstream;

/// The spellings that are suggested for an unknown keyword.
pub const KEYWORDS: &str = "stream upstream server listen proxy_pass proxy_timeout proxy_connect_timeout \
    proxy_protocol proxy_next_upstream least_conn hash allow deny limit_conn location server_name proxy_set_header";

const UNUSED_REASON: &str = "has no valid `listen`, or passes nothing to other servers";

/// The contents of a `stream` or `http` block.
struct Scope<'s> {
    statements: &'s [Statement],
    settings: Settings<'s>,
    /// The restrictions that all servers inherit.
    restrictions: Vec<&'s Statement>,
    /// The upstreams, by their names in lower case.
    upstreams: HashMap<String, Upstream>,
    /// The `map` blocks, by their variables.
    maps: HashMap<&'s str, &'s Statement>,
    /// The `limit_conn_zone` statements, by the zones' names.
    zones: HashMap<&'s str, &'s Statement>,
    /// The pools of the servers that `proxy_pass` names directly, by address and default port.
    direct: RefCell<HashMap<(String, u16), Upstream>>,
    /// For each pool that HTTP locations use, the pool and its copies with other `backend-*` keys.
    variants: RefCell<HashMap<usize, Vec<usize>>>,
}

impl Scope<'_> {
    /// The upstream with this name, or else the server with this address.
    fn target(
        &self,
        context: &Context<'_>,
        statement: &Statement,
        name: &str,
        default_port: u16,
        model: &mut Model,
    ) -> Option<Upstream> {
        let key = (name.to_ascii_lowercase(), default_port);
        if let Some(known) = self.upstreams.get(&key.0).or(self.direct.borrow().get(&key)) {
            return Some(*known);
        }
        let servers = vec![upstream::server(context, statement, name, default_port)?];
        model.pools.push(Pool { origin: statement.origin(), servers, ..Default::default() });
        let upstream =
            Upstream { pool: model.pools.len() - 1, scheduler: Scheduler::RoundRobin, queue: None };
        // A stream's group is named after its only listener.
        if default_port != 0 {
            model.pools[upstream.pool].name = name.to_owned();
            self.direct.borrow_mut().insert(key, upstream);
        }
        Some(upstream)
    }

    /// Returns the index of a pool with the servers of `pool` and the `backend-*` keys of `connection`. nginx has these
    /// settings per location, so one upstream may need several pools.
    fn variant(
        &self,
        context: &mut Context<'_>,
        pool: usize,
        connection: GroupSpec,
        model: &mut Model,
    ) -> Result<usize, Error> {
        let mut variants = self.variants.borrow_mut();
        let known = variants.entry(pool).or_default();
        context.spend(model.pools[pool].origin.place, known.len())?;
        if let Some(index) =
            known.iter().find(|index| model.pools[**index].connection == connection)
        {
            return Ok(*index);
        }
        let index = if known.is_empty() { pool } else { model.pools.len() };
        if index != pool {
            context.spend(model.pools[pool].origin.place, model.pools[pool].servers.len() * 16)?;
            model.pools.push(model.pools[pool].clone());
        }
        model.pools[index].connection = connection;
        known.push(index);
        Ok(index)
    }

    /// Translates `limit_conn ZONE NUMBER`.
    fn limit(&self, limit: Option<&Statement>, service: &mut Service) {
        let Some((limit, zone)) =
            limit.and_then(|limit| Some((limit, self.zones.get(limit.word(1))?)))
        else {
            return;
        };
        let options = &mut service.options;
        let field = match zone.word(1) {
            "$binary_remote_addr" | "$remote_addr" => &mut options.max_connections_per_client,
            "$server_addr" | "$server_port" | "$server_name" => &mut options.max_connections,
            _ => return,
        };
        *field = limit.option(1, number);
        zone.take_first(3);
    }
}

/// Returns a server's statements with this keyword. If the server has none, returns the matching statements of `outer`.
fn inherited<'s>(
    outer: &'s [Statement],
    server: &'s Statement,
    keyword: &'s str,
) -> impl Iterator<Item = &'s Statement> {
    let block = if server.last(keyword).is_some() { &server.children[..] } else { outer };
    block.iter().filter(move |statement| statement.keyword() == keyword)
}

/// The destination that replaces the target of an `access_log`.
fn log_destination(statement: &Statement) -> AccessLog {
    match statement.word(1) {
        "off" => AccessLog::Off,
        target if target.starts_with("/dev/") || target.starts_with("syslog:") => {
            AccessLog::Journal
        }
        _ => AccessLog::Files,
    }
}

pub fn read(context: &mut Context<'_>, statements: &[Statement]) -> Result<Model, Error> {
    let mut model = Model::default();
    for block in statements.iter().filter(|block| is_one_of(block.keyword(), "stream http")) {
        scope(context, &block.children, block.take(0) == "http", &mut model)?;
    }
    // Read the top level too, because an included file that is imported on its own has no `http` or `stream` block
    // around its servers.
    let is_http =
        statements.iter().any(|block| block.last("location root return rewrite").is_some());
    scope(context, statements, is_http, &mut model)?;
    // A pool that serves only UDP cannot be checked by TCP.
    let mut protocols = vec![(false, false); model.pools.len()];
    for service in &model.services {
        let Some(pool) = service.pool else { continue };
        let (tcp, udp) = &mut protocols[pool];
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
            block.word(1).to_ascii_lowercase(),
            upstream::read(context, block, if http { 80 } else { 0 }, &mut model.pools),
        );
    }
    let zones = with("limit_conn_zone")
        .filter_map(|zone| Some((zone.word(2).strip_prefix("zone=")?.split(':').next()?, zone)));
    let maps = with("map").map(|map| (map.word(2), map)).collect();
    let module = if http { Module::Http } else { Module::Stream };
    let scope = Scope {
        statements,
        restrictions: module.restrictions(statements, &[]),
        settings: if http {
            Settings::of_http(context, statements)
        } else {
            Settings::default().with(context, statements)
        },
        upstreams,
        maps,
        zones: zones.collect(),
        direct: RefCell::default(),
        variants: RefCell::default(),
    };
    if http {
        http::read(context, &scope, model)?
    } else {
        stream::read(context, &scope, model)?
    }
    module.explain_rest(context, statements);
    Ok(())
}
