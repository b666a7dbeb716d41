//! Reads the settings of a proxy or of a `defaults` section.

use std::collections::HashSet;

use holdfast_schema::config::Scheduler;

use super::checks::CHECK_OPTIONS;
use super::harmless;
use super::servers::ServerOptions;
use crate::Class;
use crate::context::Context;
use crate::model::{Host, IDLE_REASON, UNKNOWN_CAUSE};
use crate::statement::{Statement, is_one_of};
use crate::values::{millis, number, split_port};

/// The sample fetches and predefined ACLs that make a `tcp-request content` rule wait for the client's data.
const CONTENT_SAMPLES: &str =
    "req.* req_* payload* hdr* path* url* method HTTP* METH_* REQ_CONTENT WAIT_END wait_end";

/// The settings that a proxy can inherit.
#[derive(Clone, Default)]
pub struct Proxy<'s> {
    /// The proxy's `defaults` sections, followed by its own section.
    pub sections: Vec<&'s Statement>,
    pub http: bool,
    pub is_disabled: bool,
    /// Whether the proxy has an untranslated setting that is not harmless.
    pub is_closed: bool,
    /// Whether a condition tests the port to which the client has connected.
    pub tests_port: bool,
    pub scheduler: Option<Scheduler>,
    pub max_connections: Option<u32>,
    pub rate_limit: Option<u32>,
    pub retries: Option<(u32, &'s Statement)>,
    pub redispatch: bool,
    pub all_backups: bool,
    pub default_backend: Option<&'s Statement>,
    /// The timeouts `client`, `server` and `tunnel`.
    idle: [Option<&'s Statement>; 3],
    pub connect_timeout: Option<u32>,
    pub check_timeout: Option<u32>,
    /// The option that selects the kind of check.
    pub check: Option<&'s Statement>,
    /// The `tcp-check`, `http-check` and `external-check` statements.
    pub check_steps: Vec<&'s Statement>,
    /// The inherited `default-server` options. The section's own `default-server` lines are not included, because they
    /// apply only to the servers that follow them.
    pub server_options: ServerOptions,
}

impl<'s> Proxy<'s> {
    /// The size of this proxy's check settings, which counts towards the import's size budget when they are inherited.
    pub fn inherited_words(&self) -> usize {
        let words = self.check_steps.iter().chain(&self.check).flat_map(|step| step.words_from(0));
        words.map(|word| 1 + word.len() / 16).sum()
    }

    /// The number of words in the proxy's sections.
    pub fn words(&self) -> usize {
        self.sections.iter().flat_map(|section| &section.children).map(Statement::len).sum()
    }

    /// Whether haproxy waits for a client's first data before it applies the rules of a proxy in TCP mode.
    pub fn waits_for_content(&self) -> bool {
        let rules = || self.sections.iter().flat_map(|section| section.all("tcp-request"));
        let has_sample = |statement: &Statement| {
            statement
                .words_from(2)
                .any(|word| is_one_of(word.trim_start_matches('!'), CONTENT_SAMPLES))
        };
        let acls = self.sections.iter().flat_map(|section| section.all("acl"));
        let names: HashSet<&str> =
            acls.filter(|acl| has_sample(acl)).map(|acl| acl.word(1)).collect();
        let waits = |rule: &Statement| {
            has_sample(rule)
                || rule.words_from(3).any(|word| names.contains(word.trim_start_matches('!')))
        };
        // Ignore a rule that waits for content if an `accept` rule precedes it, because the `accept` could end the
        // inspection before the content arrives.
        let first = rules()
            .find(|rule| rule.word(1) == "content" && (waits(rule) || rule.word(2) == "accept"));
        rules().any(|rule| rule.word(1) == "inspect-delay") && first.is_some_and(waits)
    }

    pub fn close(&mut self, context: &mut Context<'_>, setting: &Statement, cause: &str) {
        self.is_closed = true;
        context.note_closure(&setting.origin(), cause);
    }

    /// Applies the statements of a section.
    pub fn read(&mut self, context: &mut Context<'_>, section: &'s Statement) {
        self.sections.push(section);
        let steps: Vec<_> = section.all("tcp-check http-check external-check").collect();
        // Discard the inherited check steps if the section has its own steps or selects its own kind of check.
        if !steps.is_empty()
            || section.all("option").any(|option| is_one_of(option.word(1), "httpchk tcp-check"))
        {
            self.check_steps = steps;
        }
        for statement in &section.children {
            self.tests_port |= statement.words_from(1).any(|word| word == "dst_port");
            if !harmless::is_known(statement) {
                self.close(context, statement, UNKNOWN_CAUSE);
                continue;
            }
            let limit = |index| statement.value(index, number).filter(|limit| *limit > 0);
            match (statement.keyword(), statement.word(1)) {
                ("mode", "tcp" | "http") => self.http = statement.take(1) == "http",
                ("balance", _) => self.balance(context, statement),
                ("maxconn", _) => self.max_connections = limit(1),
                ("rate-limit", "sessions") => {
                    self.rate_limit = statement.option(1, number).filter(|n| *n > 0)
                }
                ("retries", _) => {
                    self.retries = statement.value(1, number).map(|count| (count, statement))
                }
                ("default_backend", _) => self.default_backend = Some(statement),
                ("default-server", _) if section.keyword() == "defaults" => {
                    self.server_options.read(context, statement, 1);
                }
                ("timeout", "client") | ("clitimeout", _) => self.idle[0] = Some(statement),
                ("timeout", "server") | ("srvtimeout", _) => self.idle[1] = Some(statement),
                ("timeout", "tunnel") => self.idle[2] = Some(statement),
                ("timeout", "connect") => self.connect_timeout = millis(statement.word(2)),
                ("timeout", "check") => self.check_timeout = statement.option(1, millis),
                ("redispatch", _) => self.redispatch = statement.value(0, Some).is_some(),
                ("option", _) => self.option(statement, 1),
                ("no", "option") => self.option(statement, 2),
                _ => {}
            }
        }
    }

    /// Applies `option NAME` or `no option NAME`. `index` is the position of the name.
    fn option(&mut self, statement: &'s Statement, index: usize) {
        let enabled = index == 1;
        match statement.word(index) {
            "redispatch" => {
                self.redispatch =
                    enabled && statement.value(2, |n| n.parse::<i32>().ok()) != Some(0)
            }
            "allbackups" => self.all_backups = enabled,
            // Do not mark the statement as used yet. `checks::read` does that if a server has the `check` option.
            name if is_one_of(name, CHECK_OPTIONS) && enabled => {
                self.check = Some(statement);
                return;
            }
            name if is_one_of(name, CHECK_OPTIONS) => self.check = None,
            _ => return,
        }
        statement.take_first(index + 1);
    }

    fn balance(&mut self, context: &mut Context<'_>, statement: &Statement) {
        let algorithm = statement.take(1);
        let (scheduler, difference) = match algorithm {
            "" | "roundrobin" | "static-rr" => (Scheduler::RoundRobin, None),
            "leastconn" => (Scheduler::LeastConnections, None),
            "source" => (Scheduler::SourceHash, None),
            "hash" if statement.value(2, |sample| (sample == "src").then_some(())).is_some() => {
                (Scheduler::SourceHash, None)
            }
            "first" => (Scheduler::First, None),
            _ if algorithm.starts_with("random") => (
                Scheduler::Maglev,
                Some((Class::Approximated, "became `maglev`, which hashes address and port")),
            ),
            _ if is_one_of(algorithm, "uri url_param hdr(* rdp-cookie*") => (
                Scheduler::Maglev,
                Some((Class::LeftOut, "has no equivalent; the scheduler is `maglev`")),
            ),
            _ => {
                return self.close(
                    context,
                    statement,
                    "has no equivalent, and may keep all clients on one server",
                );
            }
        };
        self.scheduler = Some(scheduler);
        if let Some((class, reason)) = difference {
            context.explain(statement, class, reason);
        }
    }
}

/// Returns the time after which haproxy closes an idle connection. In Holdfast, only proxied listeners close idle
/// connections, so the value is an approximation for other listeners.
pub fn idle_timeout(
    context: &mut Context<'_>,
    front: &Proxy<'_>,
    back: &Proxy<'_>,
    is_proxied: bool,
) -> Option<u32> {
    let mut value = |statement: &Statement| {
        let value = millis(statement.word(if statement.keyword() == "timeout" { 2 } else { 1 }))?;
        if is_proxied {
            statement.take_all()
        } else {
            context.explain(statement, Class::Approximated, IDLE_REASON)
        }
        Some(value).filter(|ms| *ms > 0)
    };
    let tunnel = back.idle[2].and_then(&mut value);
    tunnel.or_else(|| [front.idle[0], back.idle[1]].into_iter().flatten().filter_map(value).min())
}

/// Splits an address with an optional family prefix, such as `ipv6@`, into host and port.
pub fn endpoint(text: &str) -> (Host, &str) {
    let (family, rest) = text.split_once('@').unwrap_or(("", text));
    if !is_one_of(family, "ip* tcp*") && !family.is_empty() {
        return (Host::parse(text), "");
    }
    let (host, port) = split_port(rest);
    (Host::parse(if family.ends_with('6') && matches!(host, "" | "*") { "::" } else { host }), port)
}
