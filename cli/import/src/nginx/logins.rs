//! Translates `auth_basic` and `auth_request`.

use holdfast_schema::config::{GroupSpec, RuleSpec};

use super::directives::Levels;
use super::locations::Reader;
use super::variables;
use crate::context::Context;
use crate::model::pool_label;
use crate::routing::is_valid;
use crate::statement::{Statement, is_one_of};
use crate::{Class, Error};

/// The headers that need no translation in an authentication subrequest, each with its value in nginx syntax. Either
/// Holdfast's proxies send them too, or the authentication server does not need them.
const SENT: [(&str, &str); 7] = [
    ("host x-forwarded-host", "$host $http_host"),
    ("x-real-ip x-forwarded-for", "$remote_addr $proxy_add_x_forwarded_for"),
    ("x-forwarded-proto x-scheme", "$scheme"),
    ("x-original-uri x-forwarded-uri", "$request_uri"),
    ("x-original-url", "$scheme://$http_host$request_uri $scheme://$host$request_uri"),
    ("x-original-method x-forwarded-method", "$request_method"),
    ("content-length connection upgrade", "*"),
];

/// Adds a location's authentication to `rule`. The translated directives are removed from `closed_by`, the list of
/// untranslated directives that may refuse requests.
pub fn read<'s>(
    context: &mut Context<'_>,
    reader: &mut Reader<'_, 's>,
    levels: &Levels<'s>,
    rule: &mut RuleSpec,
    closed_by: &mut Vec<&'s Statement>,
) -> Result<(), Error> {
    for keyword in ["auth_basic", "auth_request"] {
        let Some(statement) = levels.last(keyword).filter(|s| s.word(1) != "off") else { continue };
        let mut extended = rule.clone();
        let is_translated = match keyword {
            _ if statement.word(1).contains('$') => false,
            "auth_basic" => basic(context, levels, statement, &mut extended).is_some(),
            _ => forward(context, reader, levels, statement, &mut extended)?,
        };
        if is_translated && is_valid(&extended) {
            *rule = extended;
            statement.take(1);
            closed_by.retain(|restriction| restriction.keyword() != keyword);
        }
    }
    Ok(())
}

fn basic(
    context: &mut Context<'_>,
    levels: &Levels<'_>,
    statement: &Statement,
    rule: &mut RuleSpec,
) -> Option<()> {
    let users = levels.last("auth_basic_user_file")?;
    let file = users.value(1, |file| Some(file).filter(|file| !file.contains('$')))?;
    let name = context.proxy_file(&users.origin(), file, "", &format!("copy {file}"));
    rule.request.basic_auth = Some(name);
    rule.request.basic_auth_realm = Some(statement.word(1).to_owned());
    Some(())
}

fn forward<'s>(
    context: &mut Context<'_>,
    Reader { scope, model, .. }: &mut Reader<'_, 's>,
    levels: &Levels<'s>,
    statement: &Statement,
    rule: &mut RuleSpec,
) -> Result<bool, Error> {
    let Some((pass, authority, path)) = subrequest(levels, statement.word(1)) else {
        return Ok(false);
    };
    let Some(upstream) = scope.target(context, pass, &authority, 80, model) else {
        return Ok(false);
    };
    let pool = scope.variant(context, upstream.pool, GroupSpec::default(), model)?;
    let request = &mut rule.request;
    (request.forward_auth, request.forward_auth_path) = (Some(pool_label(pool)), Some(path));
    let assignments = levels.all("auth_request_set");
    for header in levels.all("proxy_set_header") {
        context.spend(header.place, assignments.len() / 8)?;
        let source = format!("$upstream_http_{}", header.word(1).replace('-', "_"));
        let assignment = assignments.iter().rfind(|set| set.word(1) == header.word(2));
        if let Some(set) = assignment.filter(|set| set.word(2).eq_ignore_ascii_case(&source)) {
            set.take_all();
            request.forward_auth_headers.push(header.word(1).to_owned());
        }
    }
    request.forward_auth_login = levels.all("error_page").into_iter().find_map(|page| {
        let (["401", url] | ["401", "=302", url]) = Vec::from_iter(page.words_from(1))[..] else {
            return None;
        };
        let target = levels.redirect(302, url).filter(|_| !url.starts_with('/'))?.redirect;
        page.take_all();
        target
    });
    let reason = "clients receive the refusals and the cookies of the authentication server, which also receives the headers that the location sets";
    context.note(&statement.origin(), Class::Approximated, reason);
    Ok(true)
}

/// Returns the `proxy_pass` that handles an authentication subrequest, with its server and path. Returns `None` if
/// Holdfast's proxies would not send the same subrequest as nginx.
fn subrequest<'s>(levels: &Levels<'s>, uri: &str) -> Option<(&'s Statement, String, String)> {
    let (block, inner) = levels.location(uri)?;
    let pass = block.last("proxy_pass")?;
    let url = variables::resolve(&inner, pass.word(1)).unwrap_or_else(|| pass.word(1).to_owned());
    let rest =
        url.strip_prefix("http://").filter(|r| !r.contains('$') && !r.starts_with("unix:"))?;
    let (authority, path) = rest.find('/').map_or((rest, uri), |at| rest.split_at(at));
    let headers = inner.all("proxy_set_header");
    let is_sent = |header: &&Statement| {
        let name = header.word(1).to_ascii_lowercase();
        SENT.iter().any(|sent| is_one_of(&name, sent.0) && is_one_of(header.word(2), sent.1))
    };
    // `auth_*` directives are harmless in this location, because nginx does not authenticate subrequests.
    let is_harmless =
        |s: &&Statement| is_one_of(s.keyword(), "internal proxy_pass_request_body auth_*");
    // Require that nginx forwards the client's `Host`, because Holdfast's proxies always do. Otherwise the import would
    // newly let clients choose the authentication server's virtual host, possibly one that approves every request.
    let passes_host = headers.iter().any(|header| header.word(1).eq_ignore_ascii_case("host"));
    (passes_host
        && inner.lost_real_ip.is_none()
        && headers.iter().all(is_sent)
        && inner.restrictions.iter().all(is_harmless)
        && block.last("if return rewrite try_files location limit_except").is_none())
    .then(|| (pass, authority.to_owned(), path.to_owned()))
}

/// Whether `auth_request PATH` occurs in `statements`, including their nested blocks.
pub fn is_requested(statements: &[Statement], path: &str) -> bool {
    let names = |s: &Statement| (s.keyword(), s.word(1)) == ("auth_request", path);
    statements.iter().any(|statement| names(statement) || is_requested(&statement.children, path))
}
