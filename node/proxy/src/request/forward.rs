//! Prepares a request for its backend, and the backend's response for the client.

use std::rc::Rc;

use bytes::Bytes;
use holdfast_schema::config::BackendProtocol;
use http::header::{CONNECTION, CONTENT_LENGTH, HOST, TE, TRAILER, TRANSFER_ENCODING};
use http::request::Parts;
use http::uri::{PathAndQuery, Scheme};
use http::{HeaderValue, Method, Response, StatusCode, Uri, Version};
use hyper::body::Body;
use hyper::upgrade::OnUpgrade;
use tokio::time::timeout;

use super::validate::{self, Valid};
use super::{CleanRequest, Download, Exchange, Failure, buffer, gzip, headers, retry, upgrade};
use crate::inbound::Inbound;
use crate::metrics::BackendFailure;
use crate::pool::Link;
use crate::routing::{
    Destinations, Group, Lease, Listener, Origin, Presented, Rule, Target, Variables,
};

pub(super) async fn forward(
    listener: &Listener,
    rule: &Rule,
    target: &Target,
    request: &mut CleanRequest,
    exchange: &Rc<Exchange>,
) -> Result<Response<Download>, Failure> {
    let client = &exchange.client;
    let accepts_gzip = listener.gzip && gzip::is_accepted(&request.head().headers);
    let destinations = destinations(listener, rule, request, &exchange.origin)?;
    let (request, valid) = request.pass_on(&exchange.origin, exchange.forwarded_for());
    let variables = valid.variables(&exchange.origin);
    let cookie = edit(listener, rule, request, variables)?;
    let approved = exchange.request_fields.take();
    for (name, _) in approved.iter() {
        drop(request.headers.remove(name));
    }
    for (name, value) in approved {
        request.headers.append(name, value);
    }
    if buffer::is_wanted(rule, target, &request.headers, valid, exchange)
        && let Some(length) = Box::pin(buffer::receive(exchange)).await?
    {
        request.headers.remove(TRAILER);
        request.headers.insert(CONTENT_LENGTH, length.into());
    }
    let has_credentials = headers::authenticates_connection(&request.headers);
    if has_credentials {
        client.make_private();
    }
    let selection =
        target.select(listener, exchange.origin.client, &cookie, &client.bound_backends());
    let mut selection = selection.ok_or(Failure::NoBackend)?;
    if let Some(destinations) = destinations {
        destinations.write(&mut request.headers, selection.group.tls.is_some());
    }
    address_to(selection.group, request, valid, client.is_private())?;

    let sent = retry::send(
        listener,
        rule,
        &mut selection,
        request,
        valid,
        exchange,
        rule.response_timeout,
    )
    .await?;
    exchange.source.borrow_mut().release();
    let Reply { mut head, body, mut link, lease, reusable, protocol } =
        Reply::accept(sent, request, valid, exchange)?;
    if has_credentials {
        link.set_had_credentials();
    }
    if let Some(rewrite) = &rule.rewrite {
        let address = listener.address_of(&lease, client.front);
        let host = retry::host_name(request).unwrap_or_default();
        let (socket, with_port) = (address.to_string(), format!("{host}:{}", address.port()));
        let ip = socket.rsplit_once(':').map_or("", |(ip, _)| ip);
        let authority = request.uri.authority().map(|authority| authority.as_str());
        let sent = authority.or_else(|| request.headers.get(HOST)?.to_str().ok()).unwrap_or(host);
        rewrite.restore(&mut head.headers, variables, &[&socket, ip, host, &with_port, sent]);
    } else if head.status.is_redirection() || head.status == StatusCode::CREATED {
        let port = listener.address_of(&lease, client.front).port();
        let routing = client.worker.shared.routing.load();
        routing.correct_location(&mut head.headers, variables, client.front, port);
    }
    rule.response_edits.apply(&mut head.headers, variables);
    if let Some(settings) = &listener.cookie {
        settings.set(&mut head.headers, &cookie, selection.group, &lease);
    }
    exchange.hold(lease);
    if protocol.is_some() || !body.is_end_stream() && headers::is_endless(&head.headers) {
        exchange.mark_endless();
    }

    if let Some(protocol) = protocol {
        let upgraded = head.extensions.remove::<OnUpgrade>().ok_or(Failure::BackendFailed)?;
        exchange.is_websocket.set(upgrade::is_websocket(&protocol));
        upgrade::mark(&mut head.headers, protocol);
        return Box::pin(async move {
            let _link = link;
            let backend = timeout(rule.connect_timeout, upgraded).await.ok().and_then(Result::ok);
            // Fail if the request body is incomplete, because the rest of it would be mistaken for data of the new
            // protocol.
            let backend = backend.filter(|_| exchange.has_whole_request());
            exchange.set_tunnel(backend.ok_or(Failure::BackendFailed)?);
            Ok(Response::from_parts(head, Download::fixed(Bytes::new(), exchange.clone())))
        })
        .await;
    }
    let compressor = listener.gzip.then(|| {
        let wanted = accepts_gzip && !body.is_end_stream();
        gzip::negotiate(
            &request.headers,
            head.status,
            &mut head.headers,
            wanted,
            &client.worker.compressors,
        )
    });
    let body = Download::from_backend(body, link, reusable, compressor.flatten(), exchange.clone());
    Ok(Response::from_parts(head, body))
}

