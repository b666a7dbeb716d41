//! Defines the explanation of an HTTP request, which the admin API obtains from a proxy.

use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};

use crate::endpoint::Endpoint;

/// The request to explain.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
#[cfg_attr(feature = "json-schema", derive(schemars::JsonSchema))]
pub struct RequestQuery {
    /// An `http` or `https` URL.
    pub url: String,
    /// The method, if it is not `GET`.
    pub method: Option<String>,
    /// The headers, as pairs of name and value.
    pub headers: Vec<(String, String)>,
    /// The source of the connection.
    pub client: Option<Endpoint>,
    /// The destination of the connection, if the URL fits several listeners or has another port.
    pub vip: Option<Endpoint>,
}

/// What a proxy would do with a request.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
#[cfg_attr(feature = "json-schema", derive(schemars::JsonSchema))]
pub struct RequestExplanation {
    /// The listener's name.
    pub listener: String,
    /// The real client.
    pub client: Option<IpAddr>,
    /// The name or position of the matching rule.
    pub rule: Option<String>,
    /// What the request must satisfy, as phrases.
    pub restrictions: Vec<String>,
    /// The status, if the proxy responds by itself.
    pub status: Option<u16>,
    /// The target of a redirect.
    pub location: Option<String>,
    /// The reason why the request is refused.
    pub error: Option<String>,
    /// The request that a backend receives.
    pub request: Option<ExplainedRequest>,
    /// The backend, or else the backends among which the scheduler chooses.
    pub backends: Vec<RequestBackend>,
}

/// A request to a backend.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "json-schema", derive(schemars::JsonSchema))]
pub struct ExplainedRequest {
    /// The method.
    pub method: String,
    /// The path and the query.
    pub target: String,
    /// The headers, as pairs of name and value.
    pub headers: Vec<(String, String)>,
}

/// A backend that may receive a request.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "json-schema", derive(schemars::JsonSchema))]
pub struct RequestBackend {
    /// `GROUP/NAME`.
    pub name: String,
    /// The address to which the proxy connects.
    pub address: SocketAddr,
}
