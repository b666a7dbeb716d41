//! Reads the servers of a `backend` or `listen` section.

use std::collections::HashSet;
use std::net::IpAddr;
use std::rc::Rc;

use holdfast_schema::config::{CheckProxyHeader, CheckType, ClientAddress, HealthSpec, Scheduler};

use super::proxy::{Proxy, endpoint};
use super::{checks, sticking, tls};
use crate::context::Context;
use crate::model::{
    CHECK_CAUSE, CIPHERS_REASON, PROCESS_REASON, Pool, Server, UNKNOWN_CAUSE, check_count,
};
use crate::statement::{Origin, Statement, is_one_of};
use crate::values::{self, millis, number};
use crate::{Class, Error};

/// The harmless options that have no translation. Each entry holds the options' names, whether they take a value, and
/// the class and text of the resulting note.
const HARMLESS: &[(&str, bool, Class, &str)] = &[
    (
        "check-sni check-alpn check-proto",
        true,
        Class::LeftOut,
        "a check's server name is its `host`, and its protocol is fixed",
    ),
    ("ciphers* curves sigalgs npn", true, Class::Approximated, CIPHERS_REASON),
    (
        "no-sslv3 no-tls* force-tls* tls-tickets ssl-reuse no-ssl-reuse allow-0rtt",
        false,
        Class::Approximated,
        CIPHERS_REASON,
    ),
    ("fastinter downinter", true, Class::Approximated, "checks always run at the normal interval"),
    ("init-state", true, Class::Approximated, "a backend is always checked before it is used"),
    (
        "maxqueue",
        true,
        Class::Approximated,
        "a group of HTTP servers has one queue, whose length is `max-queued`",
    ),
    ("minconn", true, Class::Approximated, "the limit is always `maxconn`"),
    (
        "resolvers resolve-prefer resolve-opts init-addr",
        true,
        Class::Network,
        "directors resolve host names themselves",
    ),
    ("source", true, Class::Network, "connections to backends come from `lip-pool`"),
    (
        "id guid pool-* max-reuse tcp-ut ws hash-key log-* idle-ping",
        true,
        Class::NotNeeded,
        PROCESS_REASON,
    ),
    ("tfo no-tfo stick no-agent-check", false, Class::NotNeeded, PROCESS_REASON),
    ("non-stick", false, Class::LeftOut, "persistence applies to all backends"),
    (
        "on-error error-limit agent-addr agent-inter agent-port agent-send",
        true,
        Class::NotNeeded,
        "takes effect only through `observe` or `agent-check`",
    ),
];

/// The options of `server` and `default-server`.
#[derive(Clone, Default)]
pub struct ServerOptions {
    check: bool,
    track: Option<Rc<str>>,
    check_port: Option<u16>,
    check_address: Option<IpAddr>,
    check_tls: Option<bool>,
    check_sends_proxy: bool,
    interval: Option<u32>,
    rise: Option<u32>,
    fall: Option<u32>,
    weight: Option<u32>,
    max_connections: Option<u32>,
    slow_start: Option<u32>,
    backup: bool,
    disabled: bool,
    tls: bool,
    proxy: Option<ClientAddress>,
    resets_dead: bool,
    resets_backups: bool,
    /// Whether an untranslated option may keep clients away from the server.
    is_closed: bool,
}

