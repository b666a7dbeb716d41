//! Translates the frontends that need Holdfast's proxies: those in HTTP mode, and those that choose a backend by the
//! server name of a TLS connection.

use std::collections::{BTreeSet, HashMap};

use holdfast_schema::config::{ClientAddress, ListenerProtocol, Scheduler};

use super::conditions::{self, Acls, Facts, SERVER_NAME};
use super::requests::Steps;
use super::servers::Backend;
use super::{Backends, Entry, access, http_settings, proxy, tls};
use crate::import::context::Context;
use crate::import::model::{Front, Service};
use crate::import::routing::{self, Cell, Cells, Outcome, Test, Truth, status};
use crate::import::statement::{Statement, is_one_of};
use crate::import::{Class, Error};

/// The parts of the file that frontends refer to.
pub struct File<'f, 's> {
    pub sections: &'s [Statement],
    pub backends: &'f Backends<'f, 's>,
    pub tables: &'f HashMap<&'s str, &'s Statement>,
}

/// A rule that chooses a backend.
struct Route<'s> {
    statement: &'s Statement,
    test: Test,
    /// An index into the frontend's backends. `None` if the file has no such backend.
    target: Option<usize>,
}

/// The statements that choose a backend, in the order in which they apply. A `listen` section chooses itself.
fn choices<'s>(front: &Entry<'s>) -> impl Iterator<Item = &'s Statement> {
    let own = Some(front.section).filter(|section| section.keyword() == "listen");
    front.section.all("use_backend").chain(front.proxy.default_backend.or(own))
}

/// The kind of listener that a frontend needs, or `None` for a TCP listener. `Http` also stands for `Https`.
pub fn kind(front: &Entry<'_>, backends: &Backends<'_, '_>) -> Option<ListenerProtocol> {
    let mut chosen = choices(front).filter_map(|choice| backends.get(choice.word(1))).peekable();
    if front.proxy.http || chosen.peek().is_some() && chosen.all(|(entry, _)| entry.proxy.http) {
        return Some(ListenerProtocol::Http);
    }
    let has_word = |keywords, words| {
        let mut all = front.section.all(keywords).flat_map(|statement| statement.words_from(1));
        all.any(|word| is_one_of(word, words))
    };
    (has_word("use_backend", "if unless") && has_word("use_backend acl", SERVER_NAME))
        .then_some(ListenerProtocol::Tls)
}

/// Returns one service for each `bind` of a frontend, because certificates and conditions depend on it.
pub fn services<'s>(
    context: &mut Context<'_>,
    file: &File<'_, 's>,
    front: &Entry<'s>,
    kind: ListenerProtocol,
    fronts: &[Front],
) -> Result<Vec<Service>, Error> {
    let mut services = Vec::new();
    for fronts in fronts.chunk_by(|a, b| a.origin.place == b.origin.place) {
        let first = &fronts[0];
        let is_https = first.tls && kind == ListenerProtocol::Http;
        let facts = Facts {
            protocol: Some(if is_https { ListenerProtocol::Https } else { kind }),
            port: first.ports.only().filter(|_| fronts.iter().all(|f| f.ports == first.ports)),
        };
        let mut service = Service::new(front.section.origin(), front.section.word(1), 0);
        (service.fronts, service.protocol) = (fronts.to_vec(), facts.protocol);
        service.options.max_connections = front.proxy.max_connections;
        service.options.max_new_connections = front.proxy.rate_limit;
        let bind = front.section.all("bind").find(|bind| bind.place == first.origin.place);
        let closed_by = match bind.filter(|_| is_https) {
            Some(bind) => {
                tls::terminate(context, file.sections, bind, &mut service).then_some(bind)
            }
            None => None,
        };
        translate(context, file, front, facts, closed_by, &mut service)?;
        services.push(service);
    }
    if services.len() > 1 && front.proxy.max_connections.or(front.proxy.rate_limit).is_some() {
        let reason =
            "became several listeners, and its connection limits apply to each of them separately";
        context.note(&front.section.origin(), Class::Approximated, reason);
    }
    Ok(services)
}

