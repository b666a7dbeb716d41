//! Reads the health checks of a keepalived `real_server`.

use std::collections::{HashMap, HashSet};

use holdfast_schema::config::{
    CheckType, HealthCheck, HealthSpec, NumberSet, check_name, format_millis, limits,
};

use super::syntax::CHECKS;
use crate::Class;
use crate::context::{Context, Explanation};
use crate::model::{Host, MONITORING_REASON, check_count};
use crate::statement::{Statement, is_one_of};
use crate::values::{self, literal_pattern, number, owned, seconds, split_words};

const OTHERS: &[Explanation] = &[
    (
        "bindto bind_port bind_if fwmark",
        Class::Network,
        "every director checks from its own address",
    ),
    ("warmup log_all_failures", Class::NotNeeded, MONITORING_REASON),
    ("alpha", Class::NotNeeded, "a backend is always checked before it is used"),
    (
        "nb_get_retry",
        Class::NotNeeded,
        "keepalived accepts this keyword only in HTTP_GET and SSL_GET",
    ),
    ("enable_sni", Class::NotNeeded, "the check's `host` is always sent as the server name"),
    ("http_protocol helo_name", Class::Approximated, "the check uses a fixed value"),
    ("user", Class::Approximated, "check programs run unprivileged"),
    ("misc_dynamic", Class::LeftOut, "a program cannot set weights, and only exit code 0 passes"),
];

/// The programs that run another program or a command line. If one of these were a check program, anyone who can edit
/// the configuration could run arbitrary commands.
const INTERPRETERS: &str = "sh bash dash ash zsh ksh csh tcsh busybox env sudo su runuser timeout nice nohup xargs \
    ssh python* perl* php* ruby* lua* node java expect awk";

/// Maps the name of each check program to its original path.
pub type Programs = HashMap<String, String>;

/// The settings that a check inherits from its real server and virtual server.
#[derive(Clone, Default)]
pub struct Inherited<'s> {
    interval: Option<u32>,
    timeout: Option<u32>,
    retry: Option<u32>,
    retry_delay: Option<(u32, &'s Statement)>,
    pub virtual_host: Option<String>,
}

impl<'s> Inherited<'s> {
    /// Overrides the settings with those of a block.
    pub fn with(self, block: &'s Statement) -> Inherited<'s> {
        let is_http = matches!(block.keyword(), "HTTP_GET" | "SSL_GET");
        let retry = if is_http { "retry nb_get_retry" } else { "retry nb_sock_retry" };
        let delay = block.last("delay_before_retry").and_then(|s| Some((s.value(1, seconds)?, s)));
        Inherited {
            interval: block.setting("delay_loop", seconds).or(self.interval),
            timeout: block.setting("connect_timeout misc_timeout", seconds).or(self.timeout),
            retry: block.setting(retry, number).or(self.retry),
            retry_delay: delay.or(self.retry_delay),
            virtual_host: block.setting("virtualhost", owned).or(self.virtual_host),
        }
    }
}

/// Translates the checks of a real server, which must all pass. Statements without a translation remain unused.
pub fn read<'s>(
    context: &mut Context<'_>,
    server: &'s Statement,
    inherited: &Inherited<'s>,
    vips: &HashSet<&Host>,
    programs: &mut Programs,
) -> Option<HealthSpec> {
    let blocks = server.all(CHECKS).filter(|b| !is_one_of(b.keyword(), "BFD_CHECK FILE_CHECK"));
    let mut all: Option<HealthSpec> = None;
    for block in blocks.take(limits::HEALTH_CHECKS) {
        let settings = inherited.clone().with(block);
        let Some(next) = read_one(context, [server, block], &settings, vips, programs) else {
            continue;
        };
        match &mut all {
            None => all = Some(next),
            Some(all) => append(context, block, all, next),
        }
    }
    all
}

