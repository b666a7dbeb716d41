//! Handles one request, whatever its HTTP version: cleans it, finds its rule, and produces the response.

mod admit;
mod buffer;
mod clean;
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
mod wait;

use std::rc::Rc;
use std::sync::Arc;

use http::{HeaderValue, Request, Response, StatusCode};
use hyper::body::Body;

use self::clean::CleanRequest;
pub(crate) use self::download::Download;
pub(crate) use self::exchange::{Exchange, Summary};
pub(crate) use self::explain::explain;
pub(crate) use self::failure::{Abort, Failure};
pub(crate) use self::headers::{address, has_token, is_grpc};
pub(crate) use self::upload::Upload;
pub(crate) use self::wait::Attempts;
use crate::connection::{Client, Head};
use crate::inbound::Inbound;
use crate::routing::{Action, Listener, Origin, Rule, RuleIndex};

/// Starts handling a request. Returns the request's `Exchange`, and a future that yields the response.
pub(crate) fn handle(
    client: &Rc<Client>,
    request: Request<Inbound>,
    head: Head,
) -> (Rc<Exchange>, impl Future<Output = Response<Download>> + use<>) {
    let (raw, body) = request.into_parts();
    let front = client.listener();
    let mut origin = client.origin();
    let is_empty = body.is_end_stream();
    let mut request =
        CleanRequest::new(raw, head, is_empty, client.front, front.as_deref(), &mut origin);
    let site = front.as_ref().and_then(|front| front.site(request.valid().host_name()));
    let routed = (front.as_deref().ok_or(Failure::ListenerRemoved))
        .and_then(|front| route(client, &origin, front, site.map_or(front, Arc::as_ref), &request));
    let listener = site.cloned().or(front);
    let index = routed.unwrap_or(RuleIndex::DEFAULT);
    let report = listener.as_ref().map_or(&client.report, |listener| &listener.rule(index).report);
    let summary = report.log.as_ref().map(|_| Summary::of_request(&request));
    let exchange = Exchange::begin(client, origin, report, summary, request.header_bytes());
    exchange.source.borrow_mut().attach(body);
    if let Some(listener) = &listener {
        exchange.idle_timeout.set(listener.rule(index).idle_timeout);
    }
    let routed = exchange.check_limit().and(routed);

    let record = exchange.clone();
    let response = async move {
        let rule = listener.as_ref().map(|listener| listener.rule(index));
        let result = match (routed, listener.as_ref().zip(rule)) {
            (Ok(_), Some((listener, rule))) => act(listener, rule, &mut request, &exchange).await,
            (Ok(_), None) => Err(Failure::ListenerRemoved),
            (Err(failure), _) => Err(failure),
        };
        let mut response =
            result.unwrap_or_else(|failure| local::error(failure, rule, &request, &exchange));
        for (name, value) in exchange.response_fields.take() {
            response.headers_mut().append(name, value);
        }
        exchange.answer(response.status().as_u16());
        response
    };
    (record, response)
}

/// Checks that the connection may carry the request, and finds the rule. `listener` is `front`, or one of its sites.
fn route(
    client: &Client,
    origin: &Origin,
    front: &Listener,
    listener: &Listener,
    request: &CleanRequest,
) -> Result<RuleIndex, Failure> {
    request.check()?;
    if client.excess {
        return Err(Failure::TooManyConnections);
    }
    if client.has_exceeded_reset_rate() {
        return Err(Failure::TooManyResets);
    }
    if let Some(session) = &client.tls {
        let tls = listener.tls.as_ref().ok_or(Failure::HandshakeOutdated)?;
        // Browsers use one connection for all the names of its certificate, which may belong to different sites.
        let named = front.for_host(session.server_name.as_deref().unwrap_or_default());
        if named.tls.as_ref().is_some_and(|named| !tls.admits_clients_of(named)) {
            return Err(Failure::Misdirected);
        }
        if tls.client_policy() != session.policy {
            return Err(Failure::HandshakeOutdated);
        }
        if tls.is_misdirected(
            session.policy,
            session.server_name.as_deref(),
            request.valid().host_name(),
        ) {
            return Err(Failure::Misdirected);
        }
    }
    let path = request.head().uri.path();
    if listener.challenge(path).is_some() {
        return Ok(RuleIndex::DEFAULT);
    }
    listener.find_rule(&request.subject(origin.client.ip())).ok_or(Failure::AmbiguousPath)
}

async fn act(
    listener: &Arc<Listener>,
    rule: &Rule,
    request: &mut CleanRequest,
    exchange: &Rc<Exchange>,
) -> Result<Response<Download>, Failure> {
    if let Some(answer) = listener.challenge(request.head().uri.path()) {
        let content_type = HeaderValue::from_static("application/octet-stream");
        return Ok(local::response(
            StatusCode::OK,
            content_type,
            answer.to_owned().into(),
            request,
            exchange,
        ));
    }
    if let Some(restrictions) = &rule.restrictions {
        admit::check_limits(restrictions, request, exchange)?;
        // Box the futures of these checks, so that they do not increase the size of every request's future.
        if let Some(auth) = &restrictions.basic {
            Box::pin(admit::check_password(auth, request, exchange)).await?;
        }
        if let Some(auth) = &restrictions.forward
            && let Some(mut refusal) =
                Box::pin(forward_auth::check(auth, listener, rule, request, exchange)).await?
        {
            rule.response_edits
                .apply(refusal.headers_mut(), request.valid().variables(&exchange.origin));
            return Ok(refusal);
        }
    }
    let mut response = match &rule.action {
        Action::Forward(target) => {
            return forward::forward(listener, rule, target, request, exchange).await;
        }
        Action::NotFound => return Err(Failure::NotFound),
        Action::Respond { status, content_type, body } => {
            let page = rule.error_page(*status).filter(|_| body.is_empty());
            let (content_type, body) = page.unwrap_or_else(|| (content_type.clone(), body.clone()));
            local::response(*status, content_type, body, request, exchange)
        }
        Action::Redirect(redirect) => local::redirect(redirect, request, exchange)?,
    };
    rule.response_edits.apply(response.headers_mut(), request.valid().variables(&exchange.origin));
    Ok(response)
}
