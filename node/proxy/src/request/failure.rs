//! Lists the reasons why the proxy answers a request with an error of its own.

use http::StatusCode;

use crate::metrics::Refusal;
use crate::routing::Unavailable;

macro_rules! failures {
    ($($name:ident = $label:literal: $status:ident, $refusal:expr, $closes:literal, $message:literal;)*) => {
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        pub(crate) enum Failure {
            $($name,)*
        }

        impl Failure {
            pub fn status(self) -> StatusCode {
                match self {
                    $(Failure::$name => StatusCode::$status,)*
                }
            }

            /// The value of `error` in access logs. It is public and must never change.
            pub fn label(self) -> &'static str {
                match self {
                    $(Failure::$name => $label,)*
                }
            }

            /// The refusal reason in the metrics. Backend failures have none, because they are counted per backend.
            pub fn refusal(self) -> Option<Refusal> {
                use Refusal::*;
                match self {
                    $(Failure::$name => $refusal,)*
                }
            }

            /// Whether the connection is closed after the response.
            pub fn closes(self) -> bool {
                match self {
                    $(Failure::$name => $closes,)*
                }
            }

            /// The body of the response. It never contains text from the request.
            pub fn message(self) -> &'static str {
                match self {
                    $(Failure::$name => concat!($message, "\n"),)*
                }
            }
        }
    };
}

failures! {
    Unparsable = "unparsable": BAD_REQUEST, Some(BadRequest), true, "The request is not valid HTTP.";
    StreamRejected = "stream_rejected": BAD_REQUEST, Some(BadRequest), false, "The HTTP/2 request is malformed or exceeds a limit.";
    NotTls = "not_tls": BAD_REQUEST, Some(BadRequest), true, "This port serves HTTPS, but the request used plain HTTP.";
    BadHost = "bad_host": BAD_REQUEST, Some(BadRequest), true, "The request must name exactly one valid host.";
    BadTarget = "bad_target": BAD_REQUEST, Some(BadRequest), true, "The request target must be a path or an HTTP URL.";
    BadFraming = "bad_framing": BAD_REQUEST, Some(BadRequest), true, "The length of the request body is ambiguous.";
    BadBody = "bad_body": BAD_REQUEST, Some(BadRequest), true, "The request body is malformed or incomplete.";
    AmbiguousPath = "ambiguous_path": BAD_REQUEST, Some(BadRequest), false, "The path is ambiguous. Send it in normalized form.";
    Unauthenticated = "unauthenticated": UNAUTHORIZED, Some(Unauthenticated), false, "The request needs a valid user and password.";
    Denied = "denied": FORBIDDEN, Some(Denied), false, "The client's address is not allowed.";
    NoClientCertificate = "no_client_certificate": FORBIDDEN, Some(Denied), false, "The request needs a client certificate.";
    BadDestination = "bad_destination": FORBIDDEN, Some(Denied), false, "The URL in Destination or If is outside this part of the site.";
    BodyTooLarge = "body_too_large": PAYLOAD_TOO_LARGE, Some(BodyTooLarge), false, "The request body is too large.";
    RateLimited = "rate_limited": TOO_MANY_REQUESTS, Some(RateLimited), false, "The client has sent too many requests.";
    AuthUnavailable = "auth_unavailable": SERVICE_UNAVAILABLE, Some(AuthUnavailable), false, "Authentication is unavailable.";
    NotFound = "not_found": NOT_FOUND, None, false, "No rule matches the request.";
    HeaderTimeout = "header_timeout": REQUEST_TIMEOUT, Some(HeaderTimeout), true, "The request header did not arrive in time.";
    BodyTimeout = "body_timeout": REQUEST_TIMEOUT, Some(Stalled), false, "The request body did not arrive in time.";
    CallTimeout = "call_timeout": GATEWAY_TIMEOUT, Some(Stalled), false, "The gRPC call was idle for too long.";
    UnknownExpectation = "unknown_expectation": EXPECTATION_FAILED, Some(BadRequest), false, "Only 100-continue can be expected.";
    Misdirected = "misdirected": MISDIRECTED_REQUEST, Some(Misdirected), false, "This host needs a connection of its own.";
    HandshakeOutdated = "handshake_outdated": MISDIRECTED_REQUEST, Some(Misdirected), true, "The TLS settings have changed. Reconnect.";
    ListenerRemoved = "listener_removed": MISDIRECTED_REQUEST, Some(UnknownListener), true, "The listener has changed. Reconnect.";
    HeaderTooLarge = "header_too_large": REQUEST_HEADER_FIELDS_TOO_LARGE, Some(HeaderTooLarge), false, "The request header is too large.";
    UnknownCoding = "unknown_coding": NOT_IMPLEMENTED, Some(BadRequest), true, "The only supported transfer coding is chunked.";
    Connect = "connect": NOT_IMPLEMENTED, Some(BadRequest), true, "The method CONNECT is not supported.";
    WebSocketOverHttp2 = "websocket_over_http2": NOT_IMPLEMENTED, Some(BadRequest), false, "WebSocket needs a backend that uses HTTP/1.1.";
    BackendUnreachable = "backend_unreachable": BAD_GATEWAY, None, false, "The proxy could not connect to a backend.";
    BackendFailed = "backend_failed": BAD_GATEWAY, None, false, "The backend did not send a valid response.";
    NoBackend = "no_backend": SERVICE_UNAVAILABLE, Some(NoBackend), false, "No backend is available.";
    BackendsBusy = "backends_busy": SERVICE_UNAVAILABLE, Some(BackendsBusy), false, "All backends have reached their limit of requests.";
    QueueFull = "queue_full": SERVICE_UNAVAILABLE, Some(QueueFull), false, "Too many requests are waiting for a backend.";
    QueueTimeout = "queue_timeout": SERVICE_UNAVAILABLE, Some(QueueTimeout), false, "No backend became free in time.";
    TooManyConnections = "too_many_connections": SERVICE_UNAVAILABLE, Some(ConnectionLimit), true, "The proxy has too many connections.";
    TooManyRequests = "too_many_requests": SERVICE_UNAVAILABLE, Some(RequestLimit), false, "The proxy has too many requests in flight.";
    TooManyResets = "too_many_resets": SERVICE_UNAVAILABLE, None, true, "The client has cancelled too many requests.";
    BackendTimeout = "backend_timeout": GATEWAY_TIMEOUT, None, false, "The backend did not respond in time.";
}

