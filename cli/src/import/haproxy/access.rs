//! Translates haproxy's rules on the client's address, and its limits on a client's connections and rate.

use std::collections::{BTreeSet, HashMap};
use std::rc::Rc;

use holdfast_schema::config::ListenerProtocol;
use holdfast_schema::prefix::Prefix;

use super::conditions::{self, Acls, Facts, HELLO_TYPE};
use super::proxy::{stick_table, take_table};
use crate::import::context::Context;
use crate::import::model::{DENIED_REASON, INCOMPLETE_REASON, Rule, Service};
use crate::import::routing::{Cell, Truth};
use crate::import::statement::{Place, Statement, is_one_of};
use crate::import::text::{excerpt, printable};
use crate::import::values::{self, millis, number};
use crate::import::{Class, Error};

/// The number of rule sets in a section: `tcp-request connection` or `session`, `tcp-request content`, and
/// `http-request`.
pub const PHASES: usize = Rule::PHASES / 2;

/// A test of a sample, such as `src 10.0.0.0/8`: its statement and the range of its words.
#[derive(Clone, Copy)]
struct Test<'s> {
    statement: &'s Statement,
    start: usize,
    end: usize,
}

/// A condition of the form "any of the tests holds", or the negation of that.
struct Condition<'s> {
    tests: Vec<Test<'s>>,
    negated: bool,
}

/// Adds the rules of a proxy's sections to a service. `first_phase` distinguishes the frontend's rules from the
/// backend's. Returns the places of the rules that were added.
///
/// An HTTP listener applies the other rules to each request (`requests.rs`). Any other listener denies every client
/// that such a rule may refuse.
pub fn read(
    context: &mut Context<'_>,
    sections: &[&Statement],
    first_phase: usize,
    tables: &HashMap<&str, &Statement>,
    facts: Facts,
    service: &mut Service,
) -> Result<BTreeSet<Place>, Error> {
    let mut added = BTreeSet::new();
    let Some(section) = sections.last() else { return Ok(added) };
    let all =
        |keywords: &'static str| sections.iter().flat_map(move |section| section.all(keywords));
    let mut acls: HashMap<&str, Vec<Test<'_>>> = HashMap::new();
    for statement in all("acl") {
        acls.entry(statement.word(1)).or_default().push(Test {
            statement,
            start: 2,
            end: statement.len(),
        });
    }
    let general = Acls::new(sections, facts);
    let tracker = all("tcp-request")
        .find(|rule| rule.word(2).starts_with("track-sc") && rule.word(3) == "src");
    let table = stick_table(section, tracker, tables).map(|(_, table)| table);
    // Once a rule that admits clients is lost, the later rules of its phase may deny more than they did.
    let mut lost_allow = [false; PHASES];
    for rule in all("tcp-request http-request") {
        let (phase, action_at) = match (rule.keyword(), rule.word(1)) {
            ("tcp-request", "connection" | "session") => (0, 2),
            ("tcp-request", "content") => (1, 2),
            ("http-request", _) if facts.is_http() => (2, 1),
            _ => continue,
        };
        let allow = match rule.word(action_at) {
            "accept" | "allow" => true,
            "reject" | "deny" | "silent-drop" => false,
            _ => continue,
        };
        if facts.is_http() && lost_allow[phase] && phase > 0 {
            continue;
        }
        let phase_of_rule = first_phase + phase;
        if let Some(Condition { tests, negated }) = condition(context, rule, &acls)? {
            let is_added = if let Some(Sources { prefixes, is_complete }) =
                sources(context, &tests, facts)?
            {
                // Without the other items, a list of clients to admit is shorter, which is safe.
                if is_complete || allow != negated {
                    service.rules.push(Rule { phase: phase_of_rule, allow, negated, prefixes });
                } else if !allow {
                    service.rules.push(Rule::deny_all(phase_of_rule));
                }
                let origin = rule.origin();
                if !is_complete {
                    context.note(&origin, Class::LeftOut, INCOMPLETE_REASON);
                } else if lost_allow[phase] && !allow {
                    let reason =
                        "also denies the clients that an earlier rule, which is left out, admitted";
                    context.note(&origin, Class::Approximated, reason);
                } else if phase == 2 && !allow {
                    context.note(
                        &origin,
                        Class::Approximated,
                        "denied clients get no HTTP response",
                    );
                }
                true
            } else if let ([test], Some(table), false, false) =
                (tests.as_slice(), table, allow, negated)
                && limit(context, rule, test, table, service).is_some()
            {
                tracker
                    .inspect(|rule| rule.take_first(if rule.word(4) == "table" { 6 } else { 4 }));
                take_table(table);
                true
            } else {
                false
            };
            if is_added {
                rule.take_all();
                tests.iter().for_each(|test| test.statement.take_all());
                added.insert(rule.place);
                continue;
            }
        }
        lost_allow[phase] |= allow;
        if !allow && !facts.is_http() {
            let test = general.condition(context, rule)?.test;
            if test.at(&Cell::default()) != Truth::No || test.has_host() {
                service.rules.push(Rule::deny_all(phase_of_rule));
                context.explain(rule, Class::LeftOut, DENIED_REASON);
            }
        }
    }
    Ok(added)
}

