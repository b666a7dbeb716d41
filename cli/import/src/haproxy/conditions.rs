//! Translates haproxy's ACLs and conditions into tests on a request.

use std::collections::{HashMap, HashSet};

use holdfast_schema::config::{ListenerProtocol, NumberSet, limits};

use super::fields::{self, Patterns};
use super::requests::RESPONSE_SET;
use crate::context::Context;
use crate::routing::{Field, Test};
use crate::statement::{Place, Statement, is_one_of};
use crate::values::{self, number, split_port};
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
    /// Whether the rules come from a `backend` section of haproxy.
    pub is_backend: bool,
    /// Whether connections begin with a PROXY header.
    pub has_proxy_header: bool,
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

/// An assumed result for one test of a condition. The test begins at word `start` of `statement`.
#[derive(Clone, Copy)]
pub struct Assumed<'s> {
    pub statement: &'s Statement,
    pub start: usize,
    pub holds: bool,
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
            let reason = if self.counts {
                "rules cannot test the load, so it is assumed to be normal"
            } else {
                "rules cannot test a part of this condition, so it applies only where the other parts decide"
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

    /// Whether the test in words `start..end` can be true only in an abnormal state: overload, or a default backend
    /// without servers.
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
        // A comparison counts as an overload test only if it is false without load. Most counters can be 1 even then,
        // because they may include the client's first connection or request.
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
        self.assuming(context, rule, None)
    }

    /// Like [`Acls::condition`], with a fixed value for one test.
    pub fn assuming(
        &self,
        context: &mut Context<'_>,
        rule: &Statement,
        assumed: Option<Assumed<'_>>,
    ) -> Result<Condition, Error> {
        let first = start(rule);
        let unless = rule.word(first) == "unless";
        let is_early = rule.keyword() == "tcp-request" && rule.word(1) != "content";
        let sees_content = !is_early && !self.facts.lacks_content;
        let facts = Facts { protocol: self.facts.protocol.filter(|_| sees_content), ..self.facts };
        // Some rules cannot test the client or its request. If connections have a PROXY header, `tcp-request
        // connection` rules see the sender's address instead of the client's. Response rules see the response's headers
        // instead of the request's.
        let sees_peer = facts.has_proxy_header && rule.word(1) == "connection";
        let sees_client = self.facts.protocol.is_some() && !sees_peer;
        let sees_fields = facts.is_http() && !is_one_of(rule.keyword(), RESPONSE_SET);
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
                let fixed =
                    assumed.filter(|a| std::ptr::eq(a.statement, statement) && a.start == start);
                let field = field_sample(statement.word(start)).filter(|_| sees_fields);
                tests.push(if let Some(assumed) = fixed {
                    assumed.holds.into()
                } else if self.needs_overload(statement, start, end) {
                    counts = true;
                    false.into()
                } else if statement.word(start) == "src" && sees_client {
                    patterns(context, statement, start, end, "ip")?
                        .and_then(clients)
                        .unwrap_or(Test::UNKNOWN)
                } else if let Some((fetch, name, method)) = field {
                    let patterns = patterns(context, statement, start, end, method)?;
                    patterns.and_then(|p| fields::test(fetch, name, &p)).unwrap_or(Test::UNKNOWN)
                } else {
                    sample(context, facts, statement, start, end)?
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
        "METH_GET" if facts.is_http() => Field::Methods(vec!["GET".into(), "HEAD".into()]).test(),
        _ => match name.strip_prefix("METH_").filter(|_| facts.is_http()) {
            Some(method) => Field::Methods(vec![method.to_owned()]).test(),
            None => Test::UNKNOWN,
        },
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
    let (is_path, method) = match (sample, host_method, sample.strip_prefix("path")) {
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
    // Give up on any other suffix, because it denotes a different sample or a converter.
    if !matches!(method, "" | "_beg" | "_end" | "_dom" | "_reg" | "_sub") {
        return Ok(Test::UNKNOWN);
    }
    let found = patterns(context, statement, start, end, method.trim_start_matches('_'))?;
    let Some(mut found) = found.filter(|found| !found.texts.is_empty()) else {
        return Ok(Test::UNKNOWN);
    };
    found.any_case |= is_lowered;
    if is_path && (found.any_case || matches!(found.method, "end" | "sub")) {
        let is_unusable =
            |text: &String| text.contains('%') || is_lowered && text.contains(char::is_uppercase);
        // Do not translate a `url_beg` test that may depend on more than the path. `url_beg` also sees the query,
        // whereas `path-regex` does not.
        let reads_query = sample == "url_beg"
            && (found.method != "beg" || found.texts.iter().any(|text| text.contains(['?', ':'])));
        let regex =
            found.regex("^", "$").filter(|_| !reads_query && !found.texts.iter().any(is_unusable));
        return Ok(regex.map_or(Test::UNKNOWN, |regex| Field::PathPattern(regex).test()));
    }
    if !is_path && facts.is_http() && matches!(found.method, "beg" | "sub" | "reg") {
        // Rules see the host in lower case, and without its port.
        let is_usable = |text: &String| {
            (!text.contains(':') || found.method == "reg" && text.contains("(:"))
                && (found.any_case && !is_lowered || !text.contains(char::is_uppercase))
        };
        let regex = found.regex("^", "$").filter(|_| found.texts.iter().all(is_usable));
        return Ok(regex.map_or(Test::UNKNOWN, |regex| Field::HostPattern(regex).test()));
    }
    let Patterns { method, any_case, texts: mut patterns } = found;
    // Holdfast's rules ignore the port in `Host`, so the pattern `HOST:PORT` is redundant if `HOST` is listed too.
    let bare: HashSet<String> =
        patterns.iter().filter(|p| !is_path && !p.contains(':')).cloned().collect();
    patterns
        .retain(|pattern| !pattern.rsplit_once(':').is_some_and(|(name, _)| bare.contains(name)));
    let test = |pattern: &String| {
        // A pattern cannot be translated if it contains `%` or must match capital letters. Holdfast's rules see only
        // the percent-decoded path and the lower-case host.
        let needs_capitals =
            (is_lowered || !is_path && !any_case) && pattern.contains(char::is_uppercase);
        match is_path {
            _ if needs_capitals || pattern.contains('%') => Test::UNKNOWN,
            true => path(method, pattern),
            false => host(method, pattern, port),
        }
    };
    Ok(Test::Any(patterns.iter().map(test).collect()))
}

/// Reads the flags and patterns that follow the sample fetch at word `start`. Returns `None` if a flag is unsupported,
/// a pattern file is unavailable, or a pattern contains a variable.
fn patterns<'p>(
    context: &mut Context<'_>,
    statement: &'p Statement,
    start: usize,
    end: usize,
    mut method: &'p str,
) -> Result<Option<Patterns<'p>>, Error> {
    let (mut any_case, mut patterns, mut index) = (false, Vec::new(), start + 1);
    while index < end {
        match statement.word(index) {
            // Give up if `-i` follows a pattern. The flag applies only to later patterns, but `Patterns` has one flag
            // for all of them.
            "-i" if !any_case && !patterns.is_empty() => return Ok(None),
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
                    return Ok(None);
                }
                let lines = files.iter().flat_map(|file| file.text.lines()).map(str::trim);
                patterns.extend(
                    lines.filter(|l| !l.is_empty() && !l.starts_with('#')).map(String::from),
                );
            }
            flag if flag.starts_with('-') => return Ok(None),
            pattern => patterns.push(pattern.to_owned()),
        }
        index += 1;
    }
    let has_variable = |text: &String| {
        let mut after = text.split('$').skip(1);
        after.any(|rest| {
            method != "reg" || rest.starts_with(|c: char| c.is_alphabetic() || "{_".contains(c))
        })
    };
    Ok((!patterns.iter().any(has_variable)).then_some(Patterns {
        method,
        any_case,
        texts: patterns,
    }))
}

