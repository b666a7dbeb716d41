//! Lists haproxy's harmless settings that have no translation.
//!
//! If a setting is neither translated nor listed here, the affected listeners and rules are *closed*: they deny all
//! clients. The options of `bind` and `server` have their lists in `binds.rs` and `servers.rs`.

use super::checks::CHECK_OPTIONS;
use crate::Class;
use crate::context::Explanation;
use crate::model::{
    CIPHERS_REASON, CONNECT_REASON, ERROR_PAGE_REASON, HTTP_REASON, KEEP_ALIVE_REASON,
    MONITORING_REASON, PROCESS_REASON,
};
use crate::statement::{Statement, is_one_of};
use crate::values::millis;

/// The haproxy sections that have no effect unless a proxy section refers to them.
pub const SECTIONS: &[Explanation] = &[
    ("peers", Class::NotNeeded, "directors always share their sessions and persistence tables"),
    (
        "resolvers",
        Class::Network,
        "directors resolve host names themselves (docs/how-to/groups.md#discovery)",
    ),
    ("mailers", Class::LeftOut, MONITORING_REASON),
    ("ring log-forward log-profile traces", Class::NotNeeded, MONITORING_REASON),
    ("crt-store", Class::NotNeeded, "no imported listener uses it"),
    (
        "acme",
        Class::LeftOut,
        "obtain the certificates with `holdfast certificate add NAME --acme HOSTS`",
    ),
    ("userlist", Class::NotNeeded, "proxies read users from the file that `basic-auth` names"),
    ("cache http-errors fcgi-app", Class::LeftOut, HTTP_REASON),
    ("program", Class::LeftOut, "directors start no other programs"),
];

pub const GLOBAL: &[Explanation] = &[
    ("ssl-default-bind-c* ssl-default-bind-sigalgs", Class::Approximated, CIPHERS_REASON),
    (
        "maxconnrate maxsessrate maxsslconn maxsslrate",
        Class::LeftOut,
        "only listeners have limits (docs/how-to/listeners.md#connection-limits)",
    ),
    (
        "tune.bufsize tune.http.maxhdr",
        Class::Approximated,
        "a header has at most 64 KiB and 100 fields",
    ),
    (
        "log* stats* description node trace* profiling.* anonkey",
        Class::NotNeeded,
        MONITORING_REASON,
    ),
    (
        "ssl-* ca-base crt-base key-base issuers-chain-path tune.ssl.*",
        Class::NotNeeded,
        CIPHERS_REASON,
    ),
    (
        "max*",
        Class::NotNeeded,
        "sizes the process; a director's capacity is `max-sessions` in its node file",
    ),
    (
        "lua-* set-var* h1-* h2-* httpclient.* ocsp-update.* 51degrees-* deviceatlas-* wurfl-*",
        Class::NotNeeded,
        "takes effect only through a setting of a proxy",
    ),
    (
        "chroot pidfile user group uid gid daemon master-worker mworker-* nbproc nbthread thread-* cpu-* numa-* \
         ulimit-n fd-hard-limit strict-limits set-dumpable setcap tune.* debug* quiet zero-warning expose-* \
         spread-checks hard-stop-after close-spread-time grace external-check insecure-* server-state-* localpeer \
         unix-bind busy-polling harden.* cluster-secret limited-quic dns-accept-family pp2-never-send-local \
         setenv presetenv no*",
        Class::NotNeeded,
        PROCESS_REASON,
    ),
];

const PROXY: &[Explanation] = &[
    (
        "log* error-log-format description stats capture declare email-alert monitor monitor-uri unique-id-format id guid",
        Class::NotNeeded,
        MONITORING_REASON,
    ),
    (
        "backlog bind-process fullconn grace max-keep-alive-queue max-session-srv-conns load-server-state-from-file \
         server-state-file-name clitcpka-* srvtcpka-*",
        Class::NotNeeded,
        PROCESS_REASON,
    ),
    (
        "hash-balance-factor",
        Class::LeftOut,
        "a backend receives its share of the hashes, whatever its load",
    ),
    ("hash-*", Class::NotNeeded, "hashing is always consistent"),
    ("retry-on", Class::Approximated, "the conditions for a retry are fixed"),
    (
        "persist force-persist ignore-persist",
        Class::LeftOut,
        "persistence has no exceptions and no RDP cookies",
    ),
    ("acl", Class::NotNeeded, "no imported rule uses this ACL"),
    ("stick-table", Class::NotNeeded, "no imported rule uses this table"),
];

