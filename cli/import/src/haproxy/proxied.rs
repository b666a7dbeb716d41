//! Translates the frontends that need Holdfast's proxies: those in HTTP mode, and those that choose a backend by the
//! server name of a TLS connection.
//!
//! The settings of HTTP mode are translated as follows. Other conditions and actions get review rules.
//!
//! - `bind ... ssl crt`, `crt-store` -> `protocol = "https"`, `certificates`
//! - `ssl-min-ver`, `ssl-max-ver`, `force-tlsv13`; `crt` of a server -> `tls-version`, `backend-tls-version`;
//!   `backend-certificate`
//! - `timeout queue`, or else `timeout connect` -> `queue-timeout`
//! - `hdr(host)`, `hdr_end(host)`, `hdr_dom(host)`, `ssl_fc_sni` -> a site, or a rule's `host`
//! - `hdr_beg(host)`, `hdr_sub(host)`, `hdr_reg(host)` -> `header = "Host ~ regex"`
//! - `path`, `path_beg`, `path_reg` with literals after `^`, such as `^/(a|b)/` -> `path`, `path-prefix`, `path-start`
//! - `path_end`, `path_sub`, any other `path_reg`, a path with `-i` -> `path-regex`
//! - `method`, `hdr`, `req.fhdr`, `cook`, `url_param`, `src` -> `method`, `header`, `cookie`, `query`, `client`
//! - `set-path` that prepends text to `path` or applies `regsub(^/a/,/b/)` to it, `replace-path ^/a/(.*) /b/\1` ->
//!   `rewrite` with an empty `rewrite-corrects`
//! - `set-src hdr(NAME) if { src ... }` as the first rule -> `trusted-proxies`, `trusted-header`
//! - `%ID`, and the samples `src`, `src_port`, `dst_port`, `hdr(host)`, `path`, `pathq` and `ssl_c_der,base64` ->
//!   variables
//! - `http-request auth` on `http_auth` -> `basic-auth`
//! - `deny` on `sc_http_req_rate`, with an unconditional `track-sc0 src` -> `requests-per-second` or `-minute`,
//!   `request-burst`
//! - `http-request deny`, `return`, `monitor-uri` -> `status`, `body`
//! - `http-reuse never` -> `backend-keep-alive = 0`
//! - `cookie ... insert`, `cookie ... prefix` -> `cookie` `insert`, `application`
//! - `cookie ... attr SameSite=Lax` -> `cookie-same-site`
//! - `timeout client`, `server`, `tunnel` -> `idle-timeout`: the longest of them, for each backend
//! - `ssl`, `ca-file`, `verifyhost`, `proto h2` of a server -> `backend-tls`, `backend-ca`, `backend-server-name`,
//!   `backend-protocol`

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use holdfast_schema::config::{ClientAddress, ListenerProtocol, Scheduler};

use super::conditions::{self, Acls, Facts, SERVER_NAME};
use super::requests::Steps;
use super::servers::Backend;
use super::{Entry, File, access, http_settings, proxy};
use crate::context::Context;
use crate::model::Service;
use crate::routing::{self, Cell, Cells, Outcome, Test, Truth, status};
use crate::statement::{Statement, is_one_of};
use crate::{Class, Error};

/// A rule that chooses a backend.
struct Route<'s> {
    statement: &'s Statement,
    test: Test,
    /// An index into the frontend's backends. `None` if the file has no such backend.
    target: Option<usize>,
}

