//! Describes a listener's rule as a sentence.

use holdfast_schema::config::keys::RULE;
use holdfast_schema::config::{Keys, RuleSpec, Value};

/// The longest list whose items are shown separately. A longer list is shown as one value.
const MAX_ITEMS: usize = 8;

const CONDITIONS: [(&str, &str); 10] = [
    ("host", "the host is"),
    ("path", "the path is"),
    ("path-prefix", "the path is under"),
    ("path-start", "the path begins with"),
    ("path-regex", "the path matches"),
    ("method", "the method is"),
    ("header", "the headers include"),
    ("cookie", "the cookies include"),
    ("query", "the query includes"),
    ("client", "the client is in"),
];

/// Pairs each action's configuration key with the phrase that describes it. The actions are in the order in which a
/// proxy performs them.
const STEPS: [(&str, &str); 8] = [
    ("allow", "admit only"),
    ("deny", "refuse"),
    ("basic-auth", "require a password from"),
    ("forward-auth", "require the approval of group"),
    ("rewrite", "rewrite the path to"),
    ("group", "forward to group"),
    ("redirect", "redirect to"),
    ("status", "respond with status"),
];

/// Describes a rule, with its values in backticks. Keys that the sentence does not cover are appended in parentheses.
pub fn sentence(rule: &RuleSpec) -> String {
    let phrase = |(key, words): (&str, &str)| {
        let value = rule.get(key).filter(|_| !rule.same(&RuleSpec::default(), key))?;
        let (items, joint) = match &value {
            Value::List(items)
                if items.len() <= MAX_ITEMS
                    && items.iter().all(|item| matches!(item, Value::Text(_))) =>
            {
                (
                    &items[..],
                    if matches!(key, "host" | "method" | "client") { " or " } else { " and " },
                )
            }
            other => (std::slice::from_ref(other), ""),
        };
        let key = RULE.key(key)?;
        let quote = |item| format!("`{}`", key.display(Some(item)).replace('`', "\\u{60}"));
        Some(format!("{words} {}", Vec::from_iter(items.iter().map(quote)).join(joint)))
    };
    let conditions = Vec::from_iter(CONDITIONS.into_iter().filter_map(phrase)).join(" and ");
    let mut steps = Vec::from_iter(STEPS.into_iter().filter_map(phrase));
    let shares = Vec::from_iter(
        rule.split.iter().map(|share| format!("`{}` (weight {})", share.group, share.weight)),
    );
    steps.extend((!shares.is_empty()).then(|| format!("forward to group {}", shares.join(" or "))));
    steps.extend((!rule.has_action()).then(|| "forward to the listener's group".to_owned()));
    let is_described = |key: &str| {
        matches!(key, "name" | "split")
            || CONDITIONS.iter().chain(&STEPS).any(|(known, _)| *known == key)
    };
    let others = Vec::from_iter(
        RULE.keys()
            .filter(|key| !is_described(key.name))
            .filter_map(|key| phrase((key.name, key.name))),
    );
    let start = if conditions.is_empty() {
        "For any request".to_owned()
    } else {
        format!("If {conditions}")
    };
    let end =
        if others.is_empty() { String::new() } else { format!(" (with {})", others.join(", ")) };
    format!("{start}, {}{end}.", steps.join(", and "))
}

#[cfg(test)]
mod tests {
    #[test]
    fn sentence_has_conditions_steps_and_other_keys() {
        let rule = holdfast_config::parse_rule(
            "path-prefix = '/a', basic-auth = 'staff', group = 'g', max-body = '1M'",
        );
        let expected = "If the path is under `/a`, require a password from `staff`, and forward to group `g` (with max-body `1M`).";
        assert_eq!(super::sentence(&rule.unwrap()), expected);
    }
}