impl ServerOptions {
    /// Applies the options from word `first` on.
    pub fn read(&mut self, context: &mut Context<'_>, statement: &Statement, first: usize) {
        statement.take(0);
        let mut index = first;
        while index < statement.len() {
            let name = statement.word(index);
            let (flag, enabled) =
                name.strip_prefix("no-").map_or((name, true), |flag| (flag, false));
            if self.flag(flag, enabled) {
                statement.take(index);
                index += 1;
                continue;
            }
            let count = || statement.option(index, number);
            match name {
                "port" => self.check_port = statement.option(index, |text| context.port(text)),
                "addr" => self.check_address = statement.option(index, values::address),
                "inter" => self.interval = statement.option(index, millis),
                "slowstart" => self.slow_start = statement.option(index, millis),
                "track" => self.track = statement.option(index, |name| Some(name.into())),
                "rise" => self.rise = count(),
                "fall" => self.fall = count(),
                "weight" => self.weight = count(),
                "maxconn" => self.max_connections = count().filter(|limit| *limit > 0),
                _ if is_one_of(name, tls::SERVER_OPTIONS) => {
                    index += 2;
                    continue;
                }
                "on-marked-up" if statement.word(index + 1) == "shutdown-backup-sessions" => {
                    self.resets_backups = statement.option(index, Some).is_some()
                }
                "on-marked-down" => {
                    self.resets_dead = statement
                        .option(index, |action| (action == "shutdown-sessions").then_some(()))
                        .is_some();
                }
                _ => {
                    if let Some((_, has_value, class, reason)) =
                        HARMLESS.iter().find(|other| is_one_of(name, other.0))
                    {
                        let last = index + usize::from(*has_value);
                        context.explain_words(statement, index..=last, *class, reason);
                        index = last + 1;
                        continue;
                    }
                }
            }
            if !statement.is_used(index) {
                let cause = if is_one_of(name, "observe agent-check") {
                    CHECK_CAUSE
                } else {
                    UNKNOWN_CAUSE
                };
                context.note_closure(&statement.quote(|at, _| at == index), cause);
                self.is_closed = true;
                // Skip the next word too, because it may be this option's value. Do not skip it if it names a known
                // option.
                let next = statement.word(index + 1);
                index +=
                    if is_one_of(next, "check backup disabled weight port inter") { 1 } else { 2 };
                continue;
            }
            index += 2;
        }
    }

    /// Applies an option without a value. Returns false if there is no such option.
    fn flag(&mut self, name: &str, enabled: bool) -> bool {
        match name {
            "check" => self.check = enabled,
            "backup" => self.backup = enabled,
            "ssl" => self.tls = enabled,
            "check-ssl" => self.check_tls = Some(enabled),
            "check-send-proxy" => self.check_sends_proxy = enabled,
            "disabled" | "enabled" => self.disabled = name == "disabled",
            "send-proxy" => self.proxy = enabled.then_some(ClientAddress::ProxyV1),
            "send-proxy-v2" => self.proxy = enabled.then_some(ClientAddress::ProxyV2),
            _ => return false,
        }
        true
    }

    fn health(&self, proxy: &Proxy<'_>, template: &checks::Template) -> HealthSpec {
        let mut check = template.check.clone();
        check.port = check.port.or(self.check_port);
        check.address = check.address.or(self.check_address);
        // A check inherits TLS and the PROXY header from the traffic only if it goes to the same address and port.
        let inherits = self.check_port.is_none() && self.check_address.is_none();
        check.tls |= self.check_tls.unwrap_or(self.tls && inherits);
        if check.tls && check.kind == CheckType::Http {
            check.kind = CheckType::Https;
        }
        check.proxy_header = match (self.proxy, self.check_sends_proxy || template.sends_proxy) {
            (Some(ClientAddress::ProxyV2), true) => CheckProxyHeader::V2,
            (_, true) => CheckProxyHeader::V1,
            (Some(_), false) if !inherits => CheckProxyHeader::None,
            _ => CheckProxyHeader::Auto,
        };
        // `timeout check` limits the wait for a reply. Without it, a check may take a whole interval.
        let interval_ms = self.interval.unwrap_or(2_000);
        let only_connects = check.kind == CheckType::Tcp
            && !template.check.tls
            && check.expected_bytes().is_none()
            && !check.needs_whole_body();
        let timeout_ms = match proxy.check_timeout {
            Some(_) if only_connects => {
                proxy.connect_timeout.unwrap_or(interval_ms).min(interval_ms)
            }
            Some(timeout) => timeout,
            None => interval_ms,
        };
        let (rise, fall) =
            (check_count(self.rise.unwrap_or(2)), check_count(self.fall.unwrap_or(3)));
        HealthSpec { interval_ms, timeout_ms, rise, fall, check, ..Default::default() }
    }
}

