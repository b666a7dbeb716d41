//! Validates and authenticates a browser's request, and dispatches it.
//!
//! The download of a cluster file with secrets is refused while no director has contact with a leader. For a role that
//! may not read secrets, the file's first line states that it is incomplete.

use std::cell::Cell;
use std::net::IpAddr;
use std::time::Duration;

use bytes::Bytes;
use holdfast_admin::ConfigDocument;
use holdfast_schema::config::REDACTED;
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Incoming;
use hyper::header::{self, HeaderValue};
use hyper::http::request::Parts;
use hyper::{Method, Request, StatusCode};
use maud::{Html, ToHtml};

use super::html::layout;
use super::logins::identify;
use super::problem::Problem;
use super::visit::{Parameters, Visit};
use super::{Console, changes, pages};

type Response = hyper::Response<Full<Bytes>>;

/// The header that carries the login's key. A request without this header can fetch only the empty HTML document and
/// the static files.
const KEY_HEADER: &str = "x-console-key";

/// Marks a request that only refreshes a page, and can therefore wait for new data.
const REFRESH_HEADER: &str = "x-console-refresh";

const MAX_LOGIN_BYTES: usize = 16 << 10;
const MAX_FORM_BYTES: usize = holdfast_schema::config::limits::REQUEST_BYTES;
const BODY_TIMEOUT: Duration = Duration::from_secs(20);

const HEADERS: [(&str, &str); 7] = [
    // The browser's script uses this header to tell the console's responses from those of a reverse proxy.
    ("x-console", "1"),
    (
        "content-security-policy",
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
         form-action 'none'; base-uri 'none'; frame-ancestors 'none'",
    ),
    ("x-content-type-options", "nosniff"),
    ("referrer-policy", "same-origin"),
    ("cross-origin-opener-policy", "same-origin"),
    ("cross-origin-resource-policy", "same-origin"),
    ("cache-control", "no-store"),
];

macro_rules! assets {
    ($($file:literal $kind:literal,)*) => {
        [$((concat!("/assets/", $file), $kind, include_str!(concat!("assets/", $file)))),*]
    };
}

/// The path, media type and content of each static file.
const ASSETS: [(&str, &str, &str); 9] = assets![
    "base.css" "text/css",
    "components.css" "text/css",
    "graphs.css" "text/css",
    "icon.svg" "image/svg+xml",
    "drafts.js" "text/javascript",
    "forms.js" "text/javascript",
    "main.js" "text/javascript",
    "merge.js" "text/javascript",
    "theme.js" "text/javascript",
];

/// Sets `authenticated` if the request belongs to a login.
pub async fn respond(
    console: &Console,
    peer: IpAddr,
    authenticated: &Cell<bool>,
    request: Request<Incoming>,
) -> Response {
    let mut response = dispatch(console, peer, authenticated, request).await;
    for (name, value) in HEADERS {
        response.headers_mut().insert(name, HeaderValue::from_static(value));
    }
    response
}

async fn dispatch(
    console: &Console,
    peer: IpAddr,
    authenticated: &Cell<bool>,
    request: Request<Incoming>,
) -> Response {
    let (head, body) = request.into_parts();
    let (path, host) =
        (console.site.local_path(head.uri.path()), text_of(&head, "host").unwrap_or_default());
    if !console.site.serves(host) {
        let text = "The console is not served under this name. Use the address that `holdfast console` printed.\n";
        return content(StatusCode::MISDIRECTED_REQUEST, "text/plain", text);
    }
    let is_post = head.method == Method::POST;
    if !is_post && head.method != Method::GET && head.method != Method::HEAD {
        return content(StatusCode::METHOD_NOT_ALLOWED, "text/plain", "Use GET or POST.\n");
    }
    if text_of(&head, "origin").map_or(is_post, |origin| origin != console.site.origin(host)) {
        return content(
            StatusCode::FORBIDDEN,
            "text/plain",
            "The request does not come from the console's pages.\n",
        );
    }
    if is_post && path == "/login" {
        let forwarded = head
            .headers
            .get_all("x-forwarded-for")
            .iter()
            .next_back()
            .filter(|_| console.site.proxies.contains(&peer));
        let member =
            forwarded.and_then(|list| list.to_str().ok()?.rsplit(',').next()?.trim().parse().ok());
        return match log_in(console, member.unwrap_or(peer), body).await {
            Ok([cookie, key]) => with_cookie(
                content(StatusCode::OK, "text/plain", key),
                &console.site.cookie(&cookie),
            ),
            Err(problem) => login_page(console, Some(&problem)),
        };
    }
    let key = text_of(&head, KEY_HEADER);
    if key.is_none() && !is_post {
        return match ASSETS.iter().find(|(name, ..)| *name == path) {
            Some((_, kind, text)) => content(StatusCode::OK, kind, *text),
            None => markup(console, StatusCode::OK, layout::document()),
        };
    }
    let prefix = console.site.cookie_name() + "=";
    let cookies = text_of(&head, "cookie").unwrap_or_default().split(';');
    let mut cookies = cookies.filter_map(|cookie| cookie.trim().strip_prefix(&prefix));
    let Some(login) = cookies.find_map(|cookie| console.logins.find(cookie, key?)) else {
        return login_page(console, None);
    };
    authenticated.set(true);
    if is_post && path == "/logout" {
        console.logins.remove(&login);
        return with_cookie(login_page(console, None), &console.site.cookie(""));
    }
    let mut parameters = Parameters::default();
    parameters.extend(head.uri.query().unwrap_or_default().as_bytes());
    if is_post {
        match read(body, MAX_FORM_BYTES).await {
            Ok(form) => parameters.extend(&form),
            Err(problem) => {
                return markup(console, StatusCode::PAYLOAD_TOO_LARGE, problem.to_html());
            }
        }
    }
    if head.headers.contains_key(REFRESH_HEADER) {
        login.monitor.next_status().await;
    }
    let verified = login.verify().await;
    let visit = Visit::new(login, path, parameters).await;
    let result = match (verified, is_post) {
        (Err(problem), _) => Err(problem),
        (_, false) if path == "/cluster.toml" => {
            return match cluster_file(&visit).await {
                Ok(file) => content(StatusCode::OK, "application/toml", file),
                Err(problem) => {
                    markup(console, StatusCode::UNPROCESSABLE_ENTITY, problem.to_html())
                }
            };
        }
        (_, true) => changes::post(&visit).await,
        (_, false) => pages::get(&visit).await,
    };
    match result {
        Ok(page) => markup(console, StatusCode::OK, page),
        Err(problem) if problem.ends_login() => {
            console.logins.remove(&visit.login);
            login_page(console, Some(&problem))
        }
        Err(problem) if is_post => {
            markup(console, StatusCode::UNPROCESSABLE_ENTITY, problem.to_html())
        }
        Err(problem) => markup(console, StatusCode::OK, pages::failed(&visit, &problem)),
    }
}

