//! Reads haproxy.cfg.
//!
//! A proxy is a `frontend`, `backend` or `listen` section. It inherits the settings of a `defaults` section.

mod access;
mod checks;
mod conditions;
mod http_settings;
mod proxied;
mod proxy;
mod requests;
mod servers;
mod syntax;
mod tls;

use std::collections::HashMap;

use holdfast_schema::config::{ListenerProtocol, Scheduler, limits};

use super::context::{Context, Explanation};
use super::model::{
    CIPHERS_REASON, CONNECT_REASON, DENIED_REASON, ERROR_PAGE_REASON, HTTP_REASON,
    KEEP_ALIVE_REASON, MONITORING_REASON, Model, PROCESS_REASON, Rule, Service,
};
use super::statement::{Statement, is_one_of};
use super::{Class, Error};
use conditions::Facts;
use proxy::Proxy;
use servers::Backend;
pub use syntax::parse;

/// The spellings that are suggested for an unknown keyword.
pub const KEYWORDS: &str = "global defaults frontend backend listen bind mode balance server default-server \
    default_backend use_backend timeout retries maxconn stick stick-table";

const SECTIONS: &[Explanation] = &[
    ("peers", Class::NotNeeded, "directors always share their sessions and persistence tables"),
    ("resolvers", Class::Network, "directors resolve host names themselves (docs/discovery.md)"),
    ("mailers ring log-profile traces", Class::NotNeeded, MONITORING_REASON),
    ("crt-store", Class::NotNeeded, "no imported listener uses it"),
    (
        "acme",
        Class::LeftOut,
        "obtain the certificates with `holdfast certificate add NAME --acme HOSTS`",
    ),
    ("userlist cache http-errors fcgi-app", Class::LeftOut, HTTP_REASON),
];

const GLOBAL: &[Explanation] = &[
    ("log* stats description node", Class::NotNeeded, MONITORING_REASON),
    ("ssl-* ca-base crt-base tune.ssl.*", Class::NotNeeded, CIPHERS_REASON),
    (
        "maxconn",
        Class::NotNeeded,
        "sizes the process; a director's capacity is `max-sessions` in its node file",
    ),
    (
        "chroot pidfile user group uid gid daemon master-worker nbproc nbthread cpu-map ulimit-n tune.* debug quiet \
      spread-checks hard-stop-after maxpipes external-check insecure-fork-wanted server-state-* nosplice noepoll",
        Class::NotNeeded,
        PROCESS_REASON,
    ),
];

const PROXY: &[Explanation] = &[
    (
        "log* description stats capture email-alert monitor* unique-id-format id",
        Class::NotNeeded,
        MONITORING_REASON,
    ),
    (
        "backlog bind-process fullconn load-server-state-from-file enabled",
        Class::NotNeeded,
        PROCESS_REASON,
    ),
    ("hash-type", Class::NotNeeded, "hashing is always consistent"),
    (
        "source",
        Class::Network,
        "connections to backends come from `lip-pool`; mode `dnat` keeps the client's address",
    ),
    ("acl", Class::NotNeeded, "no imported rule uses this ACL"),
    ("stick-table", Class::NotNeeded, "no imported rule uses this table"),
];

/// The keywords, options and timeouts that apply only in HTTP mode.
const HTTP_KEYWORDS: &str = "http-request http-response http-after-response http-reuse http-error \
    http-send-name-header cookie compression redirect \
    errorfile* errorloc* req* rsp* block appsession unique-id-header";
const HTTP_OPTIONS: &str =
    "forwardfor forwarded originalto http-* httpclose forceclose accept-invalid-http-* checkcache";
const KEEP_ALIVE_OPTIONS: &str =
    "http-server-close http-keep-alive http-pretend-keepalive httpclose forceclose";
const HTTP_TIMEOUTS: &str = "http-request http-keep-alive tarpit";

/// A proxy with its section, and the index of its `defaults` section.
struct Entry<'s> {
    section: &'s Statement,
    proxy: Proxy<'s>,
    lineage: [Option<usize>; 2],
}

/// The proxies that have servers, by name.
type Backends<'e, 's> = HashMap<&'s str, (&'e Entry<'s>, Backend)>;