/// The settings of a backend that Holdfast keeps in the listener.
pub struct Backend {
    /// An index into the model's pools.
    pub pool: usize,
    pub has_servers: bool,
    /// Whether the pool is not closed, and has a server that can receive clients.
    pub is_open: bool,
    pub retries: u8,
    pub client_address: ClientAddress,
    pub resets_dead: bool,
    pub tls: bool,
}

/// Assigns priorities to the servers that haproxy would use in a fixed order. That applies with `balance first`, and to
/// backup servers unless `option allbackups` is set.
fn order_servers(proxy: &Proxy<'_>, pool: &mut Pool) {
    let fills = proxy.scheduler == Some(Scheduler::First);
    let mut next = [0u16; 2];
    for server in pool.servers.iter_mut().filter(|server| server.is_usable()) {
        let priority = &mut next[usize::from(server.backup)];
        server.priority = *priority;
        // With `balance first`, a server without `maxconn` is never full, so later servers are used only if it fails.
        // Give the later servers the next priority, which has the same effect with any scheduler.
        let hides_rest =
            fills && server.max_connections.is_none() || server.backup && !proxy.all_backups;
        *priority = priority.saturating_add(hides_rest.into());
    }
}

/// Translates `on-marked-up shutdown-backup-sessions` to `single-active`. The two are equivalent only if the pool uses
/// one server at a time. Otherwise the pool is closed, so that it receives no clients.
fn end_backup_sessions(context: &mut Context<'_>, setting: Origin, pool: &mut Pool) {
    let mut tiers = HashSet::new();
    if pool.servers.iter().filter(|s| s.is_usable()).all(|s| tiers.insert((s.backup, s.priority))) {
        pool.single_active = Some(setting);
        pool.connection.failback_delay_ms = Some(holdfast_schema::config::FailbackDelay(0));
    } else {
        pool.close(
            context,
            &setting,
            "`on-marked-up` has an equivalent only if one server at a time is used",
        );
    }
}

