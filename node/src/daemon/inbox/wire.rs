//! Reads the names of peer messages, and encodes responses.

use holdfast_node_cluster::node::Failure;
use serde::Serialize;

/// An encoded response, or the cause of a failure.
pub type Answer = anyhow::Result<Vec<u8>>;

/// Handlers, each with the names of its messages.
pub type Table<H> = [(&'static [&'static str], H)];

/// Returns the name of a message without parsing its content. A message is `"NAME"` or `{"NAME":CONTENT}`.
pub fn name(message: &[u8]) -> Option<&str> {
    let rest = message.strip_prefix(b"{").unwrap_or(message).strip_prefix(b"\"")?;
    str::from_utf8(&rest[..rest.iter().position(|byte| *byte == b'"')?]).ok()
}

/// Returns a message's name and handler, if the table lists that name.
pub fn find<H: Copy>(table: &Table<H>, message: &[u8]) -> Option<(&'static str, H)> {
    let name = name(message)?;
    table.iter().find_map(|(names, handler)| Some((*names.iter().find(|n| **n == name)?, *handler)))
}

pub fn encode(response: impl Serialize) -> Answer {
    Ok(serde_json::to_vec(&response)?)
}

/// Returns the bytes to send: the response, or a [`Failure`] with the cause.
pub fn response(answer: Answer) -> Vec<u8> {
    answer.or_else(|cause| encode(Failure::Error(format!("{cause:#}")))).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_whole_first_name_selects_a_handler() {
        let table: &Table<u8> = &[(&["claim"], 1), (&["status", "claim-cookies"], 2)];
        assert_eq!(find(table, br#""status""#), Some(("status", 2)));
        assert_eq!(find(table, br#"{"claim-cookies":1}"#), Some(("claim-cookies", 2)));
        assert_eq!(find(table, br#"{"claim":malformed"#), Some(("claim", 1)));
        for unknown in ["", "{}", r#"{"claim"#, r#"["claim"]"#, r#"{"later":{"claim":1}}"#] {
            assert_eq!(find(table, unknown.as_bytes()), None, "{unknown}");
        }
    }

    #[test]
    fn failure_is_sent_with_its_cause() {
        assert_eq!(response(encode(1)), b"1");
        assert_eq!(response(Err(anyhow::anyhow!("why"))), br#"{"error":"why"}"#);
    }
}
