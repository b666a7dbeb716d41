//! Summarises a list of HTTP rules. Successive versions of the cluster state share the summary, so a change of another
//! item does not read the rules.

use std::collections::HashSet;
use std::sync::OnceLock;

use super::{FieldCondition, RuleSpec, Setting, Template, Value};
use crate::shared::Shared;

/// The rules of a listener or of a site.
pub type Rules = Shared<Vec<RuleSpec>, RuleSummary>;

/// The facts about a list of rules that are needed after every change. Its lists have no duplicates.
pub struct RuleSummary {
    /// The groups that `group` and `split` name.
    pub groups: Vec<String>,
    /// The groups that receive requests. A group that appears only in splits, with weight 0, receives none.
    pub receiving_groups: Vec<String>,
    /// The groups that `forward-auth` names.
    pub authentication_groups: Vec<String>,
    /// The password files that `basic-auth` names.
    pub password_files: Vec<String>,
    /// Whether a rule has a condition on the header `Host`, which needs key level 9.
    pub(super) tests_host_header: bool,
    pub(super) sends_certificate: bool,
    pub(super) redirect_level: u16,
    key_level: u16,
    /// Whether each rule's keys are valid by themselves. Validation sets this, because compiling patterns is slow.
    pub(super) has_valid_keys: OnceLock<bool>,
}

impl Rules {
    /// The summary, which is computed on first use.
    pub fn summary(&self) -> &RuleSummary {
        self.derived(|rules| RuleSummary::of(rules))
    }
}

impl RuleSummary {
    fn of(rules: &[RuleSpec]) -> RuleSummary {
        let requests = || rules.iter().map(|rule| &rule.request);
        let mut conditions = rules.iter().flat_map(|rule| &rule.headers);
        RuleSummary {
            groups: distinct(rules.iter().flat_map(RuleSpec::groups)),
            receiving_groups: distinct(rules.iter().flat_map(receiving_groups)),
            authentication_groups: distinct(requests().filter_map(|r| r.forward_auth.as_deref())),
            password_files: distinct(requests().filter_map(|r| r.basic_auth.as_deref())),
            tests_host_header: conditions
                .any(|text| FieldCondition::parse(text, ':').name.eq_ignore_ascii_case("host")),
            sends_certificate: rules.iter().any(|r| sends_certificate(&r.set_request_headers)),
            redirect_level: rules.iter().map(|r| redirect_level(&r.redirect)).max().unwrap_or(1),
            key_level: rules.iter().map(Setting::since).max().unwrap_or(1),
            has_valid_keys: OnceLock::new(),
        }
    }
}

fn distinct<'n>(names: impl Iterator<Item = &'n str>) -> Vec<String> {
    let mut seen = HashSet::new();
    names.filter(|name| seen.insert(*name)).map(str::to_owned).collect()
}

fn receiving_groups(rule: &RuleSpec) -> impl Iterator<Item = &str> {
    let shares = rule.split.iter().filter(|share| share.weight > 0);
    rule.group.as_deref().into_iter().chain(shares.map(|share| share.group.as_str()))
}

/// Whether a header has the variable `{certificate}`.
pub(super) fn sends_certificate(headers: &[String]) -> bool {
    headers.iter().any(|line| line.contains("{certificate}"))
}

/// The lowest key level that supports all variables in a redirect's target.
pub(super) fn redirect_level(target: &Option<String>) -> u16 {
    let parts = target.iter().flat_map(|text| Template::parse(text).unwrap_or_default().parts);
    parts.map(|(_, variable)| variable.since()).max().unwrap_or(1)
}

impl Setting for Rules {
    fn to_value(&self) -> Option<Value> {
        Vec::to_value(self)
    }

    fn from_value(value: &Value) -> Option<Rules> {
        Vec::from_value(value).map(Rules::from)
    }

    fn since(&self) -> u16 {
        self.summary().key_level
    }
}
