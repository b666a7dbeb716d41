//! Explains how a request would be handled, by calling the same functions that handle real requests. Nothing is sent or
//! counted.

use std::net::{Ipv4Addr, SocketAddr};

use holdfast_schema::config::{ListenerProtocol, Scheduler};
use holdfast_schema::proxy::{ExplainedRequest, RequestBackend, RequestExplanation, RequestQuery};
use http::header::{CONTENT_LENGTH, HOST};
use http::request::Parts;
use http::{HeaderValue, Request, Uri};

use super::{CleanRequest, Failure, forward, headers};
use crate::connection::Head;
use crate::routing::{
    Action, Listener, Origin, Presented, Restrictions, Routing, Target, needs_resolution,
};

/// The client address to assume if the query gives none. It is reserved (RFC 7600), so address lists rarely contain it.
const ANY_CLIENT: Ipv4Addr = Ipv4Addr::new(192, 0, 0, 8);
const MAX_BACKENDS: usize = 100;

pub(crate) fn explain(
    routing: &Routing,
    front: SocketAddr,
    query: &RequestQuery,
) -> RequestExplanation {
    let mut explanation = RequestExplanation::default();
    let listener = routing.listener(front).ok_or(Failure::ListenerRemoved);
    if let Err(failure) =
        listener.and_then(|listener| trace(&listener, front, query, &mut explanation))
    {
        explanation.status = Some(failure.status().as_u16());
        explanation.error = Some(failure.message().trim_end().to_owned());
    }
    explanation
}

fn build(query: &RequestQuery) -> Option<Parts> {
    let url: Uri = query.url.parse().ok()?;
    let target =
        url.query().map_or_else(|| url.path().to_owned(), |text| format!("{}?{text}", url.path()));
    let request = Request::builder().method(query.method.as_deref().unwrap_or("GET")).uri(target);
    let request = query
        .headers
        .iter()
        .fold(request, |request, (name, value)| request.header(name, value.as_bytes()));
    let (mut parts, ()) = request.body(()).ok()?.into_parts();
    parts
        .headers
        .entry(HOST)
        .or_insert(HeaderValue::from_str(url.authority()?.as_str().rsplit('@').next()?).ok()?);
    Some(parts)
}

fn trace(
    listener: &Listener,
    front: SocketAddr,
    query: &RequestQuery,
    out: &mut RequestExplanation,
) -> Result<(), Failure> {
    let raw = build(query).ok_or(Failure::Unparsable)?;
    let peer = query
        .client
        .map_or((ANY_CLIENT.into(), 0), |client| (client.address, client.port.unwrap_or(0)));
    let mut origin =
        Origin::new(peer.into(), front.port(), listener.protocol != ListenerProtocol::Http);
    let mut clean =
        CleanRequest::new(raw, Head::default(), true, front, Some(listener), &mut origin);
    clean.check()?;
    let site = listener.site(clean.valid().host_name());
    let listener = site.map_or(listener, |site| site);
    let (request, valid) = (clean.head(), clean.valid());
    let client = origin.client.ip();
    out.client = Some(client);
    let index = listener.find_rule(&clean.subject(client));
    let rule = listener.rule(index.ok_or(Failure::AmbiguousPath)?);
    out.rule = (site.is_some() || !std::ptr::eq(rule, &listener.default))
        .then(|| rule.report.rule.clone());
    if let Some(restrictions) = &rule.restrictions {
        out.restrictions = describe(restrictions);
        if !restrictions.admits(client) {
            return Err(Failure::Denied);
        }
        let length =
            request.headers.get(CONTENT_LENGTH).and_then(|value| value.to_str().ok()?.parse().ok());
        if restrictions.max_body.is_some() && length > restrictions.max_body {
            return Err(Failure::BodyTooLarge);
        }
        if restrictions.basic.as_ref().is_some_and(|auth| auth.file.passwords().is_none())
            || restrictions
                .forward
                .as_ref()
                .is_some_and(|auth| auth.target.backends().all(|b| b.spec.weight == 0))
        {
            return Err(Failure::AuthUnavailable);
        }
        if restrictions.forward.is_some() && needs_resolution(request.uri.path()) {
            return Err(Failure::AmbiguousPath);
        }
    }
    let text = |value: &HeaderValue| String::from_utf8_lossy(value.as_bytes()).into_owned();
    match &rule.action {
        Action::NotFound => return Err(Failure::NotFound),
        Action::Respond { status, .. } => out.status = Some(status.as_u16()),
        Action::Redirect(redirect) => {
            out.status = Some(redirect.status(&request.method).as_u16());
            out.location = redirect.location(valid.variables(&origin)).as_ref().map(text);
        }
        Action::Forward(target) => {
            let destinations = forward::destinations(listener, rule, &clean, &origin)?;
            let (request, valid) = clean.pass_on(&origin, headers::address(client));
            let cookie = forward::edit(listener, rule, request, valid.variables(&origin))?;
            if let Some(destinations) = destinations {
                destinations.write(&mut request.headers, target.has_only_tls());
            }
            out.request = (listener.protocol != ListenerProtocol::Tls).then(|| ExplainedRequest {
                method: request.method.to_string(),
                target: request.uri.to_string(),
                headers: request
                    .headers
                    .iter()
                    .map(|(name, value)| (name.to_string(), text(value)))
                    .collect(),
            });
            let is_hashed = query.client.is_some_and(|given| match listener.scheduler {
                Scheduler::SourceHash => true,
                Scheduler::Maglev => given.port.is_some() || given.address != client,
                _ => false,
            });
            out.backends =
                backends(listener, front, target, is_hashed.then_some(origin.client), &cookie);
            if out.backends.is_empty() {
                return Err(Failure::NoBackend);
            }
        }
    }
    Ok(())
}

fn backends(
    listener: &Listener,
    front: SocketAddr,
    target: &Target,
    hashed: Option<SocketAddr>,
    cookie: &Presented,
) -> Vec<RequestBackend> {
    let candidates = target.candidates(listener, hashed, cookie).into_iter().take(MAX_BACKENDS);
    let described = candidates.map(|backend| RequestBackend {
        name: format!("{}/{}", backend.group, backend.spec.name),
        address: listener.address_of(&backend, front),
    });
    described.collect()
}

fn describe(restrictions: &Restrictions) -> Vec<String> {
    let rate = restrictions.rate.as_ref().map(|rate| {
        let client =
            rate.header.as_ref().map_or("client".to_owned(), |name| format!("value of {name}"));
        format!(
            "one request every {:.1?} for each {client}, and {} at once",
            rate.interval, rate.burst
        )
    });
    let all = [
        restrictions.has_lists().then(|| "a client that `allow` and `deny` admit".to_owned()),
        restrictions.needs_certificate.then(|| "a client certificate".to_owned()),
        rate,
        restrictions.max_body.map(|bytes| format!("a body of at most {bytes} bytes")),
        restrictions
            .basic
            .as_ref()
            .map(|auth| format!("a password of {}", auth.file.path.display())),
        restrictions.forward.as_ref().map(|auth| format!("the approval of group {}", auth.group)),
    ];
    all.into_iter().flatten().collect()
}
