//! Translates haproxy's ACLs and conditions into tests on a request's host and path.

use std::collections::{HashMap, HashSet};

use holdfast_schema::config::{ListenerProtocol, NumberSet, limits};

use crate::context::Context;
use crate::routing::Test;
use crate::statement::{Place, Statement, is_one_of};
use crate::values::{number, split_port};
use crate::{Class, Error};

/// The samples that measure load. A rule that triggers on a high value is a load limit, not an access restriction.
const COUNTERS: &str = "sc_* sc0_* sc1_* sc2_* src_conn_* src_sess_* src_http_* src_bytes_* src_kbytes_* src_get_gpc* \
    src_gpc* src,table_* fe_conn* fe_sess_rate* fe_req_rate* be_conn* be_sess_rate* dst_conn queue* avg_queue*";

/// The samples of the server name in a TLS handshake that haproxy does not terminate.
pub const SERVER_NAME: &str = "req_ssl_sni* req.ssl_sni*";
/// The samples of the type of the first TLS message.
const HELLO_TYPE: &str = "req_ssl_hello_type req.ssl_hello_type";

/// The properties that all connections of a listener share.
#[derive(Clone, Copy, Default)]
pub struct Facts {
    /// `None` for a TCP listener.
    pub protocol: Option<ListenerProtocol>,
    /// The listener's port, if it has only one.
    pub port: Option<u16>,
    /// Whether haproxy may apply the rules before the client's first data has arrived.
    pub lacks_content: bool,
    /// Whether the rules are those of a backend.
    pub is_backend: bool,
}

impl Facts {
    pub fn of_backend(self) -> Facts {
        Facts { is_backend: true, lacks_content: self.lacks_content && !self.is_http(), ..self }
    }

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
            let reason = match self.counts {
                true => "rules cannot test the load, so it is assumed to be normal",
                false => {
                    "rules test only host names, domains, paths and path prefixes, so it applies only where these decide"
                }
            };
            context.note(&rule.origin(), Class::LeftOut, reason);
        } else if let Some(reason) = self.test.approximation() {
            context.note(&rule.origin(), Class::Approximated, reason);
        }
    }
}

/// The ACLs of a proxy.
pub struct Acls<'s> {
    pub facts: Facts,
    /// The position and the ACLs of each section. An ACL is visible only in its own section.
    scopes: Vec<(Place, HashMap<&'s str, Vec<&'s Statement>>)>,
    default_backend: Option<&'s str>,
}