/// The keywords that begin a haproxy rule. If the importer cannot translate a haproxy rule's action, the affected
/// Holdfast listeners and rules deny all clients. The harmless actions in [`ACTIONS`] are exempt.
const RULES: &str =
    "tcp-request http-request http-response http-after-response redirect block req* rsp*";

/// The keywords that have their own readers. Those readers report any value that they cannot translate.
const TRANSLATED: &str = "bind balance default_backend use_backend server server-template default-server stick \
    http-check tcp-check external-check disabled enabled";

/// Tuning keywords. The importer translates them, and losing an untranslatable value is harmless.
const TUNING: &str =
    "timeout clitimeout srvtimeout contimeout maxconn rate-limit retries redispatch no";

/// The keywords, options and timeouts that apply only in HTTP mode.
const HTTP_KEYWORDS: &str = "http-reuse http-error http-send-name-header cookie compression errorfile* errorloc* appsession unique-id-header";
const HTTP_OPTIONS: &str = "forwardfor forwarded originalto http-buffer-request http-ignore-probes http-no-delay \
    http-use-proxy-header http-use-htx http-tunnel accept-invalid-http-* accept-unsafe-violations-in-http-* checkcache \
    disable-h2-upgrade h1-case-adjust-* idle-close-on-response prefer-last-server";
const KEEP_ALIVE_OPTIONS: &str =
    "http-server-close http-keep-alive http-pretend-keepalive httpclose forceclose";
const HTTP_TIMEOUTS: &str = "http-request http-keep-alive tarpit";

/// The harmless actions. They neither end nor redirect a request, and change nothing that a translated rule tests.
pub const ACTIONS: &str = "track-sc* sc-* capture set-var* unset-var* set-log-level do-log set-nice set-mark set-tos \
    set-fc-* set-bc-* set-priority-* set-timeout set-retries set-bandwidth-limit cache-use cache-store early-hint \
    disable-l7-retry wait-for-* pause strict-mode normalize-uri do-resolve";
/// The further actions that are harmless on a response.
pub const RESPONSE_ACTIONS: &str = "set-header add-header del-header replace-header replace-value set-status \
    rspadd rspdel rspidel rsprep rspirep";

/// Whether the importer either translates a statement in a proxy section or knows it to be harmless.
pub fn is_known(statement: &Statement) -> bool {
    match (statement.keyword(), statement.word(1)) {
        ("mode", mode) => matches!(mode, "tcp" | "http"),
        ("tcp-request", set) => is_one_of(set, "connection session content inspect-delay"),
        ("tcp-response", set) => {
            set == "inspect-delay"
                || statement.word(2) == "accept"
                || is_one_of(statement.word(2), ACTIONS)
        }
        ("option", name) if is_one_of(name, "redispatch allbackups") => true,
        (keyword, _) if [RULES, TRANSLATED, TUNING].iter().any(|list| is_one_of(keyword, list)) => {
            true
        }
        _ => explanation(statement, true).is_some(),
    }
}

/// Whether a statement is harmless regardless of whether it takes effect. This matters inside a conditional block,
/// which haproxy may skip.
pub fn is_inert(section: &str, statement: &Statement) -> bool {
    let keyword = statement.keyword();
    match section {
        "global" => {
            !keyword.ends_with("env") && GLOBAL.iter().any(|entry| is_one_of(keyword, entry.0))
        }
        _ if SECTIONS.iter().any(|entry| is_one_of(section, entry.0)) => true,
        _ if is_one_of(keyword, "no acl stats monitor-uri tcp-response") => false,
        _ if keyword == "option" && is_one_of(statement.word(1), CHECK_OPTIONS) => false,
        _ => {
            is_one_of(keyword, TUNING)
                || !is_one_of(keyword, RULES)
                    && !is_one_of(keyword, TRANSLATED)
                    && explanation(statement, true).is_some()
        }
    }
}