impl Failure {
    /// Returns an explicit gRPC status code if gRPC clients would map this failure's HTTP status to `UNKNOWN`.
    pub fn grpc_status(self) -> Option<u16> {
        const RESOURCE_EXHAUSTED: u16 = 8;
        const UNIMPLEMENTED: u16 = 12;
        const UNAVAILABLE: u16 = 14;
        match self.status().as_u16() {
            400 | 401 | 403 | 404 | 429 | 502..=504 => None,
            413 | 431 => Some(RESOURCE_EXHAUSTED),
            417 | 501 => Some(UNIMPLEMENTED),
            _ => Some(UNAVAILABLE),
        }
    }
}

holdfast_schema::labels! {
    /// The reasons why an exchange ends before the client has received the whole response.
    pub(crate) enum Abort {
        Client "client_aborted" "The client closed its connection.";
        Backend "backend_aborted" "The backend closed its connection.";
        ClientStalled "client_stalled" "The client made no progress for `idle-timeout`.";
        BackendStalled "backend_stalled" "The backend made no progress for `idle-timeout`.";
        Idle "idle_timeout" "Neither side of a relay has sent anything for `idle-timeout`.";
        Drain "drain_timeout" "A drain of the proxy closed the connection.";
    }
}

impl From<Unavailable> for Failure {
    fn from(reason: Unavailable) -> Failure {
        match reason {
            Unavailable::NoBackend => Failure::NoBackend,
            Unavailable::Busy => Failure::BackendsBusy,
            Unavailable::QueueFull => Failure::QueueFull,
            Unavailable::QueueTimeout => Failure::QueueTimeout,
        }
    }
}
