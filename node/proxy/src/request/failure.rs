//! Lists the reasons why the proxy answers a request with an error of its own.

use http::StatusCode;

use crate::metrics::Refusal;
use crate::routing::Unavailable;

macro_rules! failures {
    ($($name:ident: $status:ident, $refusal:expr, $closes:literal, $message:literal;)*) => {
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

            /// The reason in the metrics. Failures of backends are counted for the backend instead.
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
    Unparsable: BAD_REQUEST, Some(BadRequest), true, "The request is not valid HTTP.";
    NotTls: BAD_REQUEST, Some(BadRequest), true, "This port serves HTTPS, but the request used plain HTTP.";
    BadHost: BAD_REQUEST, Some(BadRequest), true, "The request must name exactly one valid host.";
    BadTarget: BAD_REQUEST, Some(BadRequest), true, "The request target must be a path or an HTTP URL.";
    BadFraming: BAD_REQUEST, Some(BadRequest), true, "The length of the request body is ambiguous.";
    BadBody: BAD_REQUEST, Some(BadRequest), true, "The request body is malformed or incomplete.";
    AmbiguousPath: BAD_REQUEST, Some(BadRequest), false, "The path is ambiguous. Send it in normalized form.";
    NotFound: NOT_FOUND, None, false, "No rule matches the request.";
    HeaderTimeout: REQUEST_TIMEOUT, Some(HeaderTimeout), true, "The request header did not arrive in time.";
    BodyTimeout: REQUEST_TIMEOUT, Some(Stalled), false, "The request body did not arrive in time.";
    UnknownExpectation: EXPECTATION_FAILED, Some(BadRequest), false, "Only 100-continue can be expected.";
    Misdirected: MISDIRECTED_REQUEST, Some(Misdirected), false, "This host needs a connection of its own.";
    HandshakeOutdated: MISDIRECTED_REQUEST, Some(Misdirected), true, "The TLS settings have changed. Reconnect.";
    ListenerRemoved: MISDIRECTED_REQUEST, Some(UnknownListener), true, "The listener has changed. Reconnect.";
    HeaderTooLarge: REQUEST_HEADER_FIELDS_TOO_LARGE, Some(HeaderTooLarge), false, "The request header is too large.";
    UnknownCoding: NOT_IMPLEMENTED, Some(BadRequest), true, "The only supported transfer coding is chunked.";
    Connect: NOT_IMPLEMENTED, Some(BadRequest), true, "The method CONNECT is not supported.";
    WebSocketOverHttp2: NOT_IMPLEMENTED, Some(BadRequest), false, "WebSocket needs a backend that uses HTTP/1.1.";
    BackendUnreachable: BAD_GATEWAY, None, false, "The proxy could not connect to a backend.";
    BackendFailed: BAD_GATEWAY, None, false, "The backend did not send a valid response.";
    NoBackend: SERVICE_UNAVAILABLE, Some(NoBackend), false, "No backend is available.";
    BackendsBusy: SERVICE_UNAVAILABLE, Some(BackendsBusy), false, "All backends have reached their limit of requests.";
    TooManyConnections: SERVICE_UNAVAILABLE, Some(ConnectionLimit), true, "The proxy has too many connections.";
    TooManyRequests: SERVICE_UNAVAILABLE, Some(RequestLimit), false, "The proxy has too many requests in flight.";
    TooManyResets: SERVICE_UNAVAILABLE, None, true, "The client has cancelled too many requests.";
    BackendTimeout: GATEWAY_TIMEOUT, None, false, "The backend did not respond in time.";
}

impl From<Unavailable> for Failure {
    fn from(reason: Unavailable) -> Failure {
        match reason {
            Unavailable::NoBackend => Failure::NoBackend,
            Unavailable::Busy => Failure::BackendsBusy,
        }
    }
}