pub fn read(context: &mut Context<'_>, sections: &[Statement]) -> Result<Model, Error> {
    let entries = proxies(context, sections)?;
    let mut model = Model::default();
    let mut backends = Backends::new();
    for entry in entries.iter().filter(|entry| entry.section.keyword() != "frontend") {
        let backend =
            servers::read(context, sections, entry.section, &entry.proxy, &mut model.pools)?;
        backends.entry(entry.section.word(1)).or_insert((entry, backend));
    }
    let tables: HashMap<&str, &Statement> = entries
        .iter()
        .filter_map(|e| Some((e.section.word(1), e.section.last("stick-table")?)))
        .collect();
    let mut is_http = vec![false; sections.len()];
    for entry in &entries {
        entry.lineage.iter().flatten().for_each(|index| is_http[*index] |= entry.proxy.http);
    }
    for front in entries.iter().filter(|entry| entry.section.keyword() != "backend") {
        let kind = proxied::kind(front, &backends);
        let fronts = proxy::fronts(context, front.section, kind == Some(ListenerProtocol::Http));
        if fronts.is_empty() && front.section.keyword() == "listen" {
            continue;
        }
        if let Some(kind) = kind.filter(|_| !fronts.is_empty()) {
            let file = proxied::File { sections, backends: &backends, tables: &tables };
            model.services.extend(proxied::services(context, &file, front, kind, &fronts)?);
            continue;
        }
        let Some(((back, backend), is_conditional)) =
            choose_backend(context, front, &backends).filter(|_| !fronts.is_empty())
        else {
            context.explain(
                front.section,
                Class::LeftOut,
                "has no valid `bind`, or no backend with servers",
            );
            continue;
        };
        context.spend(front.section.place, front.proxy.words() + back.proxy.words())?;
        let mut service = Service::new(front.section.origin(), front.section.word(1), backend.pool);
        service.fronts = fronts;
        service.server_tls = backend.tls;
        // The backend was reachable only for some clients.
        let verifying = front.section.all("bind").find(|bind| tls::requires_certificate(bind));
        if let Some(statement) = verifying.or(is_conditional) {
            context.note(&statement.origin(), Class::LeftOut, DENIED_REASON);
            service.rules.push(Rule::deny_all(0));
        }
        service.tcp_idle_ms = proxy::idle_timeout(context, &front.proxy, &back.proxy, false);
        let options = &mut service.options;
        options.max_connections = front.proxy.max_connections;
        options.max_new_connections = front.proxy.rate_limit;
        options.scheduler = back.proxy.scheduler.unwrap_or(Scheduler::RoundRobin);
        options.retries = backend.retries;
        options.client_address = backend.client_address;
        options.reset_dead_after_ms = backend.resets_dead.then_some(0);
        proxy::persistence(context, back.section, &tables, &mut service);
        let facts = Facts::default();
        access::read(context, &front.proxy.sections, 0, &tables, facts, &mut service)?;
        if !std::ptr::eq(front, *back) {
            access::read(
                context,
                &back.proxy.sections,
                access::PHASES,
                &tables,
                facts,
                &mut service,
            )?;
        }
        model.services.push(service);
    }
    for (section, is_http) in sections.iter().zip(is_http) {
        if section.keyword() == "global" {
            section.take(0);
            context.explain_known(&section.children, GLOBAL);
        } else if section.is_handled() && !section.is_covered() && section.keyword() != "crt-store"
        {
            explain_rest(context, section, is_http);
        }
    }
    context.explain_known(sections, SECTIONS);
    Ok(model)
}

