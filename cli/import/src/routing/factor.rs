//! Lists a rule once if it applies to all hosts, instead of once for each host.

use holdfast_schema::config::RuleSpec;

use super::Counter;

/// A rule, after its review rule if it has one. Each has the counter of its rate limit.
pub type Unit = Vec<(RuleSpec, Option<Counter>)>;

/// Whether a path may match both rules.
fn may_overlap(one: &RuleSpec, other: &RuleSpec) -> bool {
    fn start(rule: &RuleSpec) -> &str {
        let paths = [&rule.path, &rule.path_prefix, &rule.path_start];
        paths.into_iter().find_map(Option::as_deref).unwrap_or_default()
    }
    let covers = |wide: &RuleSpec, narrow: &RuleSpec| match &wide.path {
        Some(path) => path == start(narrow),
        None => start(narrow).starts_with(start(wide)),
    };
    covers(one, other) || covers(other, one)
}

/// Removes the units that can precede all others from the tables, and returns them. The last table is that of all hosts.
pub fn take_common(tables: &mut [(Vec<String>, Vec<Unit>)]) -> Vec<Unit> {
    let mut common = Vec::new();
    let Some(((_, general), of_hosts)) = tables.split_last_mut() else { return common };
    let mut remaining: Vec<Unit> = Vec::new();
    for unit in std::mem::take(general) {
        let first_in =
            |table: &[Unit]| table.iter().position(|other| may_overlap(&other[0].0, &unit[0].0));
        let positions = Vec::from_iter(of_hosts.iter().map(|(_, table)| first_in(table)));
        let mut found = of_hosts.iter().zip(&positions).filter_map(|((_, t), at)| Some(&t[(*at)?]));
        let is_common = positions.iter().any(Option::is_some)
            && found.all(|other| *other == unit)
            && first_in(&remaining).is_none();
        if !is_common {
            remaining.push(unit);
            continue;
        }
        for ((_, table), position) in of_hosts.iter_mut().zip(positions) {
            if let Some(position) = position {
                table.remove(position);
            }
        }
        common.push(unit);
    }
    *general = remaining;
    common
}
