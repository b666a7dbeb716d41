//! Translates the directives of nginx's `http` blocks that change headers.

use holdfast_schema::config::{HttpOptions, RequestOptions, Template, Variable, split_header};

use super::directives::Levels;
use crate::Class;
use crate::context::Context;
use crate::model::{COOKIE_REASON, CREDENTIAL_REASON, FORGEABLE_REASON, HEADER_REASON, Host};
use crate::routing::{Edit, Outcome};
use crate::statement::Statement;
use crate::values::split_port;

/// Translates `add_header` into edits of response headers. `forwards` is true if the responses come from backends.
pub fn added_headers(context: &mut Context<'_>, levels: &Levels<'_>, forwards: bool) -> Vec<Edit> {
    let mut edits: Vec<Edit> = Vec::new();
    for statement in levels.all("add_header") {
        let name = statement.word(1);
        let edit = levels
            .template(statement.word(2), &[])
            .and_then(|value| Edit::new(true, name, Some(&value)));
        match edit {
            Some(_) if forwards && name.eq_ignore_ascii_case("set-cookie") => {
                context.explain(statement, Class::LeftOut, COOKIE_REASON)
            }
            Some(_) if edits.iter().any(|other| other.name.eq_ignore_ascii_case(name)) => {
                context.explain(
                    statement,
                    Class::LeftOut,
                    "only the first value of a header is imported",
                );
            }
            Some(edit) => {
                let reason =
                    "is set for every status, and replaces the server's header of this name";
                context.explain(statement, Class::Approximated, reason);
                edits.push(edit);
            }
            None => context.explain(statement, Class::LeftOut, HEADER_REASON),
        }
    }
    edits
}

/// Returns the header edits for requests that nginx passes to the upstream `authority`. `module` is `proxy` or `grpc`.
/// An untranslatable statement that sets `Host` is added to `closed_by`, because ignoring it would let clients choose
/// the virtual host.
pub fn proxy_headers<'s>(
    context: &mut Context<'_>,
    levels: &Levels<'s>,
    module: &str,
    authority: &str,
    login: &RequestOptions,
    closed_by: &mut Vec<&'s Statement>,
) -> Vec<Edit> {
    let statements = levels.all(&format!("{module}_set_header"));
    let sets_host =
        statements.iter().any(|statement| statement.word(1).eq_ignore_ascii_case("host"));
    let mut edits =
        Vec::from_iter(Edit::new(false, "Host", Some(authority)).filter(|_| !sets_host));
    let mut identities =
        Vec::from_iter(login.basic_auth.as_ref().map(|_| ("remote_user", "{user}")));
    if super::tls::verification(levels).is_some() {
        identities.push(("ssl_client_s_dn", "{certificate-subject}"));
    }
    for statement in statements {
        let (name, value) = (statement.word(1), statement.word(2));
        if login.forward_auth_headers.iter().any(|copied| copied == name) {
            statement.take_all();
            continue;
        }
        let not_needed = match (name.to_ascii_lowercase().as_str(), value) {
            // `$host` lacks the port, which clients send unless it is the scheme's default.
            ("host", "$host") if !levels.has_default_port() => None,
            ("host", "$host") => {
                let reason = "proxies keep the client's Host, including a port that the client adds; `Host: {host}` in \
                              `set-request-headers` removes it";
                context.explain(statement, Class::Approximated, reason);
                continue;
            }
            ("host", _) if matches!(split_port(value).0, "$host" | "$http_host") => {
                Some("proxies keep the client's Host")
            }
            ("connection" | "upgrade", _) => {
                Some("proxies manage connections and WebSockets by themselves")
            }
            ("x-forwarded-for", "$proxy_add_x_forwarded_for" | "$remote_addr")
            | ("x-forwarded-proto", "$scheme")
            | ("x-forwarded-host", "$host" | "$http_host") => {
                Some("proxies always set this header")
            }
            (name, _) if repeats_client(name, value) => Some("proxies pass on the client's header"),
            _ => None,
        };
        if let Some(reason) = not_needed {
            context.explain(statement, Class::NotNeeded, reason);
            continue;
        }
        let value = levels.template(&value.replace("$proxy_host", authority), &identities);
        let exact =
            value.and_then(|value| Edit::new(false, name, Some(&*value).filter(|v| !v.is_empty())));
        let removal = Edit::new(false, name, None);
        match (&exact, &removal) {
            (Some(edit), _)
                if edit.value.is_some() && name.eq_ignore_ascii_case("authorization") =>
            {
                context.explain(statement, Class::Approximated, CREDENTIAL_REASON)
            }
            (Some(_), _) if edits.iter().any(|other| other.name.eq_ignore_ascii_case(name)) => {
                context.explain(
                    statement,
                    Class::Approximated,
                    "replaces the earlier value, whereas nginx sends both",
                )
            }
            (Some(_), _) => statement.take_first(3),
            (None, Some(_)) => context.explain(statement, Class::LeftOut, FORGEABLE_REASON),
            (None, None) => context.explain(statement, Class::LeftOut, HEADER_REASON),
        }
        if exact.is_none() && name.eq_ignore_ascii_case("host") {
            closed_by.push(statement);
        }
        edits.extend(exact.or(removal));
    }
    let hidden = levels.all(&format!("{module}_hide_header"));
    edits.extend(
        hidden
            .iter()
            .filter_map(|statement| statement.value(1, |name| Edit::new(true, name, None))),
    );
    edits
}

