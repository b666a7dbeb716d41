//! Parses and encodes the peer messages whose number or size grows with the traffic. These functions are not generic, so
//! they are compiled with this crate's optimisation instead of their caller's.

use serde_json::{Result, from_slice, to_vec};

use crate::load;
use crate::persistence::messages as persistence;
use crate::syn_cookies::BatchRequest;
use crate::syn_cookies::claims::Vote;
use crate::syn_cookies::ledger::LedgerCopy;

/// Parses counts of sessions.
pub fn parse_load(bytes: &[u8]) -> Result<load::Message> {
    from_slice(bytes)
}

/// Parses an update of bindings.
pub fn parse_bindings(bytes: &[u8]) -> Result<persistence::Message> {
    from_slice(bytes)
}

/// Parses a request about bindings.
pub fn parse_persistence(bytes: &[u8]) -> Result<persistence::Request> {
    from_slice(bytes)
}

/// Parses claims of SYN cookies.
pub fn parse_claims(bytes: &[u8]) -> Result<BatchRequest> {
    from_slice(bytes)
}

/// Encodes a response about bindings.
pub fn encode_persistence(response: &persistence::Response) -> Result<Vec<u8>> {
    to_vec(response)
}

/// Encodes the votes on claims of SYN cookies.
pub fn encode_votes(votes: &[Vote]) -> Result<Vec<u8>> {
    to_vec(votes)
}

/// Encodes a copy of the ledger of SYN cookies.
pub fn encode_ledger(copy: &LedgerCopy) -> Result<Vec<u8>> {
    to_vec(copy)
}