impl<'s> Acls<'s> {
    pub fn new(sections: &[&'s Statement], facts: Facts) -> Acls<'s> {
        let scope = |section: &&'s Statement| {
            let mut by_name: HashMap<_, Vec<_>> = HashMap::new();
            section.all("acl").for_each(|acl| by_name.entry(acl.word(1)).or_default().push(acl));
            (section.place, by_name)
        };
        let default = sections.iter().rev().find_map(|section| section.last("default_backend"));
        let default_backend =
            default.or(sections.last().copied()).map(|statement| statement.word(1));
        Acls { facts, scopes: sections.iter().map(scope).collect(), default_backend }
    }

    /// The lines of the ACL that a rule refers to by this name.
    pub fn named(&self, rule: &Statement, name: &str) -> &[&'s Statement] {
        let scope = self.scopes.iter().rfind(|(place, _)| *place <= rule.place);
        scope.and_then(|(_, by_name)| by_name.get(name)).map_or(&[], Vec::as_slice)
    }

    /// Whether the test in these words is true only under overload, or only while the default backend has no server.
    fn needs_overload(&self, statement: &Statement, start: usize, end: usize) -> bool {
        let sample = statement.word(start);
        let limit = number(statement.word(end - 1)).filter(|_| end == start + 3);
        let Some((operator, limit)) = limit.map(|limit| (statement.word(start + 1), limit)) else {
            return false;
        };
        if let Some(backend) = sample.strip_prefix("nbsrv(").and_then(|rest| rest.strip_suffix(')'))
        {
            return Some(backend) == self.default_backend
                && matches!((operator, limit), ("eq" | "le", 0) | ("lt", 1));
        }
        // Most counters are normally 1, because they may already include the client's first connection or request.
        let normal = u32::from(
            !["gpc", "gpt", "err", "fail", "queue"].iter().any(|part| sample.contains(part)),
        );
        is_one_of(sample, COUNTERS)
            && !sample.contains("_inc_")
            && (operator == "gt" && limit >= normal || operator == "ge" && limit > normal)
    }

    /// Translates the condition of a rule. A rule without a condition always applies.
    pub fn condition(
        &self,
        context: &mut Context<'_>,
        rule: &Statement,
    ) -> Result<Condition, Error> {
        let first = start(rule);
        let unless = rule.word(first) == "unless";
        let is_early = rule.keyword() == "tcp-request" && rule.word(1) != "content";
        let sees_content = !is_early && !self.facts.lacks_content;
        let facts = Facts { protocol: self.facts.protocol.filter(|_| sees_content), ..self.facts };
        let (mut alternatives, mut terms, mut negated, mut counts) = (vec![], vec![], false, false);
        let mut index = first + 1;
        while index < rule.len() {
            let word = rule.word(index).trim_start_matches('!');
            negated ^= (rule.word(index).len() - word.len()) % 2 == 1;
            index += 1;
            let samples: Vec<(&Statement, usize, usize)> = match word {
                "" => continue,
                _ if is_or(word) => {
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
                    let acls = self.named(rule, name).iter();
                    acls.inspect(|acl| acl.take_all()).map(|acl| (*acl, 2, acl.len())).collect()
                }
            };
            let mut tests = Vec::new();
            for &(statement, start, end) in &samples {
                let needs_overload = self.needs_overload(statement, start, end);
                counts |= needs_overload;
                tests.push(match needs_overload {
                    true => false.into(),
                    false => sample(context, facts, statement, start, end)?,
                });
                context.spend(
                    rule.place,
                    end.saturating_sub(start) + tests.last().map_or(0, Test::size),
                )?;
            }
            let test = if samples.is_empty() { predefined(facts, word) } else { Test::Any(tests) };
            terms.push(if negated { !test } else { test });
            negated = false;
        }
        alternatives.push(Test::All(terms));
        let test = Test::Any(alternatives);
        Ok(Condition { test: if unless { !test } else { test }, counts })
    }
}

/// Whether a word of a condition separates alternatives.
pub fn is_or(word: &str) -> bool {
    word == "||" || word.eq_ignore_ascii_case("or")
}

/// Whether these words test that the first TLS message is a ClientHello.
pub fn is_client_hello(statement: &Statement, start: usize, end: usize) -> bool {
    let words: Vec<_> = (start + 1..end).map(|at| statement.word(at)).collect();
    is_one_of(statement.word(start), HELLO_TYPE) && matches!(words[..], ["1"] | ["eq", "1"])
}

fn predefined(facts: Facts, name: &str) -> Test {
    match name {
        "TRUE" | "FALSE" => (name == "TRUE").into(),
        "HTTP" if facts.is_http() => true.into(),
        _ => Test::UNKNOWN,
    }
}

/// Translates `SAMPLE [FLAGS] PATTERN...` in the words from `start` to `end`.
fn sample(
    context: &mut Context<'_>,
    facts: Facts,
    statement: &Statement,
    start: usize,
    end: usize,
) -> Result<Test, Error> {
    let Facts { protocol, port, .. } = facts;
    let sample = statement.word(start).to_ascii_lowercase();
    let (sample, is_lowered) =
        sample.strip_suffix(",lower").map_or((sample.as_str(), false), |rest| (rest, true));
    let host_method = sample
        .strip_suffix("(host)")
        .and_then(|fetch| fetch.strip_prefix("req.").unwrap_or(fetch).strip_prefix("hdr"));
    let (is_path, mut method) = match (sample, host_method, sample.strip_prefix("path")) {
        ("always_true" | "always_false", ..) => return Ok((sample == "always_true").into()),
        ("ssl_fc", ..) if protocol.is_some() && end == start + 1 => {
            return Ok(facts.is_https().into());
        }
        ("dst_port", ..) => {
            let words: Vec<_> = (start + 1..end).map(|at| statement.word(at)).collect();
            let ports = NumberSet::parse(&words.join(",").replace(':', "-"), &limits::PORT).ok();
            return Ok(ports
                .zip(port)
                .map_or(Test::UNKNOWN, |(all, port)| all.contains(port).into()));
        }
        _ if protocol == Some(ListenerProtocol::Tls) && is_client_hello(statement, start, end) => {
            return Ok(true.into());
        }
        ("req_ssl_sni" | "req.ssl_sni", ..) if protocol == Some(ListenerProtocol::Tls) => {
            (false, "")
        }
        ("ssl_fc_sni", ..) if facts.is_https() => (false, ""),
        (_, Some(method), _) if facts.is_http() => (false, method),
        (_, _, Some(method)) if facts.is_http() => (true, method),
        ("url_beg", ..) if facts.is_http() => (true, "_beg"),
        _ => return Ok(Test::UNKNOWN),
    };
    // Any other suffix denotes a different sample or a converter.
    if !matches!(method, "" | "_beg" | "_end" | "_dom" | "_reg") {
        return Ok(Test::UNKNOWN);
    }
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
    // Rules ignore the port, so drop `HOST:PORT` if `HOST` is listed too.
    let bare: HashSet<String> =
        patterns.iter().filter(|p| !is_path && !p.contains(':')).cloned().collect();
    patterns
        .retain(|pattern| !pattern.rsplit_once(':').is_some_and(|(name, _)| bare.contains(name)));
    let test = |pattern: &String| {
        let has_variable = method != "reg" && pattern.contains('$') || pattern.contains("${");
        // Rules compare the decoded path and the lower-case host, so they cannot match `%` or capital letters.
        let needs_capitals =
            (is_lowered || !is_path && !any_case) && pattern.contains(char::is_uppercase);
        match is_path {
            _ if has_variable || needs_capitals || pattern.contains('%') => Test::UNKNOWN,
            true => path(method, pattern),
            false => host(method, pattern, port),
        }
    };
    let test = Test::Any(patterns.iter().map(test).collect());
    // With case-insensitive matching, a path that differs only in case may belong to any cell.
    Ok(if is_path && any_case { Test::Any(vec![test, Test::UNKNOWN]) } else { test })
}

fn path(method: &str, pattern: &str) -> Test {
    match method {
        "" | "str" => Test::path(pattern),
        "beg" => Test::prefix(pattern).exactly(),
        "reg" => Test::path_pattern(pattern).exactly(),
        _ => Test::UNKNOWN,
    }
}

fn host(method: &str, pattern: &str, listener_port: Option<u16>) -> Test {
    let (name, port) = if pattern.starts_with('[') { (pattern, "") } else { split_port(pattern) };
    let test = match method {
        _ if name.contains('*') => Test::UNKNOWN,
        "" | "str" => Test::host(name),
        "end" if name.starts_with('.') => Test::host(&format!("*{name}")),
        "end" | "dom" => Test::domain(name.trim_start_matches('.')).or_similar(),
        _ => Test::UNKNOWN,
    };
    // Rules ignore the host's port, so a pattern with a port is exact only if that is the listener's port.
    match port.is_empty() || listener_port.is_some_and(|own| port.parse() == Ok(own)) {
        true => test,
        false => Test::All(vec![test, Test::UNKNOWN]),
    }
}
