//! Defines what happens to a request: its action and the changes of its headers.

use holdfast_schema::config::{RuleSpec, limits, split_header};

use super::{REVIEW_PREFIX, Rewrite, is_valid};
use crate::model::pool_label;
use crate::statement::Statement;

/// Identifies a rate limit's zone or table by a pointer to its declaration. A line number would be ambiguous, because
/// several declarations can share a line.
pub type Counter = *const Statement;

/// The treatment of the requests of one cell.
#[derive(Clone, Default)]
pub struct Outcome<'s> {
    /// A rule without conditions.
    pub rule: RuleSpec,
    /// The untranslatable statements that may refuse some of these requests. If there are any, the imported rules block
    /// all of these requests.
    pub closed_by: Vec<&'s Statement>,
    pub rewrite: Option<Rewrite<'s>>,
    /// The nginx zone or haproxy stick table that the rule's rate limit uses.
    pub counter: Option<Counter>,
    /// The statement that refuses clients without a certificate, where certificates are otherwise optional.
    pub certificate_test: Option<&'s Statement>,
}

/// Outcomes are equal if they give the same rules.
impl PartialEq for Outcome<'_> {
    fn eq(&self, other: &Self) -> bool {
        (&self.rule, &self.rewrite, self.counter) == (&other.rule, &other.rewrite, other.counter)
            && self.closed_by.is_empty() == other.closed_by.is_empty()
    }
}

/// A change of one header.
#[derive(Clone, PartialEq, Debug)]
pub struct Edit {
    pub in_response: bool,
    pub name: String,
    /// The header's new value, as a [`super::template`]. `None` removes the header.
    pub value: Option<String>,
}

impl Edit {
    /// Returns `None` if a listener cannot make this change.
    pub fn new(in_response: bool, name: &str, value: Option<&str>) -> Option<Edit> {
        let edit = Edit { in_response, name: name.to_owned(), value: value.map(str::to_owned) };
        let mut outcome = Outcome::default();
        outcome.edit(&edit);
        (!name.contains(':') && is_valid(&outcome.rule)).then_some(edit)
    }

    /// The amount that this edit counts against the importer's work budget.
    pub fn size(&self) -> usize {
        1 + self.value.as_ref().map_or(0, String::len) / 64
    }
}

impl Outcome<'_> {
    /// Applies a change, which replaces earlier changes of the same header.
    pub fn edit(&mut self, Edit { in_response, name, value }: &Edit) {
        let rule = &mut self.rule;
        let (set, removed) = match in_response {
            true => (&mut rule.set_response_headers, &mut rule.remove_response_headers),
            false => (&mut rule.set_request_headers, &mut rule.remove_request_headers),
        };
        set.retain(|line| {
            !split_header(line).is_some_and(|(old, _)| old.eq_ignore_ascii_case(name))
        });
        removed.retain(|old| !old.eq_ignore_ascii_case(name));
        match value {
            // Stop growing a list that is already too long. The builder will remove the invalid listener.
            _ if set.len().max(removed.len()) > limits::TEXTS => {}
            Some(value) => set.push(format!("{name}: {value}")),
            None => removed.push(name.clone()),
        }
    }

    /// Whether a request header is set or removed.
    pub fn edits(&self, name: &str) -> bool {
        let mut lines =
            self.rule.set_request_headers.iter().chain(&self.rule.remove_request_headers);
        lines.any(|line| line.split(':').next().is_some_and(|own| own.eq_ignore_ascii_case(name)))
    }

    pub fn remove_rate(&mut self) {
        super::shared::clear(&mut self.rule, &super::shared::RATE);
        self.counter = None;
    }

    pub fn forward(&mut self, pool: usize) {
        self.rule.group = Some(pool_label(pool));
    }

    /// Sets the action to a redirect or a fixed response. The limits, the authentication and the edits of response
    /// headers are kept.
    pub fn answer(&mut self, answer: &RuleSpec) {
        let RuleSpec { set_response_headers, remove_response_headers, request, .. } =
            std::mem::take(&mut self.rule);
        self.rule =
            RuleSpec { set_response_headers, remove_response_headers, request, ..answer.clone() };
        self.rewrite = None;
    }
}

/// A fixed response without a body.
pub fn status(status: u16) -> RuleSpec {
    RuleSpec { status: Some(status), ..Default::default() }
}

/// A fixed response, or `None` if a rule cannot have these values.
pub fn response(code: u16, body: Option<&str>, content_type: Option<&str>) -> Option<RuleSpec> {
    let body = body.filter(|body| !body.is_empty()).map(str::to_owned);
    let content_type = content_type.filter(|_| body.is_some()).map(str::to_owned);
    Some(RuleSpec { body, content_type, ..status(code) }).filter(is_valid)
}

/// A redirect of a listener with or without TLS, or `None` if a rule cannot have these values.
pub fn redirect(code: u16, target: &str, tls: bool) -> Option<RuleSpec> {
    let target = if target == "https://{host}{path}{query}" && !tls { "https" } else { target };
    Some(RuleSpec { redirect: Some(target.to_owned()), ..status(code) }).filter(is_valid)
}

/// Whether the rule answers with an error.
pub fn refuses(rule: &RuleSpec) -> bool {
    rule.status.is_some_and(|status| status >= 400)
}

/// Builds a *review rule*, which is placed before `rule` and blocks the same requests until an operator has reviewed
/// the import. [`super::number_reviews`] completes its name.
pub fn review(rule: &RuleSpec) -> RuleSpec {
    RuleSpec {
        name: Some(REVIEW_PREFIX.to_owned()),
        hosts: rule.hosts.clone(),
        path: rule.path.clone(),
        path_prefix: rule.path_prefix.clone(),
        path_start: rule.path_start.clone(),
        path_regex: rule.path_regex.clone(),
        methods: rule.methods.clone(),
        headers: rule.headers.clone(),
        cookies: rule.cookies.clone(),
        query: rule.query.clone(),
        clients: rule.clients.clone(),
        ..status(403)
    }
}