/// The listener protocol that a frontend needs, or `None` for a TCP listener. `Http` includes HTTPS.
pub fn kind(front: &Entry<'_>, file: &File<'_, '_>) -> Option<ListenerProtocol> {
    let mut chosen =
        front.choices().filter_map(|choice| file.backends.get(choice.word(1))).peekable();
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

/// Adds the rules and settings of a frontend and its backends to a service. `closed_by`, if set, is an untranslated
/// setting that might make haproxy refuse any of the requests.
pub fn translate<'s>(
    context: &mut Context<'_>,
    file: &File<'_, 's>,
    front: &Entry<'s>,
    facts: Facts,
    closed_by: Option<&'s Statement>,
    service: &mut Service,
) -> Result<(), Error> {
    let acls = Acls::new(&front.proxy.sections, facts);
    let (mut cells, mut routes) = (Cells::default(), Vec::new());
    let mut used: Vec<&(&Entry<'s>, Backend)> = Vec::new();
    for statement in front.choices() {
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

    let mut in_lists = access::read(context, &front.proxy.sections, file.tables, facts, service)?;
    in_lists.extend(access::set_source(context, &front.proxy.sections, &acls, service)?);
    let (mut steps, mut settings) = (Vec::new(), Vec::new());
    for (back, _) in &used {
        context.spend(front.section.place, back.proxy.words())?;
        let sections = if std::ptr::eq(*back, front) { &[][..] } else { &back.proxy.sections };
        // The listener's allow and deny lists affect the clients of all backends. Put a backend's access rules there
        // only if it is the sole backend, or if this is a `tls` listener, which has no other way to refuse a client.
        if used.len() == 1 || !facts.is_http() {
            let before = service.rules.len();
            in_lists.extend(access::read(
                context,
                sections,
                file.tables,
                facts.of_backend(),
                service,
            )?);
            if used.len() > 1 && service.rules.len() > before {
                // A rule that admits a client to one backend must not skip the rules of another backend.
                service.rules.retain(|rule| rule.phase < access::PHASES || !rule.allow);
                let reason = "its access rules apply to all clients of the listener, without those that admit clients";
                context.note(&back.section.origin(), Class::LeftOut, reason);
            }
        }
        let sections = if facts.is_http() { sections } else { &[] };
        let listed = if used.len() == 1 { &in_lists } else { &BTreeSet::new() };
        steps.push(Steps::read(
            context,
            sections,
            file.tables,
            facts.of_backend(),
            listed,
            &mut cells,
        )?);
        settings.push(if facts.is_http() {
            http_settings::of_backend(context, &front.proxy, &back.proxy)
        } else {
            Default::default()
        });
    }
    let sections = if facts.is_http() { &front.proxy.sections[..] } else { &[] };
    let own = Steps::read(context, sections, file.tables, facts, &in_lists, &mut cells)?;

    let restricts = |index: usize| steps[index].restricts() || !used[index].1.is_open;
    let closers = RefCell::new(BTreeMap::new());
    let restricted: Vec<bool> = (0..used.len()).map(restricts).collect();
    routing::apply(context, service, &cells, |cell| {
        let mut outcome = Outcome { closed_by: Vec::from_iter(closed_by), ..Default::default() };
        if own.request(cell, &mut outcome) {
            own.after_response(cell, &mut outcome);
            return outcome;
        }
        let chosen = choose(&routes, &restricted, cell, &mut outcome);
        match chosen {
            Some(index) if steps[index].request(cell, &mut outcome) => {}
            Some(index) if used[index].1.has_servers || !facts.is_http() => {
                outcome.forward(used[index].1.pool);
                settings[index].apply(&mut outcome.rule);
                steps[index].response(cell, &mut outcome);
                own.response(cell, &mut outcome);
            }
            _ if facts.is_http() => {
                outcome.answer(&status(503));
                outcome.rule.request.error_pages =
                    chosen.map(|index| settings[index].error_pages.clone()).unwrap_or_default();
            }
            _ => {}
        }
        chosen.inspect(|index| steps[*index].after_response(cell, &mut outcome));
        own.after_response(cell, &mut outcome);
        if !facts.is_http() && !cell.assumptions.is_some_and(|known| known.are_incomplete()) {
            closers.borrow_mut().extend(outcome.closed_by.drain(..).map(|rule| (rule.place, rule)));
        }
        outcome
    })?;
    let cause = "a `tls` listener can neither test this nor refuse single server names";
    closers
        .into_inner()
        .into_values()
        .for_each(|rule| service.close(context, &rule.origin(), cause));
    // A `tls` rule cannot refuse connections: a rule without an action would send them to the listener's group. Close
    // the whole listener instead.
    if service.options.http.rules.iter().any(|rule| !rule.has_action()) {
        service.options.http.rules.retain(|rule| rule.has_action());
        service.close(
            context,
            &front.section.origin(),
            "a `tls` listener cannot refuse single server names",
        );
    }

    if !facts.is_http() && service.pool.is_some() {
        let reason =
            "a `tls` listener closes the connections that do not begin with a TLS handshake";
        context.note(&front.section.origin(), Class::LeftOut, reason);
    }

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

/// Returns the backend that haproxy chooses for the class of requests that `cell` describes. `restricted` marks the
/// backends that may refuse a request.
fn choose<'s>(
    routes: &[Route<'s>],
    restricted: &[bool],
    cell: &Cell<'_>,
    outcome: &mut Outcome<'s>,
) -> Option<usize> {
    let restricts = |route: &Route<'_>| route.target.is_none_or(|index| restricted[index]);
    let (mut chosen, mut undecided) = (None, Vec::new());
    for (position, route) in routes.iter().enumerate() {
        let truth = route.test.after(outcome, cell);
        // Some tests are translated only approximately. For example, haproxy's test for the domain `example.com` also
        // matches `example.com.test`, which Holdfast may send to another backend. Refuse the requests in `cell` only if
        // this difference could let one of them evade a restriction.
        let evades = match truth {
            Truth::No | Truth::Unknown => false,
            Truth::MostlyNo => restricts(route),
            Truth::MostlyYes => routes[position..].iter().any(restricts),
            Truth::Yes => route.target.is_none(),
        };
        outcome.closed_by.extend(evades.then_some(route.statement));
        undecided.extend((truth == Truth::Unknown).then_some(route));
        if truth.holds() && route.target.is_some() {
            chosen = route.target;
            break;
        }
    }
    let elsewhere = undecided.into_iter().filter(|route| route.target != chosen);
    outcome.closed_by.extend(elsewhere.map(|route| route.statement));
    chosen
}

/// Applies the settings that are per backend in haproxy, but per listener in Holdfast.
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
    // All backends must share the listener's scheduler. Choose `first` only if they all use it, because `first` would
    // send all traffic of a load-balanced backend to one server.
    service.options.scheduler =
        schedulers.iter().copied().find(|s| *s != Scheduler::First).unwrap_or(Scheduler::First);
    for ((entry, backend), scheduler) in used.iter().zip(schedulers) {
        if !facts.is_http() && entry.proxy.http {
            service.close(
                context,
                &entry.section.origin(),
                "is in HTTP mode, but a `tls` listener applies none of its rules",
            );
        }
        if !facts.is_http() && backend.client_address != main.client_address {
            let cause = "a listener sends a PROXY header to all of its backends or to none";
            service.close(context, &entry.section.origin(), cause);
        }
        let mut note = |class, reason: &str| context.note(&entry.section.origin(), class, reason);
        if scheduler != service.options.scheduler {
            note(Class::Approximated, "gets the scheduler of another backend of its listener");
        }
        if backend.resets_dead {
            note(Class::LeftOut, "proxies do not end connections for `on-marked-down`");
        }
        if facts.is_http() && backend.client_address != ClientAddress::None {
            let reason = "proxies send X-Forwarded-For and no PROXY header, so the servers must stop expecting one";
            note(Class::LeftOut, reason);
        }
    }
    if !facts.is_http() {
        service.options.client_address = main.client_address;
        service.server_tls = used.iter().any(|(_, backend)| backend.tls);
        service.tcp_idle_ms = proxy::idle_timeout(context, &front.proxy, &first.proxy, true);
    }
}
