//! Reads the settings of a proxy, which is a `frontend`, `backend` or `listen` section, or their `defaults`.

use std::collections::HashMap;

use holdfast_schema::config::{NumberSet, Scheduler, limits};
use holdfast_schema::flow::Protocol;

use super::checks::CHECK_OPTIONS;
use super::servers::ServerOptions;
use crate::import::Class;
use crate::import::context::Context;
use crate::import::model::{Front, Host, IDLE_REASON, PROCESS_REASON, Service, TLS_REASON};
use crate::import::statement::{Statement, is_one_of};
use crate::import::values::{millis, number, prefix_length, split_port};

/// The settings that a proxy can inherit.
#[derive(Clone, Default)]
pub struct Proxy<'s> {
    /// The proxy's `defaults` sections, followed by its own section.
    pub sections: Vec<&'s Statement>,
    pub http: bool,
    pub scheduler: Option<Scheduler>,
    /// Whether the scheduler is `first`, which fills the servers in order.
    pub fills_in_order: bool,
    pub max_connections: Option<u32>,
    pub rate_limit: Option<u32>,
    pub retries: Option<(u32, &'s Statement)>,
    pub redispatch: bool,
    pub all_backups: bool,
    pub default_backend: Option<&'s Statement>,
    /// The timeouts `client`, `server` and `tunnel`.
    idle: [Option<&'s Statement>; 3],
    pub connect_timeout: Option<u32>,
    pub check_timeout: Option<u32>,
    /// The option that selects the kind of check.
    pub check: Option<&'s Statement>,
    /// The `tcp-check`, `http-check` and `external-check` statements.
    pub check_steps: Vec<&'s Statement>,
    /// The inherited `default-server` options. Those of the section itself depend on a server's position.
    pub server_options: ServerOptions,
}

impl<'s> Proxy<'s> {
    /// The amount of text that a proxy with these defaults has to process.
    pub fn inherited_words(&self) -> usize {
        let words = self.check_steps.iter().chain(&self.check).flat_map(|step| step.words_from(0));
        words.map(|word| 1 + word.len() / 16).sum()
    }

    /// The number of words in the proxy's sections.
    pub fn words(&self) -> usize {
        self.sections.iter().flat_map(|section| &section.children).map(Statement::len).sum()
    }

    /// Applies the statements of a section.
    pub fn read(&mut self, context: &mut Context<'_>, section: &'s Statement) {
        self.sections.push(section);
        let steps: Vec<_> = section.all("tcp-check http-check external-check").collect();
        if !steps.is_empty() {
            self.check_steps = steps;
        }
        for statement in &section.children {
            let limit = |index| statement.value(index, number).filter(|limit| *limit > 0);
            match (statement.keyword(), statement.word(1)) {
                ("mode", "tcp" | "http") => self.http = statement.take(1) == "http",
                ("balance", _) => self.balance(context, statement),
                ("maxconn", _) => self.max_connections = limit(1),
                ("rate-limit", "sessions") => {
                    self.rate_limit = statement.option(1, number).filter(|n| *n > 0)
                }
                ("retries", _) => {
                    self.retries = statement.value(1, number).map(|count| (count, statement))
                }
                ("default_backend", _) => self.default_backend = Some(statement),
                ("default-server", _) if section.keyword() == "defaults" => {
                    self.server_options.read(context, statement, 1);
                }
                ("timeout", "client") | ("clitimeout", _) => self.idle[0] = Some(statement),
                ("timeout", "server") | ("srvtimeout", _) => self.idle[1] = Some(statement),
                ("timeout", "tunnel") => self.idle[2] = Some(statement),
                ("timeout", "connect") => self.connect_timeout = millis(statement.word(2)),
                ("timeout", "check") => self.check_timeout = statement.option(1, millis),
                ("redispatch", _) => self.redispatch = statement.value(0, Some).is_some(),
                ("option", _) => self.option(statement, 1),
                ("no", "option") => self.option(statement, 2),
                _ => {}
            }
        }
    }

    /// Applies `option NAME` or `no option NAME`. `index` is the position of the name.
    fn option(&mut self, statement: &'s Statement, index: usize) {
        let enabled = index == 1;
        match statement.word(index) {
            "redispatch" => {
                self.redispatch =
                    enabled && statement.value(2, |n| n.parse::<i32>().ok()) != Some(0)
            }
            "allbackups" => self.all_backups = enabled,
            // The statement counts as used only if a server is checked.
            name if is_one_of(name, CHECK_OPTIONS) && enabled => {
                self.check = Some(statement);
                return;
            }
            name if is_one_of(name, CHECK_OPTIONS) => self.check = None,
            _ => return,
        }
        statement.take_first(index + 1);
    }

    fn balance(&mut self, context: &mut Context<'_>, statement: &Statement) {
        let algorithm = statement.take(1);
        self.fills_in_order = algorithm == "first";
        let (scheduler, difference) = match algorithm {
            "" | "roundrobin" | "static-rr" => (Scheduler::RoundRobin, None),
            "leastconn" => (Scheduler::LeastConnections, None),
            "source" => (Scheduler::SourceHash, None),
            "hash" if statement.value(2, |sample| (sample == "src").then_some(())).is_some() => {
                (Scheduler::SourceHash, None)
            }
            "first" => {
                let reason =
                    "the first server is the primary, and the others share the load as its backups";
                (Scheduler::RoundRobin, Some((Class::Approximated, reason)))
            }
            _ if algorithm.starts_with("random") => (
                Scheduler::Maglev,
                Some((Class::Approximated, "became `maglev`, which hashes address and port")),
            ),
            _ => (
                Scheduler::Maglev,
                Some((Class::LeftOut, "has no equivalent; the scheduler is `maglev`")),
            ),
        };
        self.scheduler = Some(scheduler);
        if let Some((class, reason)) = difference {
            context.explain(statement, class, reason);
        }
    }
}

/// The time after which haproxy closes an idle connection. A proxied listener closes it too.
pub fn idle_timeout(
    context: &mut Context<'_>,
    front: &Proxy<'_>,
    back: &Proxy<'_>,
    is_proxied: bool,
) -> Option<u32> {
    let mut value = |statement: &Statement| {
        let value = millis(statement.word(if statement.keyword() == "timeout" { 2 } else { 1 }))?;
        match is_proxied {
            true => statement.take_all(),
            false => context.explain(statement, Class::Approximated, IDLE_REASON),
        }
        Some(value).filter(|ms| *ms > 0)
    };
    let tunnel = back.idle[2].and_then(&mut value);
    tunnel.or_else(|| [front.idle[0], back.idle[1]].into_iter().flatten().filter_map(value).min())
}

/// Splits an address with an optional family prefix, such as `ipv6@`, into host and port.
pub fn endpoint(text: &str) -> (Host, &str) {
    let (family, rest) = text.split_once('@').unwrap_or(("", text));
    if !is_one_of(family, "ip* tcp*") && !family.is_empty() {
        return (Host::parse(text), "");
    }
    let (host, port) = split_port(rest);
    (Host::parse(if family.ends_with('6') && matches!(host, "" | "*") { "::" } else { host }), port)
}

/// The addresses of a section's `bind` statements, and of its header in the syntax before haproxy 1.6. In HTTP
/// mode, `tls::terminate` reads the TLS options.
pub fn fronts(context: &mut Context<'_>, section: &Statement, is_http: bool) -> Vec<Front> {
    let mut fronts = Vec::new();
    for (statement, index) in
        [(section, 2)].into_iter().chain(section.all("bind").map(|bind| (bind, 1)))
    {
        let parse = |text| {
            let (host, ports) = endpoint(text);
            let ports = NumberSet::parse(ports, &limits::PORT)
                .ok()
                .or_else(|| context.port(ports).filter(|port| *port != 0).map(NumberSet::single))?;
            Some((host, ports))
        };
        let Some(addresses) =
            statement.value(index, |list| list.split(',').map(parse).collect::<Option<Vec<_>>>())
        else {
            continue;
        };
        let (origin, mut tls, mut both_families) = (statement.origin(), false, false);
        let mut at = index + 1;
        while at < statement.len() {
            let option = statement.word(at);
            let last = at
                + usize::from(is_one_of(
                    option,
                    "crt* ca-file alpn npn ciphers* verify ssl-m* interface name thread process",
                ));
            match option {
                "ssl" => tls = statement.value(at, Some).is_some(),
                "v4v6" => both_families = statement.value(at, Some).is_some(),
                "v6only" => _ = statement.take(at),
                "transparent" | "interface" => {
                    context.explain_words(
                        statement,
                        at..=last,
                        Class::Network,
                        "routers send the VIP to the directors",
                    );
                }
                "name" | "thread" | "process" | "defer-accept" | "tfo" => {
                    context.explain_words(statement, at..=last, Class::NotNeeded, PROCESS_REASON);
                }
                "accept-proxy" => {
                    let reason = "directors do not read PROXY headers, so the servers receive the client's header";
                    context.explain_words(statement, at..=at, Class::LeftOut, reason);
                }
                _ if last > at && !is_http => {
                    context.explain_words(statement, at..=last, Class::LeftOut, TLS_REASON)
                }
                _ => {}
            }
            at = last + 1;
        }
        for (host, ports) in addresses {
            let front = Front { origin: origin.clone(), host, ports, protocol: Protocol::Tcp, tls };
            if both_families && front.host == Host::parse("::") {
                fronts.push(Front { host: Host::parse("*"), ..front.clone() });
            }
            fronts.push(front);
        }
    }
    fronts
}

/// The word after an option of a statement, which is not marked as used.
fn word_after<'s>(statement: &'s Statement, option: &str) -> Option<&'s str> {
    statement.words_from(0).skip_while(|word| *word != option).nth(1)
}

