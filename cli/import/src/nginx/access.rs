//! Translates nginx's `allow` and `deny` rules.

use crate::Class;
use crate::context::Context;
use crate::model::{INCOMPLETE_REASON, Rule};
use crate::statement::Statement;
use crate::values;

/// The rules among the statements. As in nginx, a block with rules of its own inherits none.
pub fn rules(context: &mut Context<'_>, statements: &[Statement]) -> Vec<Rule> {
    let mut rules = Vec::new();
    for statement in statements.iter().filter(|s| matches!(s.keyword(), "allow" | "deny")) {
        let allow = statement.keyword() == "allow";
        let rule =
            |negated, prefixes: &[_]| Rule { phase: 0, allow, negated, prefixes: prefixes.into() };
        match (statement.word(1), values::prefix(statement.word(1))) {
            ("all", _) => rules.push(rule(true, &[])),
            ("unix:", _) => rules.push(rule(false, &[])),
            // nginx compares an IPv4 client only with rules in IPv4 notation.
            (text, Some(prefix)) if text.contains(':') && prefix.address().is_ipv4() && allow => {
                rules.push(rule(false, &[]))
            }
            (_, Some(prefix)) if allow || statement.len() == 2 => {
                rules.push(rule(false, &[prefix]))
            }
            _ => {
                context.explain(statement, Class::LeftOut, INCOMPLETE_REASON);
                if !allow {
                    rules.push(Rule::deny_all(0));
                }
            }
        }
        statement.take(1);
    }
    // An `allow` with a host name is meant to exclude all other clients, so deny them.
    let names_host = |s: &Statement| s.keyword() == "allow" && s.is_covered();
    if statements.iter().any(names_host) {
        rules.push(Rule::deny_all(0));
    }
    rules
}

/// Returns `Some(true)` if the rules admit all clients, `Some(false)` if they admit none, and otherwise `None`.
pub fn verdict(rules: &[Rule]) -> Option<bool> {
    let decisive = rules.iter().position(|rule| rule.negated);
    let rest = decisive.is_none_or(|index| rules[index].allow);
    let specific = &rules[..decisive.unwrap_or(rules.len())];
    specific.iter().all(|rule| rule.allow == rest || rule.prefixes.is_empty()).then_some(rest)
}
