//! Translates the TLS and protocol options of `bind` and `server`.

use holdfast_schema::config::{BackendProtocol, BackendSni, ListenerProtocol, TlsVersion};

use super::proxy::Proxy;
use crate::Class;
use crate::certificates::SYSTEM_CA;
use crate::context::Context;
use crate::model::{CIPHERS_REASON, Pool, Service, TICKET_REASON, TLS_REASON, tls_version};
use crate::statement::{Origin, Statement, is_one_of};

/// The options of `server` that [`originate`] reads. Each has a value.
pub const SERVER_OPTIONS: &str =
    "cookie proto verify verifyhost ca-file crl-file crt sni alpn ssl-min-ver ssl-max-ver";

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

/// Whether a `bind` admits only clients with a certificate. A misspelled value counts as `required`.
pub fn requires_certificate(bind: &Statement) -> bool {
    (2..bind.len())
        .any(|at| bind.word(at) == "verify" && !is_one_of(bind.word(at + 1), "none optional"))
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
    let option =
        |name: &str| (2..bind.len()).rfind(|at| bind.word(*at) == name).map(|at| bind.word(at + 1));
    let is_verified = is_required || option("verify") == Some("optional");
    let defaults = default_options(context, sections, "ssl-default-bind-options");
    http.tls_version = version(defaults.into_iter().chain(bind.words_from(2)));
    if service.protocol != Some(ListenerProtocol::Tls) && option("alpn").or(option("npn")).is_none()
    {
        context.note_default(
            bind.place,
            "no `alpn`",
            "proxies offer HTTP/2, as haproxy does from version 2.8",
        );
    }
    for at in 2..bind.len() {
        let mut explain =
            |last, class, reason| context.explain_words(bind, at..=last, class, reason);
        match (bind.word(at), bind.word(at + 1)) {
            ("crt" | "crt-list" | "default-crt", _) => {
                let (chain, key) = files(sections, bind.option(at, Some).unwrap_or_default());
                let name = context.certificate(&origin, &chain, &key, &[]);
                if !http.certificates.contains(&name) {
                    http.certificates.push(name);
                }
            }
            ("ca-file", file) if is_verified => {
                bind.option(at, Some);
                http.client_ca =
                    Some(authority(context, sections, &origin, file, option("crl-file")));
                http.client_certificate_optional = !is_required;
            }
            ("verify", "required" | "optional" | "none") => _ = bind.option(at, Some),
            ("crl-file", _) if is_verified && option("ca-file").is_some() => {
                _ = bind.option(at, Some)
            }
            ("ca-file" | "crl-file", _) => {
                explain(at + 1, Class::NotNeeded, "clients are not asked for a certificate")
            }
            ("alpn", names) if service.protocol == Some(ListenerProtocol::Tls) => {
                http.alpn = names.split(',').map(str::to_owned).collect();
                explain(
                    at + 1,
                    Class::Approximated,
                    "clients that offer only other protocols are refused",
                );
            }
            ("alpn" | "npn", names) => {
                if !names.contains("h2") {
                    http.alpn = vec!["http/1.1".to_owned()];
                }
                bind.option(at, Some);
            }
            ("no-alpn", _) if service.protocol != Some(ListenerProtocol::Tls) => {
                http.alpn = vec!["http/1.1".to_owned()];
                bind.take(at);
            }
            ("ssl-min-ver" | "ssl-max-ver", "TLSv1.2" | "TLSv1.3") => _ = bind.option(at, Some),
            (option, _) if is_one_of(option, VERSION_FLAGS) => _ = bind.take(at),
            (option, _) if is_one_of(option, "ciphers* curves ssl-m*") => {
                explain(at + 1, Class::Approximated, CIPHERS_REASON);
            }
            ("no-tls-tickets", _) => explain(at, Class::Approximated, TICKET_REASON),
            (option, _) if is_one_of(option, "no-sslv3 no-tls* force-tls*") => {
                explain(at, Class::Approximated, CIPHERS_REASON);
            }
            _ => {}
        }
    }
    is_required && http.client_ca.is_none()
}

/// The options without a value that [`version`] reproduces exactly.
const VERSION_FLAGS: &str = "no-sslv3 no-tlsv1* force-tlsv12 force-tlsv13";