/// Adds a check to a list. The checks of a list share one schedule, which must fail no server that passed before.
fn append(context: &mut Context<'_>, block: &Statement, all: &mut HealthSpec, next: HealthSpec) {
    if all.with_only(next.check.clone()) != next {
        let reason = "the checks of a server share the shortest interval, the longest timeout and the most retries";
        context.note(&block.origin(), Class::Approximated, reason);
    }
    all.interval_ms = all.interval_ms.min(next.interval_ms);
    all.timeout_ms = all.timeout_ms.max(next.timeout_ms);
    all.fall = all.fall.max(next.fall);
    all.also.push(next.check);
}

/// Translates the check in `block`, which belongs to `server`.
fn read_one(
    context: &mut Context<'_>,
    [server, block]: [&Statement; 2],
    settings: &Inherited<'_>,
    vips: &HashSet<&Host>,
    programs: &mut Programs,
) -> Option<HealthSpec> {
    let (mut check, default_retry) = match block.keyword() {
        "HTTP_GET" => (http(block, CheckType::Http, settings), 1),
        "SSL_GET" => (http(block, CheckType::Https, settings), 1),
        "SMTP_CHECK" => (HealthCheck::new(CheckType::Smtp), 1),
        "PING_CHECK" => (HealthCheck::new(CheckType::Icmp), 1),
        "UDP_CHECK" => (udp(block), 1),
        "DNS_CHECK" => (dns(context, block), 3),
        "MISC_CHECK" => (program(context, block, programs)?, 0),
        _ => (HealthCheck::new(CheckType::Tcp), 1),
    };
    block.take(0);
    if check.kind != CheckType::Icmp {
        check.port =
            block.setting("connect_port", |text| context.port(text)).filter(|port| *port != 0);
    }
    if let Some(statement) = block.last("connect_ip") {
        check.address = statement.value(1, values::address);
        if check.address.take_if(|address| vips.contains(&Host::Address(*address))).is_some() {
            let reason = "the server's own address is checked; with direct return, a SYN also goes to the VIP";
            context.explain(statement, Class::Approximated, reason);
        }
        check.address.take_if(|address| Some(*address) == values::address(server.word(1)));
    }
    let (interval_ms, retry) =
        (settings.interval.unwrap_or(60_000), settings.retry.unwrap_or(default_retry));
    if let Some((_, statement)) =
        settings.retry_delay.filter(|(delay, _)| *delay != interval_ms && retry > 0)
    {
        let reason = format!(
            "a failed check is repeated at the normal interval, {}",
            format_millis(interval_ms)
        );
        context.note(&statement.origin(), Class::Approximated, reason);
    }
    context.explain_known(&block.children, OTHERS);
    let default_timeout =
        if check.kind == CheckType::Program { interval_ms.min(60_000) } else { 5_000 };
    let (timeout_ms, fall) =
        (settings.timeout.unwrap_or(default_timeout), check_count(retry.saturating_add(1)));
    Some(HealthSpec { interval_ms, timeout_ms, rise: 1, fall, check, ..Default::default() })
}

fn http(block: &Statement, kind: CheckType, settings: &Inherited<'_>) -> HealthCheck {
    let mut check = HealthCheck::new(kind);
    check.host.clone_from(&settings.virtual_host);
    check.status = NumberSet::new([200..=299]);
    let Some(url) = block.all("url").next() else { return check };
    url.take(0);
    check.path = url.setting("path", owned).unwrap_or(check.path);
    check.host = url.setting("virtualhost", owned).or(check.host);
    let is_md5 = |text: &str| text.len() == 32 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
    check.digest = url.setting("digest", |text| is_md5(text).then(|| text.to_ascii_lowercase()));
    check.expect = url
        .setting("regex", |text| literal_pattern(text).filter(|_| url.last("regex_*").is_none()));
    let mut ranges = Vec::new();
    for statement in url.all("status_code") {
        let parse = |text| NumberSet::parse(text, &limits::HTTP_STATUS).ok();
        let sets = (1..statement.len()).filter_map(|index| statement.value(index, parse));
        ranges.extend(sets.flat_map(|set| set.ranges().to_vec()));
    }
    check.status = NumberSet::new(ranges).or(check.status);
    check
}

