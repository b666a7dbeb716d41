//! Translates haproxy's ACLs and conditions into tests on a request's host and path.

use std::collections::HashMap;

use holdfast_schema::config::{ListenerProtocol, NumberSet, limits};

use crate::import::context::Context;
use crate::import::routing::Test;
use crate::import::statement::{Statement, is_one_of};
use crate::import::values::split_port;
use crate::import::{Class, Error};

/// The samples that count a client's traffic. A rule on them limits load, and does not restrict access.
const COUNTERS: &str = "sc_* sc0_* sc1_* sc2_* src_conn_* src_sess_* src_http_* src_bytes_* src_kbytes_* \
    src_get_gpc* src_inc_gpc* src_gpc* fe_conn* fe_sess_rate* be_conn* be_sess_rate* nbsrv* queue* connslots*";

/// The samples of the server name in a TLS handshake that haproxy does not terminate.
pub const SERVER_NAME: &str = "req_ssl_sni* req.ssl_sni*";
/// The samples of the type of the first TLS message.
pub const HELLO_TYPE: &str = "req_ssl_hello_type req.ssl_hello_type";

/// What is known about all connections of a listener.
#[derive(Clone, Copy, Default)]
pub struct Facts {
    /// `None` for a TCP listener.
    pub protocol: Option<ListenerProtocol>,
    /// The listener's port, if it has only one.
    pub port: Option<u16>,
}

impl Facts {
    pub fn is_https(self) -> bool {
        self.protocol == Some(ListenerProtocol::Https)
    }

    pub fn is_http(self) -> bool {
        self.is_https() || self.protocol == Some(ListenerProtocol::Http)
    }
}

/// The position of a rule's `if` or `unless`, or else the position after its last word.
pub fn start(rule: &Statement) -> usize {
    rule.words_from(0).position(|word| matches!(word, "if" | "unless")).unwrap_or(rule.len())
}

/// A rule's condition.
pub struct Condition {
    pub test: Test,
    /// Whether the condition tests a counter. `test` then describes a client that is within the limit.
    pub counts: bool,
}

impl Condition {
    /// Writes the note on the difference between the condition and its translation.
    pub fn note(&self, context: &mut Context<'_>, rule: &Statement) {
        if self.counts || self.test.has_unknown_part() {
            let reason = "rules test only host names, domains, paths and path prefixes, so it applies only where these decide";
            context.note(&rule.origin(), Class::LeftOut, reason);
        } else if let Some(reason) = self.test.approximation() {
            context.note(&rule.origin(), Class::Approximated, reason);
        }
    }
}

/// The ACLs of a proxy.
pub struct Acls<'s> {
    facts: Facts,
    by_name: HashMap<&'s str, Vec<&'s Statement>>,
}