/// Returns the class and the reason to report for an untranslated statement in a proxy section.
pub fn explanation(statement: &Statement, is_http: bool) -> Option<(Class, &'static str)> {
    let at = usize::from(statement.keyword() == "no");
    let (keyword, argument) = (statement.word(at), statement.word(at + 1));
    let option = |names| keyword == "option" && is_one_of(argument, names);
    let timeout = |names| keyword == "timeout" && is_one_of(argument, names);
    let keeps_alive =
        option(KEEP_ALIVE_OPTIONS) || timeout("http-keep-alive") || keyword == "http-reuse";
    let needs_http = keeps_alive
        || is_one_of(keyword, HTTP_KEYWORDS)
        || is_one_of(keyword, RULES) && keyword != "tcp-request"
        || option(HTTP_OPTIONS)
        || timeout(HTTP_TIMEOUTS);
    Some(match keyword {
        _ if is_http && keeps_alive => (Class::Approximated, KEEP_ALIVE_REASON),
        // The distribution's default error pages need no translation, because they only repeat the status.
        "errorfile"
            if is_http && statement.word(2) == format!("/etc/haproxy/errors/{argument}.http") =>
        {
            (Class::Approximated, ERROR_PAGE_REASON)
        }
        _ if is_http
            && (option("forwardfor http-buffer-request h1-case-adjust-*")
                || timeout("http-request")) =>
        {
            (Class::NotNeeded, "no listener inherits this value")
        }
        _ if needs_http && is_http && at == 0 => (Class::LeftOut, HTTP_REASON),
        _ if needs_http => (Class::NotNeeded, "applies only to HTTP mode"),
        _ if option("tcplog httplog httpslog dontlog* log* socket-stats contstats") => {
            (Class::NotNeeded, MONITORING_REASON)
        }
        _ if option("splice-* tcp-smart-* nolinger abortonclose independent-streams") => {
            (Class::NotNeeded, PROCESS_REASON)
        }
        _ if option("tcpka clitcpka srvtcpka") => {
            (Class::Approximated, "directors probe both ends of a connection after `idle-timeout`")
        }
        _ if option("persist") => (Class::LeftOut, "an unhealthy backend gets no new sessions"),
        _ if timeout("queue") => (Class::NotNeeded, "only HTTP requests are queued"),
        _ if timeout("client-fin server-fin") => {
            (Class::Approximated, "the timeout after a FIN is fixed")
        }
        _ if timeout("client server tunnel") && millis(statement.word(2)).is_some() => {
            (Class::NotNeeded, "no listener inherits this value")
        }
        _ if is_http && timeout("connect") => (Class::NotNeeded, "no listener inherits this value"),
        _ if timeout("connect") || keyword == "contimeout" => (Class::Approximated, CONNECT_REASON),
        "stats" | "email-alert" if is_one_of(argument, "enable uri to") => {
            (Class::LeftOut, MONITORING_REASON)
        }
        "filter" if is_one_of(argument, "compression comp-* cache trace bwlim-*") => {
            (Class::LeftOut, "Holdfast has no filters")
        }
        // `source` is harmless only without `usesrc`. With `usesrc`, the servers see the client's address and may use
        // it to restrict access.
        "source" if !statement.words_from(2).any(|word| word == "usesrc") => {
            (Class::Network, "connections to backends come from `lip-pool`")
        }
        "tcp-request" | "tcp-response" if argument == "inspect-delay" => {
            (Class::NotNeeded, "directors do not wait for content")
        }
        "tcp-request" | "tcp-response" => (
            Class::LeftOut,
            "only rules on the client's address, connections and rate are imported",
        ),
        "monitor" if is_http => (
            Class::LeftOut,
            "`monitor-uri` is always answered with 200, even if the servers have failed",
        ),
        "stick" => {
            (Class::LeftOut, "only a client's address and a cookie can keep it on one backend")
        }
        _ if is_one_of(keyword, "http-check tcp-check external-check") || option(CHECK_OPTIONS) => {
            (Class::NotNeeded, "no checked server uses this kind of check")
        }
        _ => PROXY
            .iter()
            .find(|entry| is_one_of(keyword, entry.0))
            .map(|entry| (entry.1, entry.2))?,
    })
}
