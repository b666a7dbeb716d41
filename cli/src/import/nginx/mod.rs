//! Reads the `stream` and `http` blocks of nginx.conf.

mod access;
mod directives;
mod http;
mod locations;
mod stream;
mod syntax;
mod upstream;

use std::cell::RefCell;
use std::collections::HashMap;

use holdfast_schema::config::{CheckType, GroupSpec, NumberSet, Scheduler, limits};
use holdfast_schema::flow::Protocol;

use super::context::{Context, Explanation};
use super::model::{
    CIPHERS_REASON, CONNECT_REASON, Front, GZIP_REASON, HTTP_REASON, Host, KEEP_ALIVE_REASON,
    MONITORING_REASON, Model, PROCESS_REASON, Pool, Service, TLS_REASON,
};
use super::statement::{Statement, is_one_of};
use super::values::{number, split_port};
use super::{Class, Error};
use stream::Settings;
pub use syntax::parse;
use upstream::Upstream;

/// The spellings that are suggested for an unknown keyword.
pub const KEYWORDS: &str = "stream upstream server listen proxy_pass proxy_timeout proxy_connect_timeout \
    proxy_protocol proxy_next_upstream least_conn hash allow deny limit_conn location server_name proxy_set_header";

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
    (
        "ssl_preread",
        Class::LeftOut,
        "a `tls` listener needs a `map` of `$ssl_preread_server_name` in `proxy_pass`",
    ),
    ("ssl_* proxy_ssl_*", Class::LeftOut, TLS_REASON),
    ("map geo split_clients set", Class::LeftOut, "a TCP listener has one group, and no variables"),
];

/// The directives of `http` blocks that have no translation. [`OTHERS`] applies after this table.
const HTTP_OTHERS: &[Explanation] = &[
    ("gzip*", Class::NotNeeded, GZIP_REASON),
    ("keepalive_* proxy_http_version", Class::Approximated, KEEP_ALIVE_REASON),
    ("http2", Class::NotNeeded, HTTP2_REASON),
    (
        "ssl_protocols ssl_ciphers ssl_prefer_* ssl_ecdh_curve ssl_dhparam",
        Class::Approximated,
        CIPHERS_REASON,
    ),
    ("ssl_session_* proxy_ssl_session_reuse", Class::NotNeeded, "TLS sessions resume on any proxy"),
    ("ssl_certificate*", Class::NotNeeded, "no listener with TLS uses it"),
    (
        "proxy_buffer* proxy_busy_* proxy_request_buffering proxy_max_temp_* client_body_buffer_size",
        Class::NotNeeded,
        "proxies stream bodies and do not buffer them",
    ),
    (
        "proxy_send_timeout grpc_send_timeout client_body_timeout send_timeout",
        Class::Approximated,
        "`idle-timeout` limits the time without progress",
    ),
    (
        "proxy_next_upstream*",
        Class::Approximated,
        "proxies try another backend whenever that is safe",
    ),
    (
        "proxy_set_header grpc_set_header add_header proxy_read_timeout proxy_connect_timeout",
        Class::NotNeeded,
        "no imported location inherits it",
    ),
    ("server_tokens", Class::NotNeeded, "proxies send no version"),
    ("map geo split_clients set", Class::LeftOut, "listeners have no variables"),
    (
        "ssl_* proxy_ssl_* root alias index try_files error_page client_* proxy_redirect proxy_cache* limit_req* \
         auth_*",
        Class::LeftOut,
        HTTP_REASON,
    ),
];

const HTTP2_REASON: &str = "an `https` listener always offers HTTP/2";
const UNUSED_REASON: &str = "has no valid `listen`, or passes nothing to other servers";

/// The contents of a `stream` or `http` block.
struct Scope<'s> {
    statements: &'s [Statement],
    settings: Settings<'s>,
    upstreams: HashMap<&'s str, Upstream>,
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
        let key = (name.to_owned(), default_port);
        if let Some(known) = self.upstreams.get(name).or(self.direct.borrow().get(&key)) {
            return Some(*known);
        }
        let servers = vec![upstream::server(context, statement, name, default_port)?];
        model.pools.push(Pool { origin: statement.origin(), servers, ..Default::default() });
        let upstream = Upstream { pool: model.pools.len() - 1, scheduler: Scheduler::RoundRobin };
        // A stream's group is named after its only listener.
        if default_port != 0 {
            model.pools[upstream.pool].name = name.to_owned();
            self.direct.borrow_mut().insert(key, upstream);
        }
        Some(upstream)
    }

    /// The pool with these servers and these `backend-*` keys. nginx has these settings for each location.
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

/// Writes the notes for the known statements of a block that have no translation.
fn explain_rest(context: &mut Context<'_>, statements: &[Statement], http: bool) {
    if http {
        context.explain_known(statements, HTTP_OTHERS);
    }
    context.explain_known(statements, OTHERS);
}

pub fn read(context: &mut Context<'_>, statements: &[Statement]) -> Result<Model, Error> {
    let mut model = Model::default();
    for block in statements.iter().filter(|block| is_one_of(block.keyword(), "stream http")) {
        scope(context, &block.children, block.take(0) == "http", &mut model)?;
    }
    // A file that another file includes has its servers at the top level.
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
            block.word(1),
            upstream::read(context, block, if http { 80 } else { 0 }, &mut model.pools),
        );
    }
    let zones = with("limit_conn_zone")
        .filter_map(|zone| Some((zone.word(2).strip_prefix("zone=")?.split(':').next()?, zone)));
    let maps = with("map").map(|map| (map.word(2), map)).collect();
    let scope = Scope {
        statements,
        settings: match http {
            true => Settings::of_http(context, statements),
            false => Settings::default().with(context, statements),
        },
        upstreams,
        maps,
        zones: zones.collect(),
        direct: RefCell::default(),
        variants: RefCell::default(),
    };
    match http {
        true => http::read(context, &scope, model)?,
        false => stream::read(context, &scope, model)?,
    }
    explain_rest(context, statements, http);
    Ok(())
}

fn listen(context: &mut Context<'_>, statement: &Statement, http: bool) -> Option<Front> {
    let (host, ports) = statement.value(1, |text| {
        let (host, ports) = match split_port(text) {
            (host, "") if http && host.parse::<u32>().is_err() => (host, "80"),
            (ports, "") => ("*", ports),
            both => both,
        };
        Some((Host::parse(host), NumberSet::parse(ports, &limits::PORT).ok()?))
    })?;
    let mut front =
        Front { origin: statement.origin(), host, ports, protocol: Protocol::Tcp, tls: false };
    for index in 2..statement.len() {
        match statement.word(index) {
            "quic" => {
                context.explain(statement, Class::LeftOut, "proxies do not serve HTTP/3");
                return None;
            }
            "http2" => {
                context.explain_words(statement, index..=index, Class::NotNeeded, HTTP2_REASON)
            }
            "udp" if !http => front.protocol = statement.value(index, |_| Some(Protocol::Udp))?,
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