/// The name and statement of the table that a rule names, or else of the section's own table.
pub fn stick_table<'s>(
    section: &'s Statement,
    rule: Option<&'s Statement>,
    tables: &HashMap<&str, &'s Statement>,
) -> Option<(&'s str, &'s Statement)> {
    match rule.and_then(|rule| word_after(rule, "table")) {
        Some(name) => Some((name, tables.get(name)?)),
        None => Some((section.word(1), section.last("stick-table")?)),
    }
}

/// Translates the rules that stick a client's address to a server.
pub fn persistence(
    context: &mut Context<'_>,
    backend: &Statement,
    tables: &HashMap<&str, &Statement>,
    service: &mut Service,
) {
    let mask = |rule: &Statement| match rule.word(2).strip_prefix("src")? {
        "" => Some(None),
        converter => {
            let arguments = converter.strip_prefix(",ipmask(")?.strip_suffix(')')?;
            prefix_length(arguments).map(Some)
        }
    };
    let rules: Vec<_> = backend.all("stick").filter(|rule| mask(rule).is_some()).collect();
    let Some(lookup) = rules.iter().find(|rule| matches!(rule.word(1), "on" | "match")) else {
        for rule in rules {
            let reason =
                "has no effect without `stick match`; if clients should stick, set `persistence`";
            context.explain(rule, Class::NotNeeded, reason);
        }
        return;
    };
    let Some((name, table)) = stick_table(backend, Some(lookup), tables) else { return };
    for rule in rules.iter().filter(|rule| rule.word(2) == lookup.word(2)) {
        rule.take_first(if rule.word(3) == "table" && rule.word(4) == name { 5 } else { 3 });
    }
    let expiry = word_after(table, "expire").and_then(millis);
    if expiry.is_none() {
        context.note(
            &table.origin(),
            Class::Approximated,
            "has no `expire`, so `persistence` has its maximum",
        );
    }
    take_table(table);
    service.options.persistence_ms = expiry.or(Some(*limits::PERSISTENCE_MS.end()));
    service.options.persistence_table = Some(name.chars().take(limits::NAME_CHARS).collect());
    service.persistence_prefix = mask(lookup).flatten();
}

/// Marks the options of a `stick-table` as used that only describe its storage.
pub fn take_table(table: &Statement) {
    for index in (1..table.len())
        .filter(|index| is_one_of(table.word(*index), "type size expire store peers"))
    {
        table.option(index, Some);
    }
}
