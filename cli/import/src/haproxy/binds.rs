//! Reads the addresses and options of `bind`.

use holdfast_schema::config::{NumberSet, limits};
use holdfast_schema::flow::Protocol;

use super::proxy::endpoint;
use super::tls;
use crate::Class;
use crate::context::Context;
use crate::model::{Front, Host, PROCESS_REASON, TLS_REASON, UNKNOWN_CAUSE};
use crate::statement::{Statement, is_one_of};

/// The harmless options that take a value. [`HARMLESS_FLAGS`] lists those without a value.
const HARMLESS: &str = "name id guid-prefix label thread process shards backlog maxconn nbconn nice mss tcp-ut cc idle-ping \
    mode user uid group gid level expose-fd severity-output quic-cc-algo quic-socket";
const HARMLESS_FLAGS: &str = "defer-accept tfo transparent quic-force-retry";

/// The translated or harmless TLS options that take a value. [`TLS_FLAGS`] lists those without a value.
const TLS: &str = "crt default-crt ca-file crl-file verify ca-ignore-err crt-ignore-err alpn npn ciphers ciphersuites \
    curves ecdhe sigalgs ssl-min-ver ssl-max-ver tls-ticket-keys ca-sign-file ca-sign-pass";
const TLS_FLAGS: &str = "no-sslv3 no-tls* force-tls* force-sslv3 tls-tickets no-alpn no-ca-names no-strict-sni \
    allow-0rtt prefer-client-ciphers generate-certificates";

/// A `bind` statement, or the header of a section in the syntax before haproxy 1.6.
pub struct Bind<'s> {
    pub statement: &'s Statement,
    pub fronts: Vec<Front>,
    /// Whether an untranslated option of this bind may refuse clients.
    pub is_closed: bool,
    pub has_proxy_header: bool,
}

/// Returns a section's statements that have valid addresses. Each entry holds the statement, the index of the word that
/// lists the addresses, and the fronts parsed from that word.
fn addresses<'s>(
    context: &Context<'_>,
    section: &'s Statement,
) -> Vec<(&'s Statement, usize, Vec<Front>)> {
    let statements = [(section, 2)].into_iter().chain(section.all("bind").map(|bind| (bind, 1)));
    let with_fronts = |(statement, index): (&'s Statement, usize)| {
        let has = |option| statement.words_from(index + 1).any(|word| word == option);
        let mut fronts = Vec::new();
        for (host, ports) in statement.word(index).split(',').map(endpoint) {
            let ports = NumberSet::parse(ports, &limits::PORT)
                .ok()
                .or_else(|| context.port(ports).filter(|port| *port != 0).map(NumberSet::single))?;
            let front = Front {
                origin: statement.origin(),
                host,
                ports,
                protocol: Protocol::Tcp,
                tls: has("ssl"),
            };
            // Listen on IPv4 too, because an IPv6 wildcard socket is dual-stack by default on Linux.
            if front.host == Host::parse("::") && !has("v6only") {
                fronts.push(Front { host: Host::Ipv4OfDualStack, ..front.clone() });
            }
            fronts.push(front);
        }
        Some((statement, index, fronts))
    };
    statements.filter_map(with_fronts).collect()
}

/// Returns the bind addresses of a section that is not translated into a listener.
pub fn reserved(context: &Context<'_>, section: &Statement) -> Vec<Front> {
    addresses(context, section).into_iter().flat_map(|(_, _, fronts)| fronts).collect()
}

/// Reads the binds of a section. If `terminates` is set, [`tls::terminate`] reads the TLS options. `is_proxied` means
/// that even the binds that do not use TLS are served by Holdfast's proxies. The addresses of a bind that is confined
/// to an interface are added to `reserved`.
pub fn read<'s>(
    context: &mut Context<'_>,
    section: &'s Statement,
    is_proxied: bool,
    terminates: bool,
    reserved: &mut Vec<Front>,
) -> Vec<Bind<'s>> {
    let mut binds = Vec::new();
    for (statement, index, mut fronts) in addresses(context, section) {
        statement.take(index);
        let (mut at, mut lost, mut has_proxy_header) = (index + 1, None, false);
        while at < statement.len() && lost.is_none() {
            let (option, value) = (statement.word(at), statement.word(at + 1));
            let has_value = [HARMLESS, TLS, "interface namespace proto"]
                .iter()
                .any(|list| is_one_of(option, list));
            let words = at..=at + usize::from(has_value);
            at = words.end() + 1;
            match option {
                "ssl" | "v4v6" | "v6only" => _ = statement.take(*words.start()),
                "interface" | "namespace" => {
                    statement.option(*words.start(), Some);
                    reserved.extend(fronts.iter().cloned());
                    for front in &mut fronts {
                        let address = Box::new(front.host.clone());
                        front.host = Host::Confined { scope: value.to_owned(), address };
                    }
                }
                "accept-proxy" if is_proxied || terminates && fronts[0].tls => {
                    statement.take(*words.start());
                    has_proxy_header = true;
                }
                "accept-proxy" => {
                    statement.take(*words.start());
                    lost = Some(
                        "directors neither require nor read a PROXY header, so any client could connect and claim any address",
                    );
                }
                "verify" if !terminates && tls::requires_certificate(statement) => {
                    lost = Some(
                        "a listener that passes TLS through cannot verify the certificates of clients",
                    );
                }
                "proto" if value == "h1" => {
                    context.explain_words(statement, words, Class::NotNeeded, PROCESS_REASON)
                }
                "maxconn" | "mss" => context.explain_words(
                    statement,
                    words,
                    Class::LeftOut,
                    "only a whole listener has limits",
                ),
                _ if is_one_of(option, HARMLESS) || is_one_of(option, HARMLESS_FLAGS) => {
                    context.explain_words(statement, words, Class::NotNeeded, PROCESS_REASON);
                }
                _ if !is_one_of(option, TLS) && !is_one_of(option, TLS_FLAGS) => {
                    lost = Some(UNKNOWN_CAUSE)
                }
                _ if !terminates => {
                    context.explain_words(statement, words, Class::LeftOut, TLS_REASON)
                }
                _ => {}
            }
        }
        if let Some(cause) = lost {
            context.note_closure(&statement.origin(), cause);
        }
        binds.push(Bind { statement, fronts, is_closed: lost.is_some(), has_proxy_header });
    }
    binds
}
