//! Compiles the requests and conditions of a check, and compares replies with them. This module does no I/O.
//!
//! A TCP reply is read until all `expect` conditions match, or a `reject` condition matches. Later bytes count towards
//! the next reply. A silent server fails, even if the only condition is `reject`. A UDP check examines the first reply.
//! An HTTP body of more than 1 MiB fails, unless `expect` is the only condition and is found in the first 1 MiB.
//! Regular expressions match bytes, and have no look-around or backreferences.

use std::sync::{Arc, OnceLock};

use holdfast_schema::config::HealthCheck;
use holdfast_schema::pattern;
use regex::bytes::Regex;

use super::contains;
use crate::health::failure::{Failure, quote};

/// The exchanges of one check. They are compiled at their first use, and all clones share them.
#[derive(Clone, Debug, Default)]
pub struct Dialogue(Arc<OnceLock<Result<Vec<Exchange>, Failure>>>);

/// All dialogues compare equal. A dialogue is derived from its check, so comparing the checks of two targets is enough.
impl PartialEq for Dialogue {
    fn eq(&self, _: &Dialogue) -> bool {
        true
    }
}

impl Dialogue {
    /// Returns the exchanges of `check`, which always has at least one. The result is cached, so `check` must be the
    /// same in every call.
    pub(crate) fn exchanges(&self, check: &HealthCheck) -> Result<&[Exchange], Failure> {
        self.0.get_or_init(|| compile(check)).as_deref().map_err(Failure::clone)
    }
}

/// A request, which may be empty, and the conditions that its reply must meet. The conditions come from all steps up to
/// the next request.
#[derive(Debug, Default)]
pub(crate) struct Exchange {
    /// The 1-based position in `steps` of the step that begins the exchange. It is 0 for the exchange that the check
    /// configures outside `steps`.
    pub(super) step: usize,
    pub(crate) request: Vec<u8>,
    expected: Vec<Pattern>,
    rejected: Vec<Pattern>,
}

#[derive(Debug)]
enum Pattern {
    Bytes(Vec<u8>),
    Regex(Regex),
}

impl Pattern {
    fn is_in(&self, reply: &[u8]) -> bool {
        match self {
            Pattern::Bytes(bytes) => contains(reply, bytes),
            Pattern::Regex(regex) => regex.is_match(reply),
        }
    }

    fn describe(&self) -> String {
        match self {
            Pattern::Bytes(bytes) => quote(bytes),
            Pattern::Regex(regex) => format!("a match for '{regex}'"),
        }
    }
}

impl Exchange {
    pub(crate) fn needs_reply(&self) -> bool {
        !self.expected.is_empty() || !self.rejected.is_empty()
    }

    /// Whether the bytes received so far decide if the reply passes or fails.
    pub(super) fn is_decided_by(&self, start: &[u8]) -> bool {
        let is_found = |pattern: &Pattern| pattern.is_in(start);
        !start.is_empty()
            && (self.expected.iter().all(is_found) || self.rejected.iter().any(is_found))
    }

    /// Compares a datagram with the conditions, and returns the reason for a failure.
    pub(crate) fn examine_datagram(&self, reply: &[u8]) -> Result<(), String> {
        let describe = |mismatch| format!("unexpected reply {}, which {mismatch}", quote(reply));
        self.mismatch(reply).map(describe).map_or(Ok(()), Err)
    }

    /// Describes the first condition that a reply does not meet. The text lacks a subject, which the caller prepends.
    pub(super) fn mismatch(&self, reply: &[u8]) -> Option<String> {
        if let Some(found) = self.rejected.iter().find(|pattern| pattern.is_in(reply)) {
            return Some(format!("contains {}", found.describe()));
        }
        let missing = self.expected.iter().find(|pattern| !pattern.is_in(reply))?;
        Some(format!("does not contain {}", missing.describe()))
    }
}

fn compile(check: &HealthCheck) -> Result<Vec<Exchange>, Failure> {
    let regex = |text: &Option<String>| {
        let compiled = text.as_deref().map(pattern::compile).transpose();
        compiled.map_err(|error| Failure::Setup(format!("the check {}", error.message)))
    };
    let (mut exchanges, mut current) = (Vec::new(), Exchange::default());
    for (position, step) in [&check.own_step()].into_iter().chain(&check.steps).enumerate() {
        let request = step.bytes_to_send();
        let has_begun = current.needs_reply() || !current.request.is_empty();
        if request.is_some() || !has_begun {
            let request = request.unwrap_or_default();
            exchanges.extend(has_begun.then_some(current));
            current = Exchange { step: position, request, ..Default::default() };
        }
        current.expected.extend(step.expected_bytes().map(Pattern::Bytes));
        current.expected.extend(regex(&step.expect_regex)?.map(Pattern::Regex));
        current.rejected.extend(step.reject.clone().map(|text| Pattern::Bytes(text.into())));
        current.rejected.extend(regex(&step.reject_regex)?.map(Pattern::Regex));
    }
    exchanges.push(current);
    Ok(exchanges)
}
