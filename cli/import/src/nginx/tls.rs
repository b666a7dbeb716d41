//! Translates the TLS settings of `http` blocks, towards clients and towards servers.

use holdfast_schema::config::{HttpOptions, TlsVersion};

use super::directives::Levels;
use super::selection::Server;
use crate::Class;
use crate::certificates::SYSTEM_CA;
use crate::context::Context;
use crate::model::{CIPHERS_REASON, Host, Pool, tls_version};
use crate::statement::Statement;

/// Translates `ssl_protocols` or `proxy_ssl_protocols`.
pub fn version(context: &mut Context<'_>, protocols: &Statement) -> Option<TlsVersion> {
    protocols.take_all();
    if !protocols.words_from(1).all(|word| matches!(word, "TLSv1.2" | "TLSv1.3")) {
        context.explain(protocols, Class::Approximated, CIPHERS_REASON);
    }
    tls_version(|minor| protocols.words_from(1).any(|word| word == format!("TLSv1.{minor}")))
}

/// Applies the TLS settings of the servers of one address.
pub fn terminate(
    context: &mut Context<'_>,
    servers: &mut [Server<'_>],
    default: usize,
    http: &mut HttpOptions,
) {
    // List the default server's certificates first, because a listener presents its first certificate to clients that
    // send no known server name.
    for (position, Server { block, levels, .. }) in
        [&servers[default]].into_iter().chain(servers.iter()).enumerate()
    {
        let names = block.all("server_name").flat_map(|statement| statement.words_from(1));
        let hosts = Vec::from_iter(names.filter(|name| {
            name.contains('.')
                && matches!(Host::parse(name.trim_start_matches("*.")), Host::Name(_))
        }));
        for (chain, key) in
            levels.all("ssl_certificate").into_iter().zip(levels.all("ssl_certificate_key"))
        {
            let name = context.certificate(&chain.origin(), chain.take(1), key.take(1), &hosts);
            if !http.certificates.contains(&name) {
                http.certificates.push(name);
            }
        }
        let Some(protocols) = levels.last("ssl_protocols") else { continue };
        match version(context, protocols) {
            own if position == 0 => http.tls_version = own,
            own if own == http.tls_version => {}
            _ => context.explain(
                protocols,
                Class::LeftOut,
                "the versions of the default server apply to the whole listener",
            ),
        }
    }
    if !servers.iter().any(offers_http2) {
        http.alpn = vec!["http/1.1".to_owned()];
    }
    verify_clients(context, servers, http);
}

fn offers_http2(server: &Server<'_>) -> bool {
    let mut parameters = server.block.all("listen").flat_map(|listen| listen.words_from(2));
    server.levels.last("http2").is_some_and(|switch| switch.word(1) == "on")
        || parameters.any(|word| word == "http2")
}

/// Whether nginx verifies the certificates of a server's clients.
pub fn verification<'s>(levels: &Levels<'s>) -> Option<&'s Statement> {
    levels
        .last("ssl_verify_client")
        .filter(|statement| matches!(statement.word(1), "on" | "optional"))
}

/// Translates `ssl_verify_client`. A listener has one CA, so all servers that verify clients must have the same.
fn verify_clients<'s>(
    context: &mut Context<'_>,
    servers: &mut [Server<'s>],
    http: &mut HttpOptions,
) {
    let settings = |server: &Server<'s>| {
        ["ssl_client_certificate", "ssl_crl"].map(|keyword| server.levels.last(keyword))
    };
    let files = |server: &Server<'s>| {
        settings(server).map(|found| found.map(|statement| statement.word(1)))
    };
    let requires =
        |server: &Server<'s>| verification(&server.levels).filter(|switch| switch.word(1) == "on");
    let verifying =
        Vec::from_iter(servers.iter().filter(|server| verification(&server.levels).is_some()));
    let Some(first) = verifying.first() else { return };
    if let [Some(ca), crl] = settings(first)
        && verifying.iter().all(|server| files(server) == files(first))
    {
        http.client_ca =
            Some(context.authority(&ca.origin(), ca.word(1), crl.map(|crl| crl.word(1))));
        http.client_certificate_optional = servers.iter().any(|server| requires(server).is_none());
        for statement in verifying
            .iter()
            .flat_map(|server| settings(server).into_iter().chain([verification(&server.levels)]))
        {
            statement.inspect(|statement| _ = statement.take(1));
        }
        if verifying.len() < servers.len() {
            let reason = "the clients of other hosts may omit their certificate; they are asked for one only if they share this host's site";
            context.note(&ca.origin(), Class::Approximated, reason);
        }
        if first.levels.last("ssl_verify_depth").is_none() {
            context.note_default(
                ca.place,
                "ssl_verify_depth 1",
                "proxies also accept longer chains of this CA",
            );
        }
    } else {
        for statement in verifying.iter().flat_map(|server| settings(server)).flatten() {
            let reason = "a listener has one CA for clients, but the servers of this address have different ones";
            context.explain(statement, Class::LeftOut, reason);
        }
    }
    for server in servers {
        server.certificate_test = requires(server).inspect(|switch| _ = switch.take(1));
    }
}

/// Applies the settings for TLS with the server `host`. `module` is `proxy` or `grpc`.
pub fn originate(
    context: &mut Context<'_>,
    levels: &Levels<'_>,
    module: &str,
    host: &str,
    pool: &mut Pool,
) {
    let setting = |name: &str| levels.last(&format!("{module}_ssl_{name}"));
    let crl = setting("crl").map(|statement| statement.take(1));
    let ca = levels.is_on(&format!("{module}_ssl_verify")).then(|| {
        match setting("trusted_certificate") {
            Some(statement) => context.authority(&statement.origin(), statement.take(1), crl),
            None => context.authority(&pool.origin, SYSTEM_CA, crl),
        }
    });
    let sends_name = levels.is_on(&format!("{module}_ssl_server_name"));
    let name = setting("name").map_or(host, |statement| statement.take(1));
    let name = (sends_name || ca.is_some()).then_some(name);
    pool.use_tls(context, ca, name);
    let group = &mut pool.connection;
    group.backend_tls_version =
        setting("protocols").and_then(|protocols| version(context, protocols));
    let files = setting("certificate").zip(setting("certificate_key"));
    if let Some((chain, key)) =
        files.filter(|(chain, _)| !chain.word(1).is_empty() && !chain.word(1).contains('$'))
    {
        group.backend_certificate =
            Some(context.client_certificate(&chain.origin(), chain.take(1), key.take(1)));
    }
}
