//! Requests the approval of an authentication server.
//!
//! The server receives the client's headers and those that the proxy owns. The headers that describe the request show
//! it before any rewrite or edit. Paths with `%2F` or `;` are passed as they are, because applications use them. A
//! `public` rule exempts a path only if it matches every reading of that path.
//!
//! If `forward-auth-headers` names `Authorization` or `Cookie`, the server still receives the client's value of that
//! header. The proxy removes the value after the approval.

use std::rc::Rc;

use holdfast_schema::config::Variable;
use http::header::SET_COOKIE;
use http::{HeaderValue, Method, Request, Response, StatusCode};
use http_body_util::{BodyExt, Limited};
use tokio::time::{Instant, timeout};

use super::forward::{Reply, address_to};
use super::{CleanRequest, Download, Exchange, Failure, headers, local, retry};
use crate::inbound::Inbound;
use crate::limits::{APPROVAL_BODY_TIME, APPROVAL_TIME, REPLAY_BYTES};
use crate::metrics::BackendFailure;
use crate::routing::{ForwardAuth, Listener, Presented, Rule, canonical, needs_resolution};

/// Returns the response for the client if the server refuses the request.
pub(super) async fn check(
    auth: &ForwardAuth,
    listener: &Listener,
    rule: &Rule,
    request: &CleanRequest,
    exchange: &Rc<Exchange>,
) -> Result<Option<Response<Download>>, Failure> {
    if needs_resolution(request.head().uri.path()) {
        return Err(Failure::AmbiguousPath);
    }
    // Set the client's body aside, so that the subrequest, which uses the same exchange, does not consume it.
    let body = exchange.source.take();
    exchange.source.borrow_mut().attach(Inbound::Empty);
    let reply = send(auth, listener, rule, request, exchange).await;
    exchange.source.replace(body);
    let reply = reply.map_err(|failure| {
        exchange.explain(format!("group {}: {}", auth.group, failure.label()));
        Failure::AuthUnavailable
    });
    let Reply { head, body, link, lease, reusable, .. } = reply?;
    if head.status.as_u16() >= 500 {
        lease.failed(BackendFailure::Response, "the authentication server sent a 5xx status");
        exchange.explain(format!("group {}: status {}", auth.group, head.status.as_u16()));
        return Err(Failure::AuthUnavailable);
    }
    let login = auth.login.as_ref().filter(|_| head.status == StatusCode::UNAUTHORIZED);
    if !head.status.is_success() {
        exchange.fail(Failure::Unauthenticated);
        if login.is_none() {
            exchange.hold(lease);
            let body = match request.head().method {
                Method::HEAD => Download::fixed(Default::default(), exchange.clone()),
                _ => Download::from_backend(body, link, reusable, None, exchange.clone()),
            };
            return Ok(Some(Response::from_parts(head, body)));
        }
    }
    // Read the body only so that the connection can be reused.
    if reusable
        && matches!(
            timeout(APPROVAL_BODY_TIME, Limited::new(body, REPLAY_BYTES).collect()).await,
            Ok(Ok(_))
        )
    {
        exchange.client.pool().release(link, Instant::now());
    }
    for cookie in head.headers.get_all(SET_COOKIE) {
        exchange.add_response_field(SET_COOKIE, cookie.clone());
    }
    if let Some(login) = login {
        return local::redirect(login, request, exchange).map(Some);
    }
    let copied = head.headers.iter().filter(|(name, _)| auth.copied.contains(name));
    exchange.approve(copied.map(|(name, value)| (name.clone(), value.clone())).collect());
    Ok(None)
}

async fn send(
    auth: &ForwardAuth,
    listener: &Listener,
    rule: &Rule,
    original: &CleanRequest,
    exchange: &Rc<Exchange>,
) -> Result<Reply, Failure> {
    let (valid, method) = (original.valid(), original.head().method.as_str());
    let (client, variables) = (&exchange.client, valid.variables(&exchange.origin));
    let (mut request, ()) = Request::new(()).into_parts();
    (request.uri, request.headers) = (auth.path.clone(), original.end_to_end_fields());
    let fields = &mut request.headers;
    headers::join_cookies(fields);
    // Remove the fields that would mislead the authentication server. For example, it would wait for a body that
    // `Content-Length` announces, and could answer a conditional request with status 304.
    let starts = ["content-", "if-", "range", "trailer", "x-original", "x-auth-request-redirect"];
    headers::remove_where(fields, |name| {
        let name = canonical(name);
        starts.iter().any(|start| name.starts_with(start))
    });
    auth.edits.remove_edited(fields);
    auth.edits.apply(fields, variables);
    headers::describe_client(fields, valid, &exchange.origin, exchange.forwarded_for());
    let target = variables.path_and_query();
    for (name, value) in [
        ("x-forwarded-method", method),
        ("x-original-method", method),
        ("x-forwarded-uri", &target),
        ("x-original-uri", &target),
        ("x-original-url", &variables.get(Variable::Url)),
        ("x-real-ip", &variables.get(Variable::Client)),
    ] {
        fields.insert(
            name,
            HeaderValue::from_bytes(value.as_bytes()).map_err(|_| Failure::BadTarget)?,
        );
    }
    if headers::authenticates_connection(fields) {
        client.make_private();
    }
    let selection = auth.target.select(
        listener,
        exchange.origin.client,
        &Presented::default(),
        &client.bound_backends(),
    );
    let mut selection = selection.ok_or(Failure::NoBackend)?;
    let mut valid = valid.clone();
    (valid.upgrade, valid.awaits_continue) = (None, false);
    address_to(selection.group, &mut request, &valid, client.is_private())?;
    let (time, mut may_repeat) = (APPROVAL_TIME.min(rule.response_timeout), true);
    loop {
        match retry::send(listener, rule, &mut selection, &request, &valid, exchange, time).await {
            Err(Failure::BackendTimeout)
                if selection.lease().is_ok() && std::mem::take(&mut may_repeat) =>
            {
                rule.report.listener.retried()
            }
            sent => return Reply::accept(sent?, &request, &valid, exchange),
        }
    }
}
