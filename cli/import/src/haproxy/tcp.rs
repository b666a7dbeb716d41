//! Translates the frontends that become TCP listeners.

use holdfast_schema::config::Scheduler;

use super::conditions::{Acls, Facts};
use super::{Entry, File, access, proxy, sticking};
use crate::context::Context;
use crate::model::{Rule, Service};
use crate::routing::{Cell, Truth};
use crate::{Class, Error};

/// Adds the settings of a frontend and one of its backends to a service. Returns false if no server is reachable.
///
/// A Holdfast TCP listener has only one group. Clients that haproxy may send to a different backend are therefore
/// denied.
pub fn translate<'s>(
    context: &mut Context<'_>,
    file: &File<'_, 's>,
    front: &Entry<'s>,
    facts: Facts,
    service: &mut Service,
) -> Result<bool, Error> {
    let acls = Acls::new(&front.proxy.sections, facts);
    let (mut routes, mut has_default) = (Vec::new(), false);
    for statement in front.choices() {
        let condition = acls.condition(context, statement)?;
        let truth = if has_default { Truth::No } else { condition.test.at(&Cell::default()) };
        if condition.counts {
            condition.note(context, statement);
        }
        if truth != Truth::No {
            let target = file.backends.get(statement.word(1));
            routes.push((statement, truth, target.filter(|(_, backend)| backend.has_servers)));
        }
        has_default |= truth == Truth::Yes;
        if statement.keyword() != "listen" {
            statement.take_first(if statement.keyword() == "use_backend" {
                statement.len()
            } else {
                2
            });
        }
    }
    let default = routes.last().filter(|_| has_default).and_then(|route| route.2);
    let Some(chosen) = default.or_else(|| routes.iter().find_map(|route| route.2)) else {
        return Ok(false);
    };
    let (back, backend) = chosen;
    context.spend(front.section.place, front.proxy.words() + back.proxy.words())?;
    for (statement, truth, target) in routes {
        let allow = target.is_some_and(|target| std::ptr::eq(target, chosen));
        let is_exact = access::add_rule(
            context,
            &acls,
            statement,
            access::ROUTE_PHASE,
            allow,
            truth,
            service,
        )?;
        let reason = match (allow, is_exact) {
            (true, true) => continue,
            (true, false) => {
                "a TCP listener cannot test this, so it may deny the clients that the rule admits"
            }
            (false, _) => {
                "a TCP listener has one group, so it denies every client that this may send elsewhere; correct `allow` \
                 and `deny`, or add a listener for these clients"
            }
        };
        context.note(&statement.origin(), Class::LeftOut, reason);
    }
    service.rules.push(Rule::deny_all(access::ROUTE_PHASE));
    if back.proxy.http {
        let cause = "is in HTTP mode, but a TCP listener applies none of its rules";
        service.close(context, &back.section.origin(), cause);
    }
    (service.pool, service.server_tls) = (Some(backend.pool), backend.tls);
    service.tcp_idle_ms = proxy::idle_timeout(context, &front.proxy, &back.proxy, false);
    let options = &mut service.options;
    options.scheduler = back.proxy.scheduler.unwrap_or(Scheduler::RoundRobin);
    options.retries = Some(backend.retries);
    options.client_address = backend.client_address;
    options.reset_dead_after_ms = backend.resets_dead.then_some(0);
    sticking::persistence(context, back.section, file.tables, service);
    access::read(context, &front.proxy.sections, file.tables, facts, service)?;
    if !std::ptr::eq(front, *back) {
        access::read(context, &back.proxy.sections, file.tables, facts.of_backend(), service)?;
    }
    Ok(true)
}