/// Splits a sample such as `hdr_beg(Accept)` into one of [`fields::FETCHES`], the name and the kind of comparison.
fn field_sample(sample: &str) -> Option<(&str, &str, &str)> {
    let sample = sample.strip_prefix("req.").unwrap_or(sample);
    let (fetch, name) =
        sample.strip_suffix(')').and_then(|s| s.split_once('(')).unwrap_or((sample, ""));
    let split = fetch.split_once('_').filter(|(_, method)| is_one_of(method, "beg end sub reg"));
    let (fetch, method) = split.unwrap_or((fetch, ""));
    (is_one_of(fetch, fields::FETCHES) && !name.eq_ignore_ascii_case("host"))
        .then_some((fetch, name, method))
}

fn clients(patterns: Patterns<'_>) -> Option<Test> {
    let prefixes = patterns.texts.iter().map(|text| values::prefix(text)).collect::<Option<_>>()?;
    (patterns.method == "ip").then(|| Field::Clients(super::access::with_mapped(prefixes)).test())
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
    // Holdfast's rules ignore the port in `Host`. A pattern with a port therefore has an exact translation only if it
    // names the listener's own port.
    if port.is_empty() || listener_port.is_some_and(|own| port.parse() == Ok(own)) {
        test
    } else {
        Test::All(vec![test, Test::UNKNOWN])
    }
}