/// Removes the request headers that would hold the subject of a client's certificate. Use this for a listener that
/// receives no client certificates.
pub fn remove_subjects(outcome: &mut Outcome<'_>) {
    let removal = |line: &String| {
        let (name, value) = split_header(line)?;
        Template::parse(value).ok()?.variables().find(|v| *v == Variable::CertificateSubject)?;
        Edit::new(false, name, None)
    };
    let removals = Vec::from_iter(outcome.rule.set_request_headers.iter().filter_map(removal));
    for edit in removals.iter() {
        outcome.edit(edit);
    }
}

/// Whether a directive merely passes on the client's own header, as proxies do anyway. `name` is in lower case.
fn repeats_client(name: &str, value: &str) -> bool {
    let variable = name.replace('-', "_");
    !HttpOptions::is_forwarding_header(&HttpOptions::canonical_header(name))
        && (value.eq_ignore_ascii_case(&format!("$http_{variable}"))
            || (name, value) == ("content-type", "$content_type"))
}

/// Decides whether to keep the client's `Host` for the names in `server_name`. nginx itself would replace `Host` with
/// the upstream's name.
///
/// A backend builds its redirects from the `Host` that it receives. nginx corrects these redirects by default, but a
/// Holdfast rule without `rewrite` does not, so replacing `Host` would redirect clients to the upstream's name.
/// If `server_name` does not list the client's `Host`, the upstream's name still replaces it. Otherwise clients could
/// select any virtual host on the backend.
pub fn keeps_named_hosts(
    context: &mut Context<'_>,
    levels: &Levels<'_>,
    pass: &Statement,
    authority: &str,
    edits: &[Edit],
) -> bool {
    let is_replaced = |edit: &Edit| {
        edit.name.eq_ignore_ascii_case("host") && edit.value.as_deref() == Some(authority)
    };
    if pass.keyword() != "proxy_pass"
        || !edits.iter().any(is_replaced)
        || levels.last("proxy_redirect").is_some_and(|statement| statement.word(1) == "off")
    {
        return false;
    }
    // Always replace `Host` if the upstream has a fully qualified name, because the upstream may be another site that
    // expects its own name.
    let is_foreign =
        matches!(Host::parse(split_port(authority).0), Host::Name(name) if name.contains('.'));
    let keeps = levels.has_exact_name && !is_foreign;
    let (class, result) = if keeps {
        (Class::Approximated, "so the servers receive the client's Host if `server_name` lists it")
    } else {
        (
            Class::LeftOut,
            "so clients may be redirected to this name; remove `Host` from `set-request-headers` if the servers \
         accept the client's",
        )
    };
    context.note(
        &pass.origin(),
        class,
        format!("proxies do not rewrite redirects (`proxy_redirect`), {result}"),
    );
    keeps
}