/// Adds the pool of a section to `pools`.
pub fn read(
    context: &mut Context<'_>,
    sections: &[Statement],
    section: &Statement,
    proxy: &Proxy<'_>,
    pools: &mut Vec<Pool>,
) -> Result<Backend, Error> {
    let mut pool =
        Pool { origin: section.origin(), name: section.word(1).to_owned(), ..Default::default() };
    pool.is_closed = proxy.is_closed;
    let (mut defaults, mut first, mut template) = (proxy.server_options.clone(), None, None);
    let (mut lost_server, mut resets_backups) = (None, None);
    for statement in section.all("default-server server server-template") {
        let address_at = match statement.keyword() {
            "default-server" => {
                defaults.read(context, statement, 1);
                continue;
            }
            "server" => 2,
            _ => 3,
        };
        let Some((host, port)) = statement.value(address_at, |text| match endpoint(text) {
            (host, "") => Some((host, 0)),
            (_, offset) if offset.starts_with(['+', '-']) => None,
            (host, port) => Some((host, context.port(port)?)),
        }) else {
            let reason = "the port is invalid, and port offsets are not supported; give the server a fixed port, or \
                          none to keep the client's";
            context.explain(statement, Class::LeftOut, reason);
            lost_server = Some(statement);
            continue;
        };
        statement.take_first(address_at);
        let mut options = defaults.clone();
        options.read(context, statement, address_at + 1);
        let mut server = Server::new(statement.origin(), host, port);
        server.name = statement.word(1).trim_end_matches(['-', '_']).to_owned();
        server.weight = options.weight.unwrap_or(1);
        server.backup = options.backup;
        pool.is_closed |= options.is_closed;
        if proxy.scheduler == Some(Scheduler::First)
            && statement.words_from(address_at).any(|word| word == "id")
        {
            pool.close(context, &server.origin, "`id` changes the order of the servers");
        }
        (server.drain, server.max_connections) = (options.disabled, options.max_connections);
        if server.max_connections.is_some() && !proxy.http {
            let reason = "at `max-connections`, further connections go to another backend or are refused, not queued";
            context.note(&server.origin, Class::Approximated, reason);
        }
        if options.check {
            context.spend(statement.place, proxy.inherited_words())?;
            let template = template.get_or_insert_with(|| checks::read(context, proxy, &mut pool));
            server.health = options.health(proxy, template);
        }
        if let Some(track) = &options.track {
            let (backend, name) = track.split_once('/').unwrap_or((section.word(1), track));
            let other = sections
                .iter()
                .find(|s| s.word(1) == backend && is_one_of(s.keyword(), "backend listen"));
            context.spend(
                statement.place,
                (sections.len() + other.map_or(0, |s| s.children.len())) / 16,
            )?;
            let tracked = other.and_then(|other| other.all("server").find(|s| s.word(1) == name));
            server.tracks = tracked.map(|tracked| tracked.place.line);
            if tracked.is_none() {
                pool.close(context, &server.origin, "tracks no server of this file");
            }
        }
        let first = first.get_or_insert_with(|| options.clone());
        if (first.proxy, first.tls) != (options.proxy, options.tls) {
            pool.close(
                context,
                &server.origin,
                "`send-proxy` and `ssl` of the first server apply to all",
            );
        } else if (first.resets_dead, first.slow_start) != (options.resets_dead, options.slow_start)
        {
            let reason =
                "`slowstart` of the first server and `on-marked-down` of any server apply to all";
            context.note(&server.origin, Class::Approximated, reason);
        }
        first.resets_dead |= options.resets_dead;
        resets_backups = resets_backups.or(options.resets_backups.then_some(statement));
        pool.servers.push(server);
    }
    order_servers(proxy, &mut pool);
    if let Some(statement) = resets_backups {
        end_backup_sessions(context, statement.origin(), &mut pool);
    }
    if let Some(statement) = lost_server.filter(|_| {
        proxy.scheduler == Some(Scheduler::First) || pool.servers.iter().any(|server| server.backup)
    }) {
        pool.close(
            context,
            &statement.origin(),
            "without this server, the backups would be used too early",
        );
    }
    sticking::single_server(context, section, &mut pool);
    let others = pool.servers.len().saturating_sub(1).min(u8::MAX.into()) as u32;
    if let Some((_, statement)) =
        proxy.retries.filter(|(count, _)| *count > 0 && !proxy.redispatch && !proxy.http)
    {
        let reason =
            "without `option redispatch` it retries the same server, which is left to the client";
        context.explain(statement, Class::Approximated, reason);
    }
    let retries =
        if proxy.redispatch { proxy.retries.map_or(3, |(count, _)| count).min(others) } else { 0 };
    let first = first.unwrap_or(defaults);
    pool.slow_start_ms = first.slow_start.unwrap_or(0);
    pool.answers = proxy.http;
    if let Some(statement) =
        proxy.setting("http-reuse", "").filter(|s| proxy.http && s.word(1) == "never")
    {
        statement.take(1);
        pool.connection.backend_keep_alive_ms = Some(0);
    }
    if proxy.http && !pool.servers.is_empty() {
        pool.connection.queue_timeout_ms = proxy.queue_timeout(&pool);
    }
    context.spend(section.place, proxy.words())?;
    tls::originate(context, sections, proxy, first.tls, &mut pool);
    let has_servers = !pool.servers.is_empty();
    let is_open = !pool.is_closed && pool.servers.iter().any(Server::is_usable);
    pools.push(pool);
    Ok(Backend {
        has_servers,
        is_open,
        pool: pools.len() - 1,
        retries: retries as u8,
        client_address: first.proxy.unwrap_or(ClientAddress::None),
        resets_dead: first.resets_dead,
        tls: first.tls,
    })
}
