//! Translates the `stick` rules of a backend.

use std::collections::HashMap;

use holdfast_schema::config::limits;

use crate::Class;
use crate::context::Context;
use crate::model::{Pool, SINGLE_CAUSE, Service};
use crate::statement::{Statement, is_one_of};
use crate::values::{millis, prefix_length};

/// haproxy's sample fetches whose values differ between clients. A `stick` rule on one of them still spreads clients
/// over all servers.
const CLIENT_SAMPLES: &str = "src src_port cook* req.cook* res.cook* scook* hdr* req.hdr* req.fhdr* res.hdr* shdr* \
    urlp* url_param* payload* req.payload* res.payload* rdp_cookie* req.rdp_cookie* ssl_fc_session_id ssl_c_*";
/// haproxy's sample fetches that return the same value for all clients of a listener.
const SHARED_SAMPLES: &str =
    "dst dst_port be_id be_name fe_id fe_name always_true int(* str(* bool(*";

/// The prefix length by which a `stick` rule groups clients. `Some(None)` means that each address is a separate client.
fn prefix(rule: &Statement) -> Option<Option<u8>> {
    match rule.word(2).strip_prefix("src") {
        Some("") => Some(None),
        Some(converter) => {
            prefix_length(converter.strip_prefix(",ipmask(")?.strip_suffix(')')?).map(Some)
        }
        None => (is_one_of(rule.word(2), SHARED_SAMPLES) && !rule.word(2).contains(','))
            .then_some(Some(0)),
    }
}

fn lookups(backend: &Statement) -> impl Iterator<Item = &Statement> {
    backend.all("stick").filter(|rule| matches!(rule.word(1), "on" | "match"))
}

/// The rules that may keep all clients on one server, as for a database with one writer.
fn shared_rules(backend: &Statement) -> impl Iterator<Item = &Statement> {
    lookups(backend).filter(|rule| match prefix(rule) {
        Some(length) => length == Some(0),
        None => {
            !is_one_of(rule.word(2), CLIENT_SAMPLES)
                || rule.word(2).to_ascii_lowercase().contains("(host)")
        }
    })
}

/// Returns the word after an option, without marking it as used.
fn word_after<'s>(statement: &'s Statement, option: &str) -> Option<&'s str> {
    statement.words_from(0).skip_while(|word| *word != option).nth(1)
}

/// Returns the name and statement of the table that a rule refers to. The default is the section's own table.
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

/// Translates the rules that keep all clients on one server.
pub fn single_server(context: &mut Context<'_>, backend: &Statement, pool: &mut Pool) {
    for rule in shared_rules(backend) {
        let is_plain = rule.word(1) == "on" && rule.len() == 3 && prefix(rule).is_some();
        let Some(table) = backend.last("stick-table").filter(|_| is_plain) else {
            pool.close(context, &rule.origin(), SINGLE_CAUSE);
            continue;
        };
        take_table(table);
        let reason = "became `single-active`; drain the other servers during the switch, so that the current server is chosen";
        context.explain(rule, Class::Approximated, reason);
        pool.single_active = Some(rule.origin());
        // Turn the backups into primary servers and put them last. haproxy keeps clients on a backup after the primary
        // recovers, whereas Holdfast would move them back if the server were still marked as a backup.
        pool.servers.sort_by_key(|server| server.backup);
        pool.servers.iter_mut().for_each(|server| (server.backup, server.priority) = (false, 0));
    }
}

/// Translates the rules that keep a client's address on one server.
pub fn persistence(
    context: &mut Context<'_>,
    backend: &Statement,
    tables: &HashMap<&str, &Statement>,
    service: &mut Service,
) {
    if shared_rules(backend).next().is_some() {
        return;
    }
    let rules = || backend.all("stick").filter(|rule| prefix(rule).is_some());
    let lookup = lookups(backend)
        .filter_map(|rule| Some((rule, prefix(rule)?, stick_table(backend, Some(rule), tables)?)))
        .min_by_key(|(_, length, _)| length.unwrap_or(u8::MAX));
    let Some((lookup, length, (name, table))) = lookup else {
        for rule in rules().filter(|_| lookups(backend).next().is_none()) {
            let reason =
                "has no effect without `stick match`; if clients should stick, set `persistence`";
            context.explain(rule, Class::NotNeeded, reason);
        }
        return;
    };
    for rule in rules().filter(|rule| rule.word(2) == lookup.word(2)) {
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
    service.persistence_prefix = length;
}

/// Marks the storage options of a `stick-table` as used.
pub fn take_table(table: &Statement) {
    for index in (1..table.len())
        .filter(|index| is_one_of(table.word(*index), "type size expire store peers"))
    {
        table.option(index, Some);
    }
}

/// The period over which a stick table measures a rate, in milliseconds. `counter` is the rate's name including the
/// opening parenthesis, such as `http_req_rate(`.
pub fn period(table: &Statement, counter: &str) -> Option<u32> {
    let period = table.words_from(0).find_map(|word| word.split_once(counter)?.1.split(')').next());
    period.and_then(millis).filter(|ms| *ms > 0)
}
