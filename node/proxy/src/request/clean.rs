//! Sanitises a raw request. Rules, limits, authentication, logs and backends see only the sanitised request.

use std::net::{IpAddr, SocketAddr};

use holdfast_schema::config::HttpOptions;
use http::header::{CONNECTION, EXPECT, TE};
use http::request::Parts;
use http::{HeaderMap, HeaderName, HeaderValue};

use super::validate::{self, Valid};
use super::{Failure, headers};
use crate::connection::Head;
use crate::routing::{Listener, Origin, Subject, canonical};

/// A request, stripped of the headers that only the proxy may set.
pub(super) struct CleanRequest {
    head: Parts,
    valid: Valid,
    failure: Option<Failure>,
    header_bytes: usize,
    has_connection: bool,
    /// Whether the request has a field, other than `Connection`, that is meant only for this proxy. The field is not
    /// removed yet, so that the rules' conditions can test it.
    has_local_fields: bool,
}

impl CleanRequest {
    /// Consumes a raw request. If `origin` is a trusted proxy, it is replaced by the client that the headers name.
    ///
    /// An invalid request is cleaned too, because it is logged and answered.
    #[inline(always)]
    pub fn new(
        mut head: Parts,
        framing: Head,
        is_empty: bool,
        front: SocketAddr,
        listener: Option<&Listener>,
        origin: &mut Origin,
    ) -> CleanRequest {
        let header_bytes = validate::header_bytes(&head);
        let (valid, failure) =
            match validate::request(&head, framing, header_bytes, is_empty, front) {
                Ok(valid) => (valid, None),
                Err(failure) => (Valid::empty(), Some(failure)),
            };
        let listener = listener.map(|listener| listener.for_host(valid.host_name()));
        let fields = &mut head.headers;
        let trust = listener.and_then(|listener| listener.trust.as_ref());
        let is_trusted = trust.is_some_and(|trust| trust.resolve(origin, fields));
        let address_header = trust.and_then(|trust| trust.address_header());
        let is_strict = listener.is_some_and(|listener| listener.has_strict_header_names);
        let (mut has_connection, mut has_local_fields) = (false, false);
        headers::remove_where(fields, |field| {
            if *field == CONNECTION {
                has_connection = true;
                return false;
            }
            let name = canonical(field);
            let is_forwarding = HttpOptions::is_forwarding_header(&name)
                || address_header.is_some_and(|header| canonical(header) == name);
            // Trust only the header's standard or configured spelling, because a trusted proxy forwards variants such
            // as `X_Forwarded_For` from its client without checking them.
            let is_relayed = is_forwarding
                && is_trusted
                && (name == field.as_str() || address_header == Some(field));
            has_local_fields |= is_relayed || ends_here(field);
            is_forwarding && !is_relayed
                || is_strict && name != field.as_str() && !is_relayed
                || listener.is_some_and(|listener| listener.owned_headers.contains(&*name))
        });
        if has_connection {
            headers::remove_connection_options(fields);
        }
        CleanRequest { head, valid, failure, header_bytes, has_connection, has_local_fields }
    }

    /// Fails if the request is invalid.
    pub fn check(&self) -> Result<(), Failure> {
        self.failure.map_or(Ok(()), Err)
    }

    pub fn head(&self) -> &Parts {
        &self.head
    }

    pub fn valid(&self) -> &Valid {
        &self.valid
    }

    /// The size of the header that the client has sent.
    pub fn header_bytes(&self) -> usize {
        self.header_bytes
    }

    pub fn subject(&self, client: IpAddr) -> Subject<'_> {
        Subject::new(self.valid.host_name(), client, Some(&self.head))
    }

    /// Copies the fields that a server may receive.
    pub fn end_to_end_fields(&self) -> HeaderMap {
        let mut fields = self.head.headers.clone();
        remove_local_fields(&mut fields);
        fields
    }

    /// Turns the request into the backend's request. This works in place, to avoid a copy.
    pub fn pass_on(&mut self, origin: &Origin, client: HeaderValue) -> (&mut Parts, &Valid) {
        let fields = &mut self.head.headers;
        if self.has_connection {
            fields.remove(CONNECTION);
        }
        if self.has_local_fields {
            remove_local_fields(fields);
        }
        headers::describe_client(fields, &self.valid, origin, client);
        (&mut self.head, &self.valid)
    }
}

fn ends_here(name: &HeaderName) -> bool {
    headers::is_hop_by_hop(name) || *name == EXPECT
}

fn remove_local_fields(fields: &mut HeaderMap) {
    let accepts_trailers = headers::has_token(fields, &TE, "trailers");
    headers::remove_where(fields, |name| {
        ends_here(name) || HttpOptions::is_forwarding_header(name.as_str())
    });
    if accepts_trailers {
        fields.insert(TE, HeaderValue::from_static("trailers"));
    }
}
