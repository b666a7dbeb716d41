//! Translates the TLS and protocol options of `bind` and `server`.

use holdfast_schema::config::{BackendProtocol, BackendSni, ListenerProtocol};

use super::proxy::Proxy;
use crate::Class;
use crate::certificates::SYSTEM_CA;
use crate::context::Context;
use crate::model::{CIPHERS_REASON, Pool, Service, TLS_REASON};
use crate::statement::{Statement, is_one_of};

/// The options of `server` that [`originate`] reads. Each has a value.
pub const SERVER_OPTIONS: &str = "cookie proto verify verifyhost ca-file sni alpn";

/// Resolves a file name with the setting `base`, such as `crt-base`, of a section.
fn in_folder(section: Option<&Statement>, base: &str, file: &str) -> String {
    match section.and_then(|section| section.all(base).next_back()) {
        Some(base) if !file.starts_with('/') => {
            format!("{}/{file}", base.take(1).trim_end_matches('/'))
        }
        _ if file == "@system-ca" => SYSTEM_CA.to_owned(),
        _ => file.to_owned(),
    }
}

fn global(sections: &[Statement]) -> Option<&Statement> {
    sections.iter().rfind(|section| section.keyword() == "global")
}

/// Returns the chain and key files for the argument of `crt`, which is a file name or `@STORE/NAME`.
fn files(sections: &[Statement], name: &str) -> (String, String) {
    let stored = name.strip_prefix('@').and_then(|rest| {
        let (store, name) = rest.split_once('/')?;
        let store = sections.iter().find(|s| s.keyword() == "crt-store" && s.word(1) == store)?;
        store.all("load").find_map(|load| {
            let position = |option: &str| load.words_from(0).position(|word| word == option);
            let value = |option: &str| position(option).map(|at| load.word(at + 1));
            (value("alias").or(value("crt")) == Some(name)).then_some(())?;
            store.take(1);
            ["alias", "crt", "key"]
                .into_iter()
                .filter_map(position)
                .for_each(|at| _ = load.option(at, Some));
            let chain = in_folder(Some(store), "crt-base", value("crt")?);
            let key = value("key").map(|key| in_folder(Some(store), "key-base", key));
            Some((chain.clone(), key.unwrap_or(chain)))
        })
    });
    stored.unwrap_or_else(|| {
        let file = in_folder(global(sections), "crt-base", name);
        (file.clone(), file)
    })
}

/// Whether a `bind` admits only clients with a certificate.
pub fn requires_certificate(bind: &Statement) -> bool {
    (2..bind.len()).any(|at| (bind.word(at), bind.word(at + 1)) == ("verify", "required"))
}

/// Applies the TLS options of a `bind`. Returns true if the imported listener would admit clients that haproxy refuses.
pub fn terminate(
    context: &mut Context<'_>,
    sections: &[Statement],
    bind: &Statement,
    service: &mut Service,
) -> bool {
    let (http, origin) = (&mut service.options.http, bind.origin());
    let is_required = requires_certificate(bind);
    let mut is_weaker = false;
    for at in 2..bind.len() {
        let mut explain =
            |last, class, reason| context.explain_words(bind, at..=last, class, reason);
        match (bind.word(at), bind.word(at + 1)) {
            ("crt" | "crt-list" | "default-crt", _) => {
                let (chain, key) = files(sections, bind.option(at, Some).unwrap_or_default());
                let name = context.certificate(&origin, &chain, &key);
                if !http.certificates.contains(&name) {
                    http.certificates.push(name);
                }
            }
            ("ca-file", file) if is_required => {
                bind.option(at, Some);
                let file = in_folder(global(sections), "ca-base", file);
                http.client_ca = Some(context.authority(&origin, &file));
            }
            ("verify", "required" | "none") => _ = bind.option(at, Some),
            ("verify" | "ca-file", _) => {
                explain(
                    at + 1,
                    Class::LeftOut,
                    "a client certificate is either required or not requested",
                );
            }
            ("crl-file", _) => {
                is_weaker = is_required;
                explain(at + 1, Class::LeftOut, "proxies do not read revocation lists");
            }
            ("alpn", names) if service.protocol == Some(ListenerProtocol::Tls) => {
                http.alpn = names.split(',').map(str::to_owned).collect();
                explain(
                    at + 1,
                    Class::Approximated,
                    "clients that offer only other protocols are refused",
                );
            }
            ("alpn" | "npn", _) => {
                explain(at + 1, Class::NotNeeded, "proxies offer HTTP/2 and HTTP/1.1")
            }
            (option, _) if is_one_of(option, "ciphers* curves ssl-m*") => {
                explain(at + 1, Class::Approximated, CIPHERS_REASON);
            }
            (option, _) if is_one_of(option, "no-sslv3 no-tls* force-tls*") => {
                explain(at, Class::Approximated, CIPHERS_REASON);
            }
            _ => {}
        }
    }
    is_weaker || is_required && http.client_ca.is_none()
}

