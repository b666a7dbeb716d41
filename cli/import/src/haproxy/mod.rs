//! Reads haproxy.cfg.
//!
//! A proxy is a `frontend`, `backend` or `listen` section. It inherits the settings of a `defaults` section.
//!
//! Each item below has a setting of haproxy and its translation. docs/how-to/import.md lists the most common ones.
//!
//! - `frontend`, `bind` -> a listener for each address, with `port` or `ports`
//! - `server` -> a backend
//! - `server` with a host name, `server-template` -> a discovery source
//! - `bind :::80` without `v6only` -> an IPv4 and an IPv6 listener
//! - `balance first` -> `scheduler = "first"`; if a server has no `maxconn`, the server after it gets the next
//!   `priority`
//! - several `backup` servers without `option allbackups` -> `priority`
//! - `on-marked-up shutdown-backup-sessions` with one primary -> `single-active`
//! - `bind ... ssl crt` in TCP mode -> `protocol = "tls"`, `certificates`, `client-ca`, `alpn`
//! - `accept-proxy` -> `trusted-header = "PROXY"`, `trusted-only`; `trusted-proxies` has the senders that
//!   `tcp-request connection` admits
//! - `stick on src`, `stick-table expire` -> `persistence`, `persistence-table`
//! - `maxconn`, `rate-limit sessions` -> `max-connections`, `max-new-connections`
//! - `tcp-request ... reject` on `conn_cur`, `conn_rate` -> `max-connections-per-client`,
//!   `max-new-connections-per-client`
//! - `send-proxy`, `send-proxy-v2` -> `client-address` `proxy-v1`, `proxy-v2`
//! - `option tcplog`, or `option httplog` in TCP mode -> `access-log = "files"`
//! - `on-marked-down shutdown-sessions` -> `reset-dead-after = 0`
//! - `timeout client`, `server`, `tunnel` -> `idle-timeout`: the smaller of `client` and `server`, unless `tunnel` is
//!   set
//! - `check`, `inter`, `rise`, `fall`, `port`, `addr` -> `health`, `interval`, `rise`, `fall`, `port`, `address`
//! - `option httpchk`, `http-check` -> health `type = "http"`, with `method`, `path`, `host`, `status`, `expect`
//! - `option tcp-check` -> health `type = "tcp"`, with `send` and `expect`, or `steps`
//! - `expect rstring`, `! string`, `! rstring` -> `expect-regex`, `reject`, `reject-regex`
//! - `mysql-check`, `smtpchk` -> health `type` `mysql`, `smtp`
//! - `pgsql-check`, `redis-check`, `ldap-check` -> health `type = "tcp"` with the same exchange as in haproxy, so that
//!   the check still fails if the server refuses it

mod access;
mod binds;
mod checks;
mod conditions;
mod dialogue;
mod fields;
mod guards;
mod harmless;
mod http_settings;
mod logging;
mod proxied;
mod proxy;
mod requests;
mod servers;
mod sticking;
mod syntax;
mod tcp;
mod tls;

use std::collections::HashMap;

use holdfast_schema::config::{ListenerProtocol, limits};

use super::context::Context;
use super::model::{Front, MONITORING_REASON, Model, Service, UNKNOWN_CAUSE};
use super::statement::{Statement, is_one_of};
use super::{Class, Error};
use conditions::Facts;
use proxy::Proxy;
use servers::Backend;
pub use syntax::parse;

/// The spellings that are suggested for an unknown keyword.
pub const KEYWORDS: &str = "global defaults frontend backend listen bind mode balance server default-server \
    default_backend use_backend timeout retries maxconn stick stick-table";

const PROXY_SECTIONS: &str = "defaults frontend backend listen";

/// A proxy and its section. `lineage` holds the indexes of that section and of its `defaults` section.
struct Entry<'s> {
    section: &'s Statement,
    proxy: Proxy<'s>,
    lineage: [Option<usize>; 2],
}

impl<'s> Entry<'s> {
    /// The statements that choose a backend, in the order in which they apply. A `listen` section chooses itself.
    fn choices(&self) -> impl Iterator<Item = &'s Statement> + use<'s> {
        let own = Some(self.section).filter(|section| section.keyword() == "listen");
        self.section.all("use_backend").chain(self.proxy.default_backend.or(own))
    }
}

