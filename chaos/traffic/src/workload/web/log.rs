//! Defines the log of the web clients. All times are milliseconds on the monotonic clock.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

/// A kind of traffic through proxies.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum WebKind {
    /// POST requests on HTTP/1.1 keep-alive connections.
    Http1,
    /// POST requests over HTTP/2.
    Http2,
    /// Unary gRPC calls.
    GrpcUnary,
    /// The messages of a bidirectional gRPC call that never ends.
    GrpcStream,
    /// The messages of a WebSocket that never ends.
    Websocket,
}

impl WebKind {
    /// All kinds.
    pub const ALL: [WebKind; 5] = [
        WebKind::Http1,
        WebKind::Http2,
        WebKind::GrpcUnary,
        WebKind::GrpcStream,
        WebKind::Websocket,
    ];

    /// The kind's name in reports.
    pub fn name(self) -> &'static str {
        match self {
            WebKind::Http1 => "http1",
            WebKind::Http2 => "http2",
            WebKind::GrpcUnary => "grpc-unary",
            WebKind::GrpcStream => "grpc-stream",
            WebKind::Websocket => "websocket",
        }
    }

    /// Whether all exchanges of a connection belong to one request, which a draining proxy must eventually end.
    pub fn is_stream(self) -> bool {
        matches!(self, WebKind::GrpcStream | WebKind::Websocket)
    }
}

/// The exchanges of web clients.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct WebLog {
    /// The successful exchanges.
    pub exchanges: Vec<Exchange>,
    /// The kind and time of each request that was sent on a new connection because of a GOAWAY frame.
    pub repeated: Vec<(WebKind, u64)>,
    /// The failed exchanges. Each ends its connection.
    pub failures: Vec<Failure>,
}

/// A successful exchange.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Exchange {
    /// The kind of traffic.
    pub kind: WebKind,
    /// The time at which the exchange began.
    pub began_ms: u64,
    /// The address from which the proxy connected to the backend.
    pub proxy: Option<IpAddr>,
}

/// A failed exchange or connection attempt.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Failure {
    /// The kind of traffic.
    pub kind: WebKind,
    /// The time at which the client began to open the connection.
    pub opened_ms: u64,
    /// The time of the failure.
    pub at_ms: u64,
    /// The address from which the proxy connected to the backend. `None` if the connection carried no response.
    pub proxy: Option<IpAddr>,
    /// The class of the error.
    pub cause: Cause,
    /// The error as text.
    pub error: String,
}

/// The ways in which an exchange fails.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Cause {
    /// The connection or stream was refused, closed or reset.
    Closed,
    /// No answer arrived in time.
    Timeout,
    /// The answer had an error status, or differed from the request.
    WrongAnswer,
}

/// The progress of a client.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ClientState {
    /// The kind of traffic.
    pub kind: WebKind,
    /// The time at which the latest successful exchange began.
    pub succeeded_ms: Option<u64>,
    /// The generation of the configuration that the latest response reported.
    pub generation: Option<u32>,
}
