//! Handles one request, whatever its HTTP version: validates it, finds its rule, and produces the response.

mod download;
mod exchange;
mod failure;
mod forward;
mod gzip;
mod headers;
mod retry;
mod upgrade;
mod upload;
mod validate;

use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use http::header::{CONTENT_LENGTH, CONTENT_TYPE, LOCATION};
use http::request::Parts;
use http::{HeaderValue, Method, Request, Response, StatusCode};
use hyper::body::Body;

pub(crate) use self::download::Download;
pub(crate) use self::exchange::{Exchange, Summary};
pub(crate) use self::failure::{Abort, Failure};
pub(crate) use self::headers::{has_token, is_grpc};
pub(crate) use self::upload::Upload;
use self::validate::Valid;
use crate::connection::{Client, Head};
use crate::inbound::Inbound;
use crate::routing::{Action, Listener, Rule, RuleIndex};

const TEXT: HeaderValue = HeaderValue::from_static("text/plain; charset=utf-8");

/// Begins a request, and returns its exchange and the future of its response.
pub(crate) fn handle(
    client: &Rc<Client>,
    request: Request<Inbound>,
    head: Head,
) -> (Rc<Exchange>, impl Future<Output = Response<Download>> + use<>) {
    let (mut parts, body) = request.into_parts();
    let listener = client.listener();
    let header_bytes = validate::header_bytes(&parts);
    let routed = listener.as_deref().ok_or(Failure::ListenerRemoved).and_then(|listener| {
        let valid =
            validate::request(&parts, head, header_bytes, body.is_end_stream(), client.front)?;
        let index = route(client, listener, &parts, &valid)?;
        Ok((valid, index))
    });
    let index = routed.as_ref().map_or(RuleIndex::DEFAULT, |(_, index)| *index);
    let report = listener.as_ref().map_or(&client.report, |listener| &listener.rule(index).report);
    let summary = report.log.as_ref().map(|_| Summary::of_request(&parts));
    let exchange = Exchange::begin(client, report, summary, header_bytes);
    exchange.source.borrow_mut().attach(body);
    if let Some(listener) = &listener {
        exchange.idle_timeout.set(listener.rule(index).idle_timeout);
    }
    let routed = exchange.check_limit().and(routed);

    let record = exchange.clone();
    let response = async move {
        let rule = listener.as_ref().map(|listener| listener.rule(index));
        let result = match (&routed, listener.as_ref().zip(rule)) {
            (Ok((valid, _)), Some((listener, rule))) => {
                act(listener, rule, &mut parts, valid, &exchange).await
            }
            (Ok(_), None) => Err(Failure::ListenerRemoved),
            (Err(failure), _) => Err(*failure),
        };
        let response = result.unwrap_or_else(|failure| {
            exchange.fail(failure);
            let body = Bytes::from_static(failure.message().as_bytes());
            let mut response = local(failure.status(), TEXT, body, &parts, &exchange);
            rule.inspect(|rule| rule.response_edits.apply(response.headers_mut()));
            response
        });
        exchange.answer(response.status().as_u16());
        response
    };
    (record, response)
}

/// Checks that the connection may carry the request, and finds the rule.
fn route(
    client: &Client,
    listener: &Listener,
    parts: &Parts,
    valid: &Valid,
) -> Result<RuleIndex, Failure> {
    if client.excess {
        return Err(Failure::TooManyConnections);
    }
    if client.has_exceeded_reset_rate() {
        return Err(Failure::TooManyResets);
    }
    if let Some(session) = &client.tls {
        let tls = listener.tls.as_ref().ok_or(Failure::HandshakeOutdated)?;
        if tls.client_policy() != session.policy {
            return Err(Failure::HandshakeOutdated);
        }
        if tls.is_misdirected(session.policy, session.server_name.as_deref(), valid.host_name()) {
            return Err(Failure::Misdirected);
        }
    }
    let path = parts.uri.path();
    if listener.challenge(path).is_some() {
        return Ok(RuleIndex::DEFAULT);
    }
    listener.find_rule(valid.host_name(), path).ok_or(Failure::AmbiguousPath)
}

async fn act(
    listener: &Arc<Listener>,
    rule: &Rule,
    parts: &mut Parts,
    valid: &Valid,
    exchange: &Rc<Exchange>,
) -> Result<Response<Download>, Failure> {
    if let Some(answer) = listener.challenge(parts.uri.path()) {
        let content_type = HeaderValue::from_static("application/octet-stream");
        return Ok(local(StatusCode::OK, content_type, answer.to_owned().into(), parts, exchange));
    }
    let mut response = match &rule.action {
        Action::Forward(target) => {
            return forward::forward(listener, rule, target, parts, valid, exchange).await;
        }
        Action::NotFound => return Err(Failure::NotFound),
        Action::Respond { status, content_type, body } => {
            local(*status, content_type.clone(), body.clone(), parts, exchange)
        }
        Action::Redirect(redirect) => {
            let location =
                redirect.location(valid.host_name(), &parts.uri).ok_or(Failure::BadTarget)?;
            let mut response =
                local(redirect.status(&parts.method), TEXT, Bytes::new(), parts, exchange);
            response.headers_mut().insert(LOCATION, location);
            response
        }
    };
    rule.response_edits.apply(response.headers_mut());
    Ok(response)
}

/// Builds a response that the proxy generates itself.
fn local(
    status: StatusCode,
    content_type: HeaderValue,
    body: Bytes,
    request: &Parts,
    exchange: &Rc<Exchange>,
) -> Response<Download> {
    let has_content = !matches!(status, StatusCode::NO_CONTENT | StatusCode::NOT_MODIFIED);
    let length = body.len();
    let sent = if has_content && request.method != Method::HEAD { body } else { Bytes::new() };
    let mut response = Response::new(Download::fixed(sent, exchange.clone()));
    *response.status_mut() = status;
    if has_content {
        response.headers_mut().insert(CONTENT_LENGTH, length.into());
        if length > 0 {
            response.headers_mut().insert(CONTENT_TYPE, content_type);
        }
    }
    response
}