/// Creates a login from a team member's token, or from the one-time code in the login link. Returns the login's two
/// secrets: the cookie and the key.
async fn log_in(console: &Console, peer: IpAddr, body: Incoming) -> Result<[String; 2], Problem> {
    let mut form = Parameters::default();
    form.extend(&read(body, MAX_LOGIN_BYTES).await?);
    if console.site.is_team() {
        let client = console.client.with_token(form.text("token"), Some(peer))?;
        let identity = identify(&client).await?;
        // A request whose token is ignored has the rights of the admin socket.
        if identity.token.is_none() {
            return Err(Problem::new("invalid", "the director did not identify the token", ""));
        }
        return Ok(console.logins.add(client, identity));
    }
    if !console.logins.redeem(form.text("code")) {
        return Err(Problem::new(
            "invalid",
            "this link has already been used, or is incomplete",
            "",
        ));
    }
    console.note("A browser has used the link. For another browser, open this one:");
    // Ignore a failure to print, so that the login succeeds even if standard output has been closed.
    let _ = console.print_link();
    let identity = identify(&console.client).await?;
    Ok(console.logins.add(console.client.clone(), identity))
}

async fn read(body: Incoming, limit: usize) -> Result<Bytes, Problem> {
    match tokio::time::timeout(BODY_TIMEOUT, Limited::new(body, limit).collect()).await {
        Ok(Ok(body)) => Ok(body.to_bytes()),
        _ => Err(Problem::new(
            "invalid",
            format!("the form is incomplete, or larger than {} KiB", limit >> 10),
            "check its contents, and try again",
        )),
    }
}

fn text_of<'h>(head: &'h Parts, name: &str) -> Option<&'h str> {
    head.headers.get(name).map(|value| value.to_str().unwrap_or_default())
}

fn login_page(console: &Console, problem: Option<&Problem>) -> Response {
    // Omit the director's hint for a refused token, because the hint is written for API clients.
    let problem = problem.map(|problem| {
        if problem.ends_login() {
            Problem::new(problem.code, &problem.message, "")
        } else {
            problem.clone()
        }
    });
    markup(
        console,
        StatusCode::UNAUTHORIZED,
        layout::login(console.site.is_team(), problem.as_ref()),
    )
}

fn markup(console: &Console, status: StatusCode, markup: Html) -> Response {
    content(status, "text/html", console.site.with_prefix(markup.into_string()))
}

fn content(status: StatusCode, kind: &str, body: impl Into<Bytes>) -> Response {
    let mut response = Response::new(Full::new(body.into()));
    *response.status_mut() = status;
    let kind = HeaderValue::from_str(&format!("{kind}; charset=utf-8")).ok();
    response.headers_mut().extend(kind.map(|kind| (header::CONTENT_TYPE, kind)));
    response
}

fn with_cookie(mut response: Response, cookie: &str) -> Response {
    let cookie = HeaderValue::from_str(cookie).ok();
    response.headers_mut().extend(cookie.map(|cookie| (header::SET_COOKIE, cookie)));
    response
}

/// The configuration as a file. A director without a leader redacts the secrets for every role.
async fn cluster_file(visit: &Visit) -> Result<String, Problem> {
    let config: ConfigDocument = visit.get("/v1/config").await?;
    let file = config.spec.to_toml_at(config.revision);
    let role = visit.login.identity.role;
    if !file.contains(REDACTED) {
        Ok(file)
    } else if role.reads_secrets() {
        Err(Problem::new(
            "unavailable",
            "the configuration lacks its secrets, because no director has contact with a leader",
            "run `holdfast config show` on a director",
        ))
    } else {
        let role = role.name();
        Ok(format!("# This file is incomplete: the role {role} cannot read secrets.\n{file}"))
    }
}
