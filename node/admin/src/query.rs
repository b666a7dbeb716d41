//! Defines the session filter that forms the query string of `GET /v1/sessions` and `GET /v1/sessions/count`.

use holdfast_schema::endpoint::Endpoint;
use serde::{Deserialize, Serialize};

/// Number of sessions listed when the query sets no limit.
pub const DEFAULT_SESSION_LIMIT: usize = 1_000;
/// Maximum number of sessions in a list.
pub const MAX_SESSION_LIMIT: usize = 10_000;

/// The session states, as named by [`holdfast_schema::session::SessionFlags::state_name`].
pub const SESSION_STATES: [&str; 6] =
    ["half-open", "answered", "established", "half-closed", "closed", "reset"];

/// A session filter. A session matches if it matches every field that is set.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct SessionQuery {
    /// The client.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client: Option<Endpoint>,
    /// The VIP.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vip: Option<Endpoint>,
    /// The backend, as `GROUP/NAME`. The backend of a session with a proxy is `@proxies/NAME`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backend: Option<String>,
    /// The session's state. `answered` means that the backend has replied, but the handshake is not complete.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(test, schemars(extend("enum" = SESSION_STATES)))]
    pub state: Option<String>,
    /// The maximum number of sessions to list. The default is 1,000, and a value above 10,000 is reduced to that limit.
    /// A count ignores this parameter.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub limit: Option<usize>,
}

impl SessionQuery {
    /// The query string that follows the `?` in the URL; empty if no field is set.
    pub fn to_query_string(&self) -> String {
        let text = |endpoint: &Option<Endpoint>| endpoint.map(|e| e.to_string());
        [
            ("client", text(&self.client)),
            ("vip", text(&self.vip)),
            ("backend", self.backend.clone()),
            ("state", self.state.clone()),
            ("limit", self.limit.map(|limit| limit.to_string())),
        ]
        .into_iter()
        .filter_map(|(key, value)| Some(format!("{key}={}", percent_encoded(&value?))))
        .collect::<Vec<_>>()
        .join("&")
    }

    /// The maximum number of sessions to list, after the default and the upper limit have been applied.
    pub fn effective_limit(&self) -> usize {
        self.limit.unwrap_or(DEFAULT_SESSION_LIMIT).min(MAX_SESSION_LIMIT)
    }
}

/// Percent-encodes a text for use in a URL's query (RFC 3986 section 3.4). Only unreserved characters stay unchanged.
pub(crate) fn percent_encoded(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for byte in text.bytes() {
        match byte {
            b'A'..=b'Z' | b'a'..=b'z' | b'0'..=b'9' | b'-' | b'.' | b'_' | b'~' => {
                out.push(char::from(byte));
            }
            _ => out.push_str(&format!("%{byte:02X}")),
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_schema::session::SessionFlags;

    #[test]
    fn endpoint_parses_and_matches_with_optional_port() {
        for text in ["192.0.2.1", "192.0.2.1:40000", "2001:db8::1", "[2001:db8::1]:40000"] {
            let endpoint: Endpoint = text.parse().unwrap();
            assert_eq!(endpoint.to_string(), text);
        }
        assert_eq!("[::1]".parse::<Endpoint>().unwrap().to_string(), "::1");
        let any: Endpoint = "192.0.2.1".parse().unwrap();
        let one: Endpoint = "192.0.2.1:5".parse().unwrap();
        assert!(any.matches("192.0.2.1:5".parse().unwrap()));
        assert!(one.matches("192.0.2.1:5".parse().unwrap()));
        assert!(!one.matches("192.0.2.1:6".parse().unwrap()));
        assert!(!any.matches("192.0.2.2:5".parse().unwrap()));
        let error = "web".parse::<Endpoint>().unwrap_err().to_string();
        assert_eq!(error, "`web` is neither ADDRESS nor ADDRESS:PORT");
    }

    #[test]
    fn query_strings_are_encoded() {
        assert_eq!(SessionQuery::default().to_query_string(), "");
        let query = SessionQuery {
            client: Some("[::1]:7".parse().unwrap()),
            backend: Some("web/b 1".into()),
            limit: Some(5),
            ..SessionQuery::default()
        };
        assert_eq!(query.to_query_string(), "client=%5B%3A%3A1%5D%3A7&backend=web%2Fb%201&limit=5");
    }

    #[test]
    fn every_session_state_name_is_listed() {
        let all = (0..=SessionFlags::BACKEND_CLOSED_FIRST.0 * 2 - 1).map(SessionFlags);
        for flags in all {
            assert!(SESSION_STATES.contains(&flags.state_name()), "{}", flags.state_name());
        }
    }
}