fn is_request_host(sample: &str) -> bool {
    is_one_of(&sample.to_ascii_lowercase(), "req.hdr(host) hdr(host) ssl_fc_sni")
}

/// Applies the options in [`SERVER_OPTIONS`] to a backend's pool. The first server's values apply to all servers.
pub fn originate(
    context: &mut Context<'_>,
    sections: &[Statement],
    proxy: &Proxy<'_>,
    tls: bool,
    pool: &mut Pool,
) {
    let statements =
        proxy.sections.iter().flat_map(|s| s.all("default-server server server-template"));
    let (mut options, mut servers) = (Vec::new(), 0);
    for statement in statements {
        let is_default = statement.keyword() == "default-server";
        let positions = if is_default { 1..statement.len() } else { 3..statement.len() };
        let positions = positions.filter(|at| is_one_of(statement.word(*at), SERVER_OPTIONS));
        options.extend(positions.map(|at| (servers == 0, statement, at)));
        servers += usize::from(!is_default);
    }
    let find =
        |name: &str| options.iter().rfind(|(is_first, s, at)| *is_first && s.word(*at) == name);
    let chosen: Vec<_> = SERVER_OPTIONS.split(' ').filter_map(find).collect();
    let value = |name: &str| {
        chosen.iter().find(|(_, s, at)| s.word(*at) == name).map(|(_, s, at)| (*s, s.word(at + 1)))
    };
    for (_, statement, at) in &options {
        let (name, text) = (statement.word(*at), statement.word(at + 1));
        let (class, reason) = match name {
            "cookie" => (Class::NotNeeded, "proxies choose the values of cookies themselves"),
            _ if !proxy.http => (Class::LeftOut, TLS_REASON),
            _ if value(name).is_none_or(|(_, first)| first != text) => {
                if is_one_of(name, "verify verifyhost ca-file") && text != "none" {
                    pool.close(
                        context,
                        &statement.origin(),
                        "its certificate would be verified like the first server's",
                    );
                }
                (Class::LeftOut, "the first server's options apply to the whole group")
            }
            "sni" if !text.starts_with("str(") && !is_request_host(text) => {
                (Class::LeftOut, "the server name is a fixed name or the request's host")
            }
            "proto" if !matches!(text, "h1" | "h2") => {
                (Class::LeftOut, "proxies use only HTTP with servers")
            }
            _ => {
                statement.option(*at, Some);
                continue;
            }
        };
        context.explain_words(statement, *at..=at + 1, class, reason);
    }
    if !proxy.http {
        return;
    }
    let text = |name: &str| value(name).map(|(_, text)| text);
    if text("proto") == Some("h2") || tls && text("alpn") == Some("h2") {
        pool.connection.backend_protocol = BackendProtocol::Http2;
    }
    if !tls {
        return;
    }
    let name = text("verifyhost").or_else(|| text("sni")?.strip_prefix("str(")?.strip_suffix(')'));
    let ca =
        value("ca-file").filter(|_| text("verify") != Some("none")).map(|(statement, file)| {
            context.authority(&statement.origin(), &in_folder(global(sections), "ca-base", file))
        });
    // Use the system's CAs for `verify required` without `ca-file`, as newer haproxy releases do.
    let system = value("verify").filter(|(_, mode)| *mode == "required");
    let ca = ca.or_else(|| Some(context.authority(&system?.0.origin(), SYSTEM_CA)));
    if name.is_none() && text("sni").is_some_and(is_request_host) {
        (pool.connection.backend_tls, pool.connection.backend_ca) = (true, ca);
        pool.connection.backend_sni = Some(BackendSni::Host);
        return;
    }
    pool.use_tls(context, ca, name);
}