/// Rewrites the URLs in a WebDAV request's header fields, if the rule's rewrite has `corrects_destination` set.
#[inline]
pub(super) fn destinations(
    listener: &Listener,
    rule: &Rule,
    request: &CleanRequest,
    origin: &Origin,
) -> Result<Option<Destinations>, Failure> {
    if !rule.rewrite.as_ref().is_some_and(|rewrite| rewrite.corrects_destination) {
        return Ok(None);
    }
    let (subject, variables) =
        (request.subject(origin.client.ip()), request.valid().variables(origin));
    match Destinations::read(listener, rule, &subject, variables) {
        // Accept invalid WebDAV fields with these methods. WebDAV defines no destination for them, so an application
        // may use the same field names for another purpose.
        None if matches!(request.head().method, Method::GET | Method::HEAD | Method::POST) => {
            Ok(None)
        }
        None => Err(Failure::BadDestination),
        found => Ok(found),
    }
}

/// Applies the rule's edits and its rewrite, and takes the persistence cookie out of the request.
pub(super) fn edit(
    listener: &Listener,
    rule: &Rule,
    request: &mut Parts,
    variables: Variables,
) -> Result<Presented, Failure> {
    // Join the `Cookie` fields, because `Cookie::take` searches only one field.
    if request.version == Version::HTTP_2 || listener.cookie.is_some() {
        headers::join_cookies(&mut request.headers);
    }
    let cookie = listener.cookie.as_ref().map(|cookie| cookie.take(&mut request.headers));
    let cookie = cookie.unwrap_or_default();
    rule.request_edits.remove_edited(&mut request.headers);
    rule.request_edits.apply(&mut request.headers, variables);
    if let Some(rewrite) = &rule.rewrite {
        request.uri = rewrite.target(variables).ok_or(Failure::AmbiguousPath)?;
    }
    Ok(cookie)
}

/// A backend's valid response, without hop-by-hop fields.
pub(super) struct Reply {
    pub head: http::response::Parts,
    pub body: Inbound,
    pub link: Link,
    pub lease: Lease,
    /// Whether the connection can carry another request after this body.
    pub reusable: bool,
    /// The protocol to which the backend has switched.
    protocol: Option<HeaderValue>,
}