impl<'s> Acls<'s> {
    pub fn new(sections: &[&'s Statement], facts: Facts) -> Acls<'s> {
        let mut by_name: HashMap<_, Vec<_>> = HashMap::new();
        for acl in sections.iter().flat_map(|section| section.all("acl")) {
            by_name.entry(acl.word(1)).or_default().push(acl);
        }
        Acls { facts, by_name }
    }

    /// Translates the condition of a rule. A rule without a condition always applies.
    pub fn condition(
        &self,
        context: &mut Context<'_>,
        rule: &Statement,
    ) -> Result<Condition, Error> {
        let first = start(rule);
        let unless = rule.word(first) == "unless";
        let (mut alternatives, mut terms, mut negated, mut counts) = (vec![], vec![], false, false);
        let mut index = first + 1;
        while index < rule.len() {
            let word = rule.word(index).trim_start_matches('!');
            negated ^= (rule.word(index).len() - word.len()) % 2 == 1;
            index += 1;
            let samples: Vec<(&Statement, usize, usize)> = match word {
                "" => continue,
                "or" | "||" => {
                    alternatives.push(Test::All(std::mem::take(&mut terms)));
                    continue;
                }
                "{" => {
                    let length = rule.words_from(index).position(|word| word == "}");
                    let (start, end) = (index, length.map_or(rule.len(), |length| index + length));
                    index = end + 1;
                    vec![(rule, start, end)]
                }
                name => {
                    let acls = self.by_name.get(name).into_iter().flatten();
                    acls.inspect(|acl| acl.take_all()).map(|acl| (*acl, 2, acl.len())).collect()
                }
            };
            let is_counter =
                |(statement, at, _): &(&Statement, _, _)| is_one_of(statement.word(*at), COUNTERS);
            let mut tests = Vec::new();
            for (statement, start, end) in &samples {
                tests.push(self.sample(context, statement, *start, *end)?);
                context.spend(rule.place, end - start + tests.last().map_or(0, Test::size))?;
            }
            let test = if samples.is_empty() { self.predefined(word) } else { Test::Any(tests) };
            if !samples.is_empty() && samples.iter().all(is_counter) {
                counts = true;
                terms.push(unless.into());
            } else {
                terms.push(if negated { !test } else { test });
            }
            negated = false;
        }
        alternatives.push(Test::All(terms));
        let test = Test::Any(alternatives);
        Ok(Condition { test: if unless { !test } else { test }, counts })
    }

    fn predefined(&self, name: &str) -> Test {
        match name {
            "TRUE" | "FALSE" => (name == "TRUE").into(),
            "HTTP" if self.facts.is_http() => true.into(),
            _ => Test::UNKNOWN,
        }
    }

    /// Translates `SAMPLE [FLAGS] PATTERN...` in the words from `start` to `end`.
    fn sample(
        &self,
        context: &mut Context<'_>,
        statement: &Statement,
        start: usize,
        end: usize,
    ) -> Result<Test, Error> {
        let Facts { protocol, port } = self.facts;
        let sample = statement.word(start).to_ascii_lowercase();
        let (sample, is_lowered) =
            sample.strip_suffix(",lower").map_or((sample.as_str(), false), |rest| (rest, true));
        let host_method = sample
            .strip_suffix("(host)")
            .and_then(|fetch| fetch.strip_prefix("req.").unwrap_or(fetch).strip_prefix("hdr"));
        let (is_path, mut method) = match (sample, host_method, sample.strip_prefix("path")) {
            ("always_true" | "always_false", ..) => return Ok((sample == "always_true").into()),
            ("ssl_fc", ..) if protocol.is_some() && end == start + 1 => {
                return Ok(self.facts.is_https().into());
            }
            ("dst_port", ..) => {
                let words: Vec<_> = (start + 1..end).map(|at| statement.word(at)).collect();
                let ports =
                    NumberSet::parse(&words.join(",").replace(':', "-"), &limits::PORT).ok();
                return Ok(ports
                    .zip(port)
                    .map_or(Test::UNKNOWN, |(all, port)| all.contains(port).into()));
            }
            _ if protocol == Some(ListenerProtocol::Tls) && is_one_of(sample, HELLO_TYPE) => {
                return Ok(if statement.word(end - 1) == "1" {
                    true.into()
                } else {
                    Test::UNKNOWN
                });
            }
            ("req_ssl_sni" | "req.ssl_sni", ..) if protocol == Some(ListenerProtocol::Tls) => {
                (false, "")
            }
            ("ssl_fc_sni", ..) if self.facts.is_https() => (false, ""),
            (_, Some(method), _) if self.facts.is_http() => (false, method),
            (_, _, Some(method)) if self.facts.is_http() => (true, method),
            ("url_beg", ..) if self.facts.is_http() => (true, "_beg"),
            _ => return Ok(Test::UNKNOWN),
        };
        method = method.strip_prefix('_').unwrap_or(method);
        let (mut any_case, mut patterns, mut index) = (is_lowered, Vec::new(), start + 1);
        while index < end {
            match statement.word(index) {
                "-i" => any_case = true,
                "-n" | "--" => {}
                "-m" => {
                    index += 1;
                    method = statement.word(index);
                }
                "-f" => {
                    index += 1;
                    let files = context.include(statement, index, statement.place.file, 0, "")?;
                    if files.is_empty() {
                        return Ok(Test::UNKNOWN);
                    }
                    let lines = files.iter().flat_map(|file| file.text.lines()).map(str::trim);
                    patterns.extend(
                        lines.filter(|l| !l.is_empty() && !l.starts_with('#')).map(String::from),
                    );
                }
                flag if flag.starts_with('-') => return Ok(Test::UNKNOWN),
                pattern => patterns.push(pattern.to_owned()),
            }
            index += 1;
        }
        if patterns.is_empty() {
            return Ok(Test::UNKNOWN);
        }
        let test =
            |pattern: &String| if is_path { path(method, pattern) } else { host(method, pattern) };
        let test = Test::Any(patterns.iter().map(test).collect());
        Ok(if is_path && any_case { test.or_similar() } else { test })
    }
}

fn path(method: &str, pattern: &str) -> Test {
    match method {
        "" | "str" => Test::path(pattern),
        "beg" => Test::prefix(pattern),
        "reg" => Test::path_pattern(pattern),
        _ => Test::UNKNOWN,
    }
}

fn host(method: &str, pattern: &str) -> Test {
    // Rules compare hosts without their ports.
    let name = if pattern.starts_with('[') { pattern } else { split_port(pattern).0 };
    match method {
        _ if name.contains('*') => Test::UNKNOWN,
        "" | "str" => Test::host(name),
        "end" if name.starts_with('.') => Test::host(&format!("*{name}")),
        "end" | "dom" => Test::domain(name.trim_start_matches('.')).or_similar(),
        _ => Test::UNKNOWN,
    }
}