/// Reads the settings of the proxies that forward traffic.
fn proxies<'s>(
    context: &mut Context<'_>,
    sections: &'s [Statement],
) -> Result<Vec<Entry<'s>>, Error> {
    let (mut entries, mut defaults) = (Vec::new(), Vec::<(usize, Proxy<'s>)>::new());
    let mut named: HashMap<&str, usize> = HashMap::new();
    for (index, section) in sections.iter().enumerate() {
        let keyword = section.keyword();
        if !is_one_of(keyword, "defaults frontend backend listen") {
            continue;
        }
        let is_monitoring = section.last("server* default_backend use_backend").is_none()
            && section
                .children
                .iter()
                .any(|s| is_one_of(s.keyword(), "stats monitor-uri") || s.word(1) == "use-service");
        if is_monitoring && keyword != "defaults" {
            context.explain(section, Class::NotNeeded, MONITORING_REASON);
            continue;
        }
        if section.last("disabled").is_some() && keyword != "defaults" {
            context.explain(section, Class::NotNeeded, "the section is disabled");
            continue;
        }
        if entries.len() + defaults.len() > limits::LISTENERS + limits::GROUPS {
            let message = "the file has more sections than a cluster has listeners and groups";
            return Err(context.error(section.place, message, super::context::SPLIT_HINT));
        }
        section.take(1);
        let from = (section.word(2) == "from")
            .then(|| section.option(2, |name| named.get(name).copied()))
            .flatten();
        let latest = defaults.len().checked_sub(1).filter(|_| keyword != "defaults");
        let parent = from.or(latest).map(|position| &defaults[position]);
        let mut proxy = parent.map(|(_, proxy)| proxy.clone()).unwrap_or_default();
        let lineage = [Some(index), parent.map(|(index, _)| *index)];
        context.spend(section.place, proxy.inherited_words())?;
        proxy.read(context, section);
        if keyword == "defaults" {
            named.insert(section.word(1), defaults.len());
            defaults.push((index, proxy));
        } else {
            entries.push(Entry { section, proxy, lineage });
        }
    }
    Ok(entries)
}

/// Selects the one backend that gets all connections of a frontend. Also returns the rule that names it, if the
/// frontend has no default backend.
fn choose_backend<'b, 's>(
    context: &mut Context<'_>,
    front: &Entry<'s>,
    backends: &'b Backends<'b, 's>,
) -> Option<(&'b (&'b Entry<'s>, Backend), Option<&'s Statement>)> {
    let section = front.section;
    let usable = |name: &str| backends.get(name).filter(|(_, backend)| backend.has_servers);
    let unconditional = section.all("use_backend").find(|rule| rule.len() == 2);
    let default =
        unconditional.or(front.proxy.default_backend).and_then(|rule| rule.value(1, usable));
    let own = || usable(section.word(1)).filter(|_| section.keyword() == "listen");
    let first_rule =
        || section.all("use_backend").find_map(|rule| Some((usable(rule.word(1))?, Some(rule))));
    let (chosen, rule) = default.or_else(own).map(|chosen| (chosen, None)).or_else(first_rule)?;
    for rule in section.all("use_backend").filter(|rule| !rule.is_handled()) {
        let name = crate::import::text::excerpt([chosen.0.section.word(1)]);
        let reason = format!("a TCP listener has one group, so all connections go to `{name}`");
        context.explain(rule, Class::LeftOut, reason);
    }
    Some((chosen, rule))
}

/// Writes the notes for the known statements of a section that have no translation.
fn explain_rest(context: &mut Context<'_>, section: &Statement, is_http: bool) {
    for statement in section.children.iter().filter(|statement| !statement.is_handled()) {
        let at = usize::from(statement.keyword() == "no");
        let (keyword, argument) = (statement.word(at), statement.word(at + 1));
        let option = |names| keyword == "option" && is_one_of(argument, names);
        let timeout = |names| keyword == "timeout" && is_one_of(argument, names);
        let needs_http =
            is_one_of(keyword, HTTP_KEYWORDS) || option(HTTP_OPTIONS) || timeout(HTTP_TIMEOUTS);
        let (class, reason) = match keyword {
            _ if is_http
                && (option(KEEP_ALIVE_OPTIONS)
                    || timeout("http-keep-alive")
                    || keyword == "http-reuse") =>
            {
                (Class::Approximated, KEEP_ALIVE_REASON)
            }
            // The distribution's package installs these files, which only repeat the status.
            "errorfile"
                if is_http
                    && statement.word(2) == format!("/etc/haproxy/errors/{argument}.http") =>
            {
                (Class::Approximated, ERROR_PAGE_REASON)
            }
            _ if is_http && (option("forwardfor") || timeout("http-request")) => {
                (Class::NotNeeded, "no listener inherits this value")
            }
            _ if needs_http && is_http && at == 0 => (Class::LeftOut, HTTP_REASON),
            _ if needs_http => (Class::NotNeeded, "applies only to HTTP mode"),
            _ if option("tcplog httplog httpslog dontlog* log* socket-stats contstats") => {
                (Class::NotNeeded, MONITORING_REASON)
            }
            _ if option("splice-* tcp-smart-* nolinger abortonclose independent-streams") => {
                (Class::NotNeeded, PROCESS_REASON)
            }
            _ if option("tcpka clitcpka srvtcpka") => (
                Class::Approximated,
                "directors probe both ends of a connection after `idle-timeout`",
            ),
            _ if timeout("queue") => (Class::NotNeeded, "directors do not queue connections"),
            _ if timeout("client-fin server-fin") => {
                (Class::Approximated, "the timeout after a FIN is fixed")
            }
            _ if timeout("client server tunnel")
                && super::values::millis(statement.word(2)).is_some() =>
            {
                (Class::NotNeeded, "no listener inherits this value")
            }
            _ if timeout("connect") || keyword == "contimeout" => {
                (Class::NotNeeded, CONNECT_REASON)
            }
            "tcp-request" if argument == "inspect-delay" => {
                (Class::NotNeeded, "directors do not wait for content")
            }
            "tcp-request" | "tcp-response" => (
                Class::LeftOut,
                "only rules on the client's address, connections and rate are imported",
            ),
            _ if is_one_of(keyword, "http-check tcp-check") || option(checks::CHECK_OPTIONS) => {
                (Class::NotNeeded, "no checked server uses this kind of check")
            }
            _ => continue,
        };
        context.explain(statement, class, reason);
    }
    context.explain_known(&section.children, PROXY);
}
