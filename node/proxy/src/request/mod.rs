//! Handles one request, whatever its HTTP version: validates it, finds its rule, and produces the response.

mod admit;
mod download;
mod exchange;
mod explain;
mod failure;
mod forward;
mod forward_auth;
mod gzip;
mod headers;
mod local;
mod retry;
mod upgrade;
mod upload;
mod validate;

use std::rc::Rc;
use std::sync::Arc;

use http::request::Parts;
use http::{HeaderValue, Request, Response, StatusCode};
use hyper::body::Body;

pub(crate) use self::download::Download;
pub(crate) use self::exchange::{Exchange, Summary};
pub(crate) use self::explain::explain;
pub(crate) use self::failure::{Abort, Failure};
pub(crate) use self::headers::{address, has_token, is_grpc};
pub(crate) use self::upload::Upload;
use self::validate::Valid;
use crate::connection::{Client, Head};
use crate::inbound::Inbound;
use crate::routing::{Action, Listener, Origin, Rule, RuleIndex, Subject};

/// Begins a request, and returns its exchange and the future of its response.
pub(crate) fn handle(
    client: &Rc<Client>,
    request: Request<Inbound>,
    head: Head,
) -> (Rc<Exchange>, impl Future<Output = Response<Download>> + use<>) {
    let (mut parts, body) = request.into_parts();
    let listener = client.listener();
    let mut origin = client.origin();
    if let Some(trust) = listener.as_ref().and_then(|listener| listener.trust.as_ref()) {
        trust.resolve(&mut origin, &parts.headers);
    }
    let header_bytes = validate::header_bytes(&parts);
    let routed = listener.as_deref().ok_or(Failure::ListenerRemoved).and_then(|listener| {
        let valid =
            validate::request(&parts, head, header_bytes, body.is_end_stream(), client.front)?;
        let index = route(client, &origin, listener, &parts, &valid)?;
        Ok((valid, index))
    });
    let index = routed.as_ref().map_or(RuleIndex::DEFAULT, |(_, index)| *index);
    let report = listener.as_ref().map_or(&client.report, |listener| &listener.rule(index).report);
    let summary = report.log.as_ref().map(|_| Summary::of_request(&parts));
    let exchange = Exchange::begin(client, origin, report, summary, header_bytes);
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
        let mut response = result.unwrap_or_else(|failure| {
            local::error(
                failure,
                rule,
                &parts,
                routed.as_ref().ok().map(|(valid, _)| valid),
                &exchange,
            )
        });
        for (name, value) in exchange.response_fields.take() {
            response.headers_mut().append(name, value);
        }
        exchange.answer(response.status().as_u16());
        response
    };
    (record, response)
}

/// Checks that the connection may carry the request, and finds the rule.
fn route(
    client: &Client,
    origin: &Origin,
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
    listener
        .find_rule(&Subject::new(valid.host_name(), origin.client.ip(), Some(parts)))
        .ok_or(Failure::AmbiguousPath)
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
        return Ok(local::response(
            StatusCode::OK,
            content_type,
            answer.to_owned().into(),
            parts,
            exchange,
        ));
    }
    if let Some(restrictions) = &rule.restrictions {
        admit::check_limits(restrictions, &parts.headers, exchange)?;
        // The checks are boxed, so that they do not enlarge the future of every request.
        if let Some(auth) = &restrictions.basic {
            Box::pin(admit::check_password(auth, &parts.headers, exchange)).await?;
        }
        if let Some(auth) = &restrictions.forward
            && let Some(mut refusal) =
                Box::pin(forward_auth::check(auth, listener, rule, parts, valid, exchange)).await?
        {
            rule.response_edits.apply(refusal.headers_mut(), valid.variables(&exchange.origin));
            return Ok(refusal);
        }
    }
    let mut response = match &rule.action {
        Action::Forward(target) => {
            return forward::forward(listener, rule, target, parts, valid, exchange).await;
        }
        Action::NotFound => return Err(Failure::NotFound),
        Action::Respond { status, content_type, body } => {
            let page = rule.error_page(*status).filter(|_| body.is_empty());
            let (content_type, body) = page.unwrap_or_else(|| (content_type.clone(), body.clone()));
            local::response(*status, content_type, body, parts, exchange)
        }
        Action::Redirect(redirect) => local::redirect(redirect, parts, valid, exchange)?,
    };
    rule.response_edits.apply(response.headers_mut(), valid.variables(&exchange.origin));
    Ok(response)
}