/// The parts of the file that frontends refer to.
struct File<'f, 's> {
    sections: &'s [Statement],
    /// The haproxy sections that can have servers, by name.
    backends: &'f HashMap<&'s str, (&'f Entry<'s>, Backend)>,
    tables: &'f HashMap<&'s str, &'s Statement>,
}

pub fn read(context: &mut Context<'_>, sections: &[Statement]) -> Result<Model, Error> {
    let mut model = Model::default();
    let entries = proxies(context, sections, &mut model.reserved)?;
    let mut backends = HashMap::new();
    for entry in entries.iter().filter(|entry| entry.section.keyword() != "frontend") {
        let backend =
            servers::read(context, sections, entry.section, &entry.proxy, &mut model.pools)?;
        backends.entry(entry.section.word(1)).or_insert((entry, backend));
    }
    let tables = entries
        .iter()
        .filter_map(|e| Some((e.section.word(1), e.section.last("stick-table")?)))
        .collect();
    let file = File { sections, backends: &backends, tables: &tables };
    for front in entries.iter().filter(|entry| entry.section.keyword() != "backend") {
        frontend(context, &file, front, &mut model)?;
    }
    let mut is_http = vec![false; sections.len()];
    for entry in &entries {
        entry.lineage.iter().flatten().for_each(|index| is_http[*index] |= entry.proxy.http);
    }
    context.explain_known(sections, harmless::SECTIONS);
    let mut lost = Vec::new();
    for (section, is_http) in sections.iter().zip(is_http).filter(|(s, _)| !s.is_covered()) {
        if section.keyword() == "global" {
            section.take(0);
            context.explain_known(&section.children, harmless::GLOBAL);
            lost.extend(section.children.iter().filter(|statement| !statement.is_handled()));
        } else if is_one_of(section.keyword(), PROXY_SECTIONS) {
            for statement in section.children.iter().filter(|statement| !statement.is_handled()) {
                if let Some((class, reason)) = harmless::explanation(statement, is_http) {
                    context.explain(statement, class, reason);
                }
            }
        } else if !section.is_handled() {
            lost.push(section);
        }
    }
    for statement in lost.iter() {
        context.note_closure(&statement.origin(), UNKNOWN_CAUSE);
    }
    model.services.iter_mut().for_each(|service| service.is_closed |= !lost.is_empty());
    Ok(model)
}