fn translate<'s>(
    context: &mut Context<'_>,
    file: &File<'_, 's>,
    front: &Entry<'s>,
    facts: Facts,
    closed_by: Option<&'s Statement>,
    service: &mut Service,
) -> Result<(), Error> {
    context.spend(front.section.place, front.proxy.words())?;
    let acls = Acls::new(&front.proxy.sections, facts);
    let (mut cells, mut routes) = (Cells::default(), Vec::new());
    let mut used: Vec<&(&Entry<'s>, Backend)> = Vec::new();
    for statement in choices(front) {
        let condition = acls.condition(context, statement)?;
        condition.note(context, statement);
        let target = file.backends.get(statement.word(1)).map(|backend| {
            used.iter().position(|other| std::ptr::eq(*other, backend)).unwrap_or_else(|| {
                used.push(backend);
                used.len() - 1
            })
        });
        match target {
            _ if statement.keyword() == "listen" => {}
            Some(_) if conditions::start(statement) == 2 => statement.take_all(),
            Some(_) => statement.take_first(2),
            None => context.explain(statement, Class::LeftOut, "names no backend of this file"),
        }
        cells.add(&condition.test);
        routes.push(Route { statement, test: condition.test, target });
    }

    let mut in_lists =
        access::read(context, &front.proxy.sections, 0, file.tables, facts, service)?;
    let mut steps = Vec::new();
    for (back, _) in &used {
        context.spend(front.section.place, back.proxy.words())?;
        let sections = if std::ptr::eq(*back, front) { &[][..] } else { &back.proxy.sections };
        // The lists apply to all clients, and a `tls` listener has no other way to refuse a client.
        if used.len() == 1 || !facts.is_http() {
            let before = service.rules.len();
            in_lists.extend(access::read(
                context,
                sections,
                access::PHASES,
                file.tables,
                facts,
                service,
            )?);
            if used.len() > 1 && service.rules.len() > before {
                // A rule that admits a client to one backend must not skip the rules of another backend.
                service.rules.retain(|rule| rule.phase < access::PHASES || !rule.allow);
                let reason = "its access rules apply to all clients of the listener, without those that admit clients";
                context.note(&back.section.origin(), Class::Approximated, reason);
            }
        }
        let sections = if facts.is_http() { sections } else { &[] };
        let listed = if used.len() == 1 { &in_lists } else { &BTreeSet::new() };
        steps.push(Steps::read(context, sections, facts, listed, &mut cells)?);
    }
    let sections = if facts.is_http() { &front.proxy.sections[..] } else { &[] };
    let own = Steps::read(context, sections, facts, &in_lists, &mut cells)?;

    let restricts = |index: usize| steps[index].restricts();
    let restricted: Vec<bool> = (0..used.len()).map(restricts).collect();
    routing::apply(context, service, &cells, |cell| {
        let mut outcome = Outcome { closed_by: Vec::from_iter(closed_by), ..Default::default() };
        if own.request(cell, &mut outcome) {
            return outcome;
        }
        match choose(&routes, &restricted, cell, &mut outcome) {
            Some(index) if steps[index].request(cell, &mut outcome) => {}
            Some(index) if used[index].1.has_servers || !facts.is_http() => {
                outcome.forward(used[index].1.pool);
                steps[index].response(cell, &mut outcome);
                own.response(cell, &mut outcome);
            }
            _ if facts.is_http() => outcome.answer(&status(503)),
            _ => {}
        }
        if !facts.is_http() {
            outcome.closed_by.clear();
        }
        outcome
    })?;

    // The default backend comes first, because its settings apply where the backends differ.
    used.reverse();
    used.retain(|(_, backend)| backend.has_servers);
    shared_settings(context, front, &used, facts, service);
    if facts.is_http() {
        let backends: Vec<_> = used.iter().map(|(entry, _)| &entry.proxy).collect();
        http_settings::read(context, &front.proxy, &backends, service);
    }
    Ok(())
}

/// Returns the backend of a cell. `restricted` has, for each backend, whether its rules may refuse a request.
fn choose<'s>(
    routes: &[Route<'s>],
    restricted: &[bool],
    cell: &Cell<'_>,
    outcome: &mut Outcome<'s>,
) -> Option<usize> {
    let restricts = |route: &Route<'_>| route.target.is_none_or(|index| restricted[index]);
    for (position, route) in routes.iter().enumerate() {
        let truth = route.test.at(cell);
        // Requests that reach another backend than in haproxy evade the rules of the backend that they miss.
        let evades = match truth {
            Truth::No => false,
            Truth::MostlyNo | Truth::Unknown => restricts(route),
            Truth::MostlyYes => routes[position..].iter().any(restricts),
            Truth::Yes => route.target.is_none(),
        };
        outcome.closed_by.extend(evades.then_some(route.statement));
        if truth.holds() && route.target.is_some() {
            return route.target;
        }
    }
    None
}

/// Applies the settings that haproxy has for each backend, and Holdfast for each listener.
fn shared_settings(
    context: &mut Context<'_>,
    front: &Entry<'_>,
    used: &[&(&Entry<'_>, Backend)],
    facts: Facts,
    service: &mut Service,
) {
    let mut scheduler = |entry: &Entry<'_>| {
        let sticks =
            |rule: &&Statement| matches!((rule.word(1), rule.word(2)), ("on" | "match", "src"));
        let Some(rule) = entry.section.all("stick").find(sticks) else {
            return entry.proxy.scheduler.unwrap_or(Scheduler::RoundRobin);
        };
        context.explain(rule, Class::Approximated, "became the scheduler `source-hash`");
        Scheduler::SourceHash
    };
    let schedulers: Vec<Scheduler> = used.iter().map(|(entry, _)| scheduler(entry)).collect();
    let Some((first, main)) = used.first() else { return };
    service.options.scheduler = schedulers[0];
    for ((entry, backend), scheduler) in used.iter().zip(schedulers) {
        let mut note = |class, reason: &str| context.note(&entry.section.origin(), class, reason);
        if scheduler != service.options.scheduler {
            note(Class::Approximated, "gets the scheduler of its listener's default backend");
        }
        if backend.resets_dead {
            note(Class::LeftOut, "proxies do not end connections for `on-marked-down`");
        }
        if facts.is_http() && backend.client_address != ClientAddress::None {
            let reason = "proxies send X-Forwarded-For and no PROXY header, so the servers must stop expecting one";
            note(Class::LeftOut, reason);
        } else if !facts.is_http() && backend.client_address != main.client_address {
            note(
                Class::LeftOut,
                "`send-proxy` of its listener's default backend applies to all backends",
            );
        }
    }
    if !facts.is_http() {
        service.options.client_address = main.client_address;
        service.server_tls = used.iter().any(|(_, backend)| backend.tls);
        service.tcp_idle_ms = proxy::idle_timeout(context, &front.proxy, &first.proxy, true);
    }
}
