//! Defines the admin API's types for unprotected connections.

use holdfast_schema::protection::Protection;
use serde::{Deserialize, Deserializer};

/// Reads a director's protection. A state of a later release counts as no report, so that the rest of the message stays
/// readable.
pub fn known_protection<'de, D: Deserializer<'de>>(
    input: D,
) -> Result<Option<Protection>, D::Error> {
    Ok(serde_json::from_value(serde_json::Value::deserialize(input)?).ok())
}