/// Parses the condition of a rule. It may have the forms `A or B` and `!A !B`.
fn condition<'s>(
    context: &mut Context<'_>,
    rule: &'s Statement,
    acls: &HashMap<&str, Vec<Test<'s>>>,
) -> Result<Option<Condition<'s>>, Error> {
    let start = conditions::start(rule);
    let unless = match rule.word(start) {
        "" => return Ok(Some(Condition { tests: Vec::new(), negated: true })),
        "if" => false,
        "unless" => true,
        _ => return Ok(None),
    };
    let (mut tests, mut terms, mut negations, mut alternatives) = (Vec::new(), 0, 0, 0);
    let mut index = start + 1;
    while index < rule.len() {
        let word = rule.word(index);
        negations += usize::from(word.starts_with('!'));
        let before = tests.len();
        match word.strip_prefix('!').unwrap_or(word) {
            "" => {}
            "or" | "||" => alternatives += 1,
            "{" => {
                let Some(length) = rule.words_from(index).position(|word| word == "}") else {
                    return Ok(None);
                };
                tests.push(Test { statement: rule, start: index + 1, end: index + length });
                index += length;
            }
            name => match acls.get(name) {
                Some(named) => tests.extend(named),
                None => return Ok(None),
            },
        }
        terms += usize::from(tests.len() > before);
        context.spend(
            rule.place,
            tests[before..].iter().map(|test| 1 + test.end - test.start).sum(),
        )?;
        index += 1;
    }
    let is_union = negations == 0 && alternatives + 1 == terms;
    let is_complement = negations == terms && terms > 0 && alternatives == 0;
    Ok((is_union || is_complement).then_some(Condition { tests, negated: is_complement != unless }))
}

/// The addresses in a list of clients.
struct Sources {
    prefixes: Rc<[Prefix]>,
    /// False if the list also has items that are not addresses, such as host names.
    is_complete: bool,
}

/// The clients that the tests list, if all of them test only the client's address.
fn sources(
    context: &mut Context<'_>,
    tests: &[Test<'_>],
    facts: Facts,
) -> Result<Option<Sources>, Error> {
    let mut items = Vec::new();
    for Test { statement, start, end } in tests {
        // Every client of a `tls` listener begins with a ClientHello.
        if facts.protocol == Some(ListenerProtocol::Tls)
            && is_one_of(statement.word(*start), HELLO_TYPE)
            && statement.word(end - 1) == "1"
        {
            items.extend(["0.0.0.0/0", "::/0"].map(values::prefix));
            continue;
        }
        if statement.word(*start) != "src" {
            return Ok(None);
        }
        for index in
            (start + 1..*end).filter(|index| !is_one_of(statement.word(*index), "-f -n -i --"))
        {
            match (statement.word(index - 1), statement.word(index)) {
                (_, "-m") | ("-m", "ip") => continue,
                ("-f", _) => {}
                (_, item) => {
                    items.push(values::prefix(item));
                    continue;
                }
            }
            let files = context.include(statement, index, statement.place.file, 0, "")?;
            if files.is_empty() {
                let name = excerpt([statement.word(index)]);
                let message = format!(
                    "an access rule needs the address list `{}`, which cannot be read",
                    printable(&name)
                );
                let hint = "put the list at that path, or remove the rule if the listener may admit every client";
                return Err(context.error(statement.place, &message, hint));
            }
            let lines = files.iter().flat_map(|file| file.text.lines());
            let listed = lines.filter_map(|line| line.split('#').next()?.split_whitespace().next());
            items.extend(listed.map(values::prefix));
        }
    }
    let is_complete = items.iter().all(Option::is_some);
    Ok(Some(Sources { prefixes: items.into_iter().flatten().collect(), is_complete }))
}

/// Translates a test such as `sc0_conn_cur ge 10` or `src_conn_rate gt 20` into a limit per client.
fn limit(
    context: &mut Context<'_>,
    rule: &Statement,
    test: &Test<'_>,
    table: &Statement,
    service: &mut Service,
) -> Option<()> {
    let word = |offset| test.statement.word(test.start + offset);
    let (source, counter) = word(0).split('(').next()?.split_once('_')?;
    if !is_one_of(source, "src sc sc0 sc1 sc2") || test.end - test.start != 3 {
        return None;
    }
    // A tracked counter already includes the new connection, and the `src_` counters are read before it is tracked.
    let first_refused =
        number(word(2))?.checked_add(["ge", "gt"].iter().position(|op| *op == word(1))? as u32)?;
    let allowed = first_refused.saturating_sub(u32::from(source != "src"));
    match counter {
        "conn_cur" => service.options.max_connections_per_client = Some(allowed),
        "conn_rate" => {
            let period = table
                .words_from(0)
                .find_map(|word| word.split_once("conn_rate(")?.1.split(')').next());
            let period = period.and_then(millis).filter(|ms| *ms > 0)?;
            let per_second = (u64::from(allowed) * 1_000).div_ceil(period.into());
            service.options.max_new_connections_per_client =
                Some(u32::try_from(per_second).unwrap_or(u32::MAX));
            if period != 1_000 {
                let reason =
                    format!("became a limit of {per_second} per second, which allows other bursts");
                context.note(&rule.origin(), Class::Approximated, reason);
            }
        }
        _ => return None,
    }
    Some(())
}