fn udp(block: &Statement) -> HealthCheck {
    let mut check = HealthCheck::new(CheckType::Udp);
    let hex = |statement: &Statement| {
        let digits: String = statement.words_from(1).collect();
        let is_valid = !digits.is_empty()
            && digits.len().is_multiple_of(2)
            && digits.bytes().all(|b| b.is_ascii_hexdigit());
        is_valid.then(|| statement.take_all()).map(|()| digits)
    };
    check.send_hex = block.last("payload").and_then(hex);
    check.expect_hex = block.last("require_reply").and_then(hex);
    check
}

/// Builds a UDP check that sends a DNS query (RFC 1035 section 4.1) and expects a record in reply.
fn dns(context: &mut Context<'_>, block: &Statement) -> HealthCheck {
    const ID: &str = "4846";
    let types =
        [("A", 1), ("NS", 2), ("CNAME", 5), ("SOA", 6), ("MX", 15), ("TXT", 16), ("AAAA", 28)];
    let code = block
        .setting("type", |word| types.iter().find(|(name, _)| word.eq_ignore_ascii_case(name)));
    let name = block.setting("name", |name| {
        (name == "." || matches!(Host::parse(name), Host::Name(_))).then_some(name)
    });
    let labels = name.unwrap_or_default().split('.').filter(|label| !label.is_empty());
    let bytes = labels.flat_map(|label| [label.len() as u8].into_iter().chain(label.bytes()));
    let name: String = bytes.map(|byte| format!("{byte:02x}")).collect();
    let kind = format!("{:04x}0001", code.map_or(6, |(_, code)| *code));
    // Expect the end of the question, followed by the start of an answer record. That record's name is the root (`00`)
    // or a compression pointer to the question's name (`c00c`).
    let owner = if name.is_empty() { "00" } else { "c00c" };
    let reason = "became a UDP check with this query, which fails unless the reply begins with a record of this \
                  name and type; an alias does not count";
    context.note(&block.origin(), Class::Approximated, reason);
    HealthCheck {
        send_hex: Some(format!("{ID}01000001000000000000{name}00{kind}")),
        expect_hex: Some(format!("{kind}{owner}{kind}")),
        ..HealthCheck::new(CheckType::Udp)
    }
}

/// Translates a `MISC_CHECK` command line. Returns `None` if the command needs a shell or cannot be a check program.
fn program(
    context: &mut Context<'_>,
    block: &Statement,
    programs: &mut Programs,
) -> Option<HealthCheck> {
    let statement = block.last("misc_path")?;
    let line = statement.word(1);
    let words = split_words(line, &[], &[]);
    let path = words.first()?;
    let name = path.rsplit('/').next()?.to_owned();
    let mut unquoted = line.split('\'').step_by(2);
    let obstacle = if statement.len() > 2 {
        Some(
            "keepalived's releases differ on the words after the command line; put all in one pair of quotes",
        )
    } else if line.contains(['$', '\\', '"'])
        || line.matches('\'').count() % 2 == 1
        || unquoted.any(|text| text.contains(|c| "|&;<>()`*?[{~#!".contains(c)))
        || path.contains('=')
        || is_one_of(&name, INTERPRETERS)
    {
        Some(
            "check programs run without a shell or interpreter; put the command line into a script",
        )
    } else if check_name(&name).is_err() {
        Some("the program's name is not valid for `program`; rename it")
    } else if programs.entry(name.clone()).or_insert_with(|| path.clone()) != path {
        Some("another check has a different program of this name; rename one of them")
    } else {
        None
    };
    if let Some(reason) = obstacle {
        context.note(&statement.origin(), Class::LeftOut, reason);
        return None;
    }
    let reason = format!(
        "install `{name}` on every director, in the folder that `check-programs` names; it runs unprivileged and \
         without a shell"
    );
    context.explain(statement, Class::Approximated, reason);
    Some(HealthCheck {
        program: Some(name),
        arguments: words[1..].to_vec(),
        ..HealthCheck::new(CheckType::Program)
    })
}