impl Reply {
    #[inline(always)]
    pub fn accept(
        (response, mut link, lease): (Response<Inbound>, Link, Lease),
        request: &Parts,
        valid: &Valid,
        exchange: &Exchange,
    ) -> Result<Reply, Failure> {
        let client = &exchange.client;
        let (mut head, mut body) = response.into_parts();
        let offered =
            valid.upgrade.as_ref().filter(|_| head.status == StatusCode::SWITCHING_PROTOCOLS);
        let protocol = offered.and_then(|offered| upgrade::selected(&head.headers, offered));
        if !validate::response(&mut head.headers)
            || head.status.is_informational() && protocol.is_none()
        {
            let cause = "the response has ambiguous framing or an unrequested upgrade";
            lease.failed(BackendFailure::Response, cause);
            exchange.explain(cause);
            return Err(Failure::BackendFailed);
        }
        exchange.backend_responded(&lease, head.status.as_u16());
        if headers::challenges_connection(head.status, &head.headers) {
            client.make_private();
        }
        client.bind_if_private(lease.spec.id);
        link.announced_timeout = headers::keep_alive_timeout(&head.headers);
        // Do not reuse an HTTP/1.0 connection: hyper would send the next request as HTTP/1.0 and omit a chunked body.
        let mut reusable =
            std::mem::replace(&mut head.version, Version::HTTP_11) != Version::HTTP_10;
        if head.status == StatusCode::NO_CONTENT {
            // Remove `Content-Length`, because HTTP/2 clients reject a 204 response that has it. If the backend has
            // announced a body, do not reuse the connection, because that body may still arrive.
            let length = head.headers.remove(CONTENT_LENGTH);
            reusable &= length.is_none_or(|length| length == "0")
                && !head.headers.contains_key(TRANSFER_ENCODING);
        }
        if request.method == Method::HEAD
            || matches!(head.status, StatusCode::NO_CONTENT | StatusCode::NOT_MODIFIED)
        {
            body = Inbound::Empty;
        }
        headers::prepare_response(&mut head.headers);
        Ok(Reply { head, body, link, lease, reusable, protocol })
    }
}

/// Converts the request's version, target and header fields to the group's protocol.
pub(super) fn address_to(
    group: &Group,
    request: &mut Parts,
    valid: &Valid,
    is_private: bool,
) -> Result<(), Failure> {
    let path = |uri: &Uri| match uri.path_and_query() {
        Some(target) if target.as_str().starts_with(['/', '*']) => Ok(target.clone()),
        // The path of a URL can be empty.
        _ => {
            PathAndQuery::try_from(uri.query().map_or("/".to_owned(), |query| format!("/?{query}")))
        }
    };
    let path = path(&request.uri).map_err(|_| Failure::BadTarget)?;
    match group.protocol {
        BackendProtocol::Http1 => {
            request.version = Version::HTTP_11;
            request.uri = path.into();
            if let Some(protocols) = &valid.upgrade {
                request.headers.remove(TE);
                upgrade::mark(&mut request.headers, protocols.clone());
                return Ok(());
            }
            if request.headers.contains_key(TE) {
                request.headers.insert(CONNECTION, HeaderValue::from_static("te"));
            }
            if group.keep_alive.is_some_and(|time| time.is_zero()) && !is_private {
                request.headers.append(CONNECTION, HeaderValue::from_static("close"));
            }
        }
        BackendProtocol::Http2 if valid.upgrade.as_ref().is_some_and(upgrade::is_websocket) => {
            return Err(Failure::WebSocketOverHttp2);
        }
        BackendProtocol::Http2 => {
            request.version = Version::HTTP_2;
            let host = request.headers.remove(HOST).unwrap_or_else(|| valid.host.clone());
            let scheme = if group.tls.is_some() { Scheme::HTTPS } else { Scheme::HTTP };
            let uri = Uri::builder().scheme(scheme).authority(host.as_bytes()).path_and_query(path);
            request.uri = uri.build().map_err(|_| Failure::BadHost)?;
        }
    }
    Ok(())
}