/// Returns the only version of TLS that a list of options allows. Later options take precedence.
fn version<'s>(options: impl Iterator<Item = &'s str>) -> Option<TlsVersion> {
    let options = Vec::from_iter(options);
    let bound = |name| options.windows(2).rfind(|pair| pair[0] == name).map(|pair| pair[1]);
    let forced = options.iter().rev().find_map(|option| option.strip_prefix("force-tlsv1"));
    tls_version(|minor| {
        // The names of the versions sort in the order of their age.
        let name = format!("TLSv1.{minor}");
        bound("ssl-min-ver").is_none_or(|min| min <= name.as_str())
            && bound("ssl-max-ver").is_none_or(|max| max >= name.as_str())
            && forced.is_none_or(|forced| forced == minor.to_string())
            && !options.contains(&format!("no-tlsv1{minor}").as_str())
    })
}

/// Returns the options in the global statements with this keyword.
fn default_options<'s>(
    context: &mut Context<'_>,
    sections: &'s [Statement],
    keyword: &'s str,
) -> Vec<&'s str> {
    let statements =
        Vec::from_iter(global(sections).into_iter().flat_map(|global| global.all(keyword)));
    for statement in &statements {
        let is_exact = |word| {
            is_one_of(word, VERSION_FLAGS)
                || is_one_of(word, "ssl-m* TLSv1.2 TLSv1.3 no-tls-tickets")
        };
        if keyword.contains("bind") && statement.words_from(1).any(|word| word == "no-tls-tickets")
        {
            context.note(&statement.origin(), Class::Approximated, TICKET_REASON);
        }
        if statement.words_from(1).all(is_exact) {
            statement.take_all()
        } else {
            context.explain(statement, Class::Approximated, CIPHERS_REASON)
        }
    }
    statements.into_iter().flat_map(|statement| statement.words_from(1)).collect()
}

fn authority(
    context: &mut Context<'_>,
    sections: &[Statement],
    origin: &Origin,
    file: &str,
    crl: Option<&str>,
) -> String {
    let path = |file| in_folder(global(sections), "ca-base", file);
    context.authority(origin, &path(file), crl.map(path).as_deref())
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
            _ if !proxy.http => {
                if name == "crl-file" {
                    pool.close(
                        context,
                        &statement.origin(),
                        "clients would reach a server whose certificate is revoked",
                    );
                }
                (Class::LeftOut, TLS_REASON)
            }
            _ if value(name).is_none_or(|(_, first)| first != text) => {
                if is_one_of(name, "verify verifyhost ca-file crl-file") && text != "none" {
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
            "ssl-min-ver" | "ssl-max-ver" if !matches!(text, "TLSv1.2" | "TLSv1.3") => {
                (Class::Approximated, CIPHERS_REASON)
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
    // Without `ca-file`, use the system's CAs, as newer haproxy releases do.
    let default = global(sections).and_then(|global| global.setting("ssl-server-verify", Some));
    let ca = (text("verify").or(default) != Some("none")).then(|| {
        let (origin, file) = value("ca-file")
            .map_or((pool.origin.clone(), SYSTEM_CA), |(s, file)| (s.origin(), file));
        authority(context, sections, &origin, file, text("crl-file"))
    });
    let mut lines =
        proxy.sections.iter().flat_map(|s| s.all("default-server server server-template"));
    let is_checked = lines.any(|line| line.words_from(1).any(|word| word == "check"));
    if let Some(ca) = ca.as_ref().filter(|_| is_checked) {
        let reason = format!(
            "its health checks verify the servers' certificates only if you add `ca = \"{ca}\"` to `health`"
        );
        context.note(&pool.origin, Class::Approximated, reason);
    }
    let defaults = default_options(context, sections, "ssl-default-server-options");
    let first =
        proxy.sections.last().and_then(|section| section.all("server server-template").next());
    let inherited = proxy.sections.iter().flat_map(|section| section.all("default-server"));
    let own = inherited.chain(first).flat_map(|statement| statement.words_from(1));
    pool.connection.backend_tls_version = version(defaults.into_iter().chain(own));
    pool.connection.backend_certificate = value("crt").map(|(statement, name)| {
        let (chain, key) = files(sections, name);
        context.client_certificate(&statement.origin(), &chain, &key)
    });
    if name.is_none() && text("sni").is_some_and(is_request_host) {
        (pool.connection.backend_tls, pool.connection.backend_ca) = (true, ca);
        pool.connection.backend_sni = Some(BackendSni::Host);
        return;
    }
    pool.use_tls(context, ca, name);
}
