//! Parses the largest responses. These functions are not generic, so their deserialisers are compiled here, once.
//! Unoptimised crates also reuse them when they call `serde_json::from_slice` for a type that contains the same types.

use super::{ConfigDocument, Status};

impl Status {
    /// Parses the response to `GET /v1/status`.
    pub fn from_json(json: &[u8]) -> serde_json::Result<Status> {
        serde_json::from_slice(json)
    }
}

impl ConfigDocument {
    /// Parses the response to `GET /v1/config`.
    pub fn from_json(json: &[u8]) -> serde_json::Result<ConfigDocument> {
        serde_json::from_slice(json)
    }
}