/// Adds the services of a frontend to the model.
fn frontend<'s>(
    context: &mut Context<'_>,
    file: &File<'_, 's>,
    front: &Entry<'s>,
    model: &mut Model,
) -> Result<(), Error> {
    let Entry { section, proxy, .. } = front;
    let kind = proxied::kind(front, file);
    let mut backends = front.choices().filter_map(|choice| file.backends.get(choice.word(1)));
    let decrypts_tcp = kind.is_none() && backends.all(|(_, backend)| !backend.tls);
    let terminates = decrypts_tcp || kind == Some(ListenerProtocol::Http);
    let binds = binds::read(context, section, kind.is_some(), terminates, &mut model.reserved);
    if binds.is_empty() && section.keyword() == "frontend" {
        context.explain(section, Class::LeftOut, "has no valid `bind`");
    }
    let tests_port = proxy.tests_port
        || front
            .choices()
            .filter_map(|c| file.backends.get(c.word(1)))
            .any(|(back, _)| back.proxy.tests_port);
    // Group the listening addresses (fronts) into services. Addresses share a service unless they need different
    // settings.
    let mut shares: Vec<(&binds::Bind<'s>, Vec<Front>)> = Vec::new();
    let mut positions = HashMap::new();
    for bind in &binds {
        for front in &bind.fronts {
            let port = front.ports.only().filter(|_| tests_port);
            let is_proxied = kind.is_some() || decrypts_tcp && front.tls;
            let key = (is_proxied.then_some(bind.statement.place.line), bind.is_closed, port);
            let position = *positions.entry(key).or_insert(shares.len());
            if position == shares.len() {
                shares.push((bind, Vec::new()));
            }
            shares[position].1.push(front.clone());
        }
    }
    if shares.len() > 1 && proxy.max_connections.or(proxy.rate_limit).is_some() {
        let reason =
            "became several listeners, and its connection limits apply to each of them separately";
        context.note(&section.origin(), Class::Approximated, reason);
    }
    let limits = [proxy.setting("maxconn", ""), proxy.setting("rate-limit", "sessions")];
    for statement in limits.into_iter().flatten().filter(|_| !shares.is_empty()) {
        let reason = "further connections are not accepted, whereas haproxy lets them wait in the kernel's backlog";
        context.note(&statement.origin(), Class::Approximated, reason);
    }
    let lacks_content = !proxy.http && !proxy.waits_for_content();
    for (bind, fronts) in shares {
        context.spend(section.place, proxy.words())?;
        let first = &fronts[0];
        let is_https = first.tls && kind == Some(ListenerProtocol::Http);
        let facts = Facts {
            protocol: if is_https { Some(ListenerProtocol::Https) } else { kind },
            // Treat the destination port as unknown if the bind accepts a PROXY header, because the header replaces
            // that port.
            port: first.ports.only().filter(|_| {
                !bind.has_proxy_header && fronts.iter().all(|f| f.ports == first.ports)
            }),
            lacks_content,
            is_backend: false,
            has_proxy_header: bind.has_proxy_header,
        };
        let mut service = Service::new(section.origin(), section.word(1), 0);
        (service.fronts, service.protocol) = (fronts, facts.protocol);
        service.is_closed = bind.is_closed || proxy.is_closed;
        service.options.max_connections = proxy.max_connections;
        service.options.max_new_connections = proxy.rate_limit;
        if kind.is_some() {
            let is_weaker =
                is_https && tls::terminate(context, file.sections, bind.statement, &mut service);
            let closed_by = is_weaker.then_some(bind.statement);
            proxied::translate(context, file, front, facts, closed_by, &mut service)?;
        } else if !tcp::translate(context, file, front, facts, &mut service)? {
            context.note(
                &bind.statement.origin(),
                Class::LeftOut,
                "leads to no backend with servers",
            );
            model.reserved.append(&mut service.fronts);
            continue;
        }
        logging::read(context, proxy, &mut service);
        if decrypts_tcp && service.fronts[0].tls {
            service.terminate_tls(context);
            if tls::terminate(context, file.sections, bind.statement, &mut service) {
                service.close(
                    context,
                    &bind.statement.origin(),
                    "the listener would accept more client certificates",
                );
            }
        }
        if bind.has_proxy_header {
            access::accept_proxy(context, bind.statement, &mut service);
        }
        model.services.push(service);
    }
    Ok(())
}

/// Reads the proxies that forward traffic. The addresses of monitoring-only proxies are added to `reserved`.
fn proxies<'s>(
    context: &mut Context<'_>,
    sections: &'s [Statement],
    reserved: &mut Vec<Front>,
) -> Result<Vec<Entry<'s>>, Error> {
    let (mut entries, mut defaults) = (Vec::new(), Vec::<(usize, Proxy<'s>)>::new());
    let mut named: HashMap<&str, usize> = HashMap::new();
    for (index, section) in sections.iter().enumerate() {
        let keyword = section.keyword();
        if !is_one_of(keyword, PROXY_SECTIONS) {
            continue;
        }
        if entries.len() + defaults.len() > limits::LISTENERS + limits::GROUPS {
            let message = "the file has more sections than a cluster has listeners and groups";
            return Err(context.error(section.place, message, super::context::SPLIT_HINT));
        }
        section.take(1);
        let from_at = section.words_from(0).take(3).position(|word| word == "from");
        let from = from_at.and_then(|at| section.option(at, |name| named.get(name).copied()));
        let latest = defaults.len().checked_sub(1).filter(|_| keyword != "defaults");
        let parent = from.or(latest).map(|position| &defaults[position]);
        let mut proxy = parent.map(|(_, proxy)| proxy.clone()).unwrap_or_default();
        let lineage = [Some(index), parent.map(|(index, _)| *index)];
        context.spend(section.place, proxy.inherited_words())?;
        for statement in section.all("disabled enabled") {
            proxy.is_disabled = statement.take(0) == "disabled";
        }
        let monitors = |s: &Statement| {
            is_one_of(s.keyword(), "stats monitor-uri") || s.word(1) == "use-service"
        };
        let is_monitoring =
            section.last("server server-template default_backend use_backend").is_none()
                && section.children.iter().any(monitors);
        if keyword != "defaults" && proxy.is_disabled {
            context.explain(section, Class::NotNeeded, "the section is disabled");
            continue;
        }
        if keyword != "defaults" && is_monitoring {
            context.explain(section, Class::LeftOut, MONITORING_REASON);
            reserved.extend(binds::reserved(context, section));
            continue;
        }
        if from_at.is_some() && from.is_none() {
            proxy.close(context, section, "the file has no such `defaults` section");
        }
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
