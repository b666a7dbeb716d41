//! Defines the report's details of individual lost connections.
//!
//! A connection is lost by silence if its data is overdue for longer than a limit.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use super::Age;

/// Details of a lost connection.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LostConnection {
    /// The ID of its record.
    pub id: u64,
    /// The connection's traffic pattern, such as `echo`.
    pub kind: String,
    /// The connection's age when the fault came.
    pub age: Age,
    /// The connection's age at the fault, in ms since connect() returned. Negative if it was opened after the fault.
    pub age_ms: i64,
    /// The client's address and port.
    pub client: Option<SocketAddr>,
    /// The VIP and port.
    pub vip: SocketAddr,
    /// The backend that answered first.
    pub backend: Option<String>,
    /// The cause of the loss.
    #[serde(rename = "how")]
    pub cause: LossCause,
    /// The error message.
    pub error: String,
    /// The OS error number.
    pub errno: Option<i32>,
    /// When the connection was lost (ms after the fault).
    pub at_ms: i64,
    /// When the last byte came (ms after the fault).
    pub last_byte_ms: Option<i64>,
    /// The number of exchanges that the connection completed.
    pub exchanges: u64,
    /// The director that the router sent it to before the fault.
    pub director_before: Option<String>,
    /// The connection's director after the fault took effect. If the director was still the same then, this is the next
    /// director that the connection moved to.
    pub director_after: Option<String>,
    /// Whether the loss is permitted.
    #[serde(rename = "excused")]
    pub permitted: bool,
}

/// How a connection can be lost.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum LossCause {
    /// The client received a reset.
    Reset,
    /// The connection was silent for too long, and was reset after it already counted as lost.
    SilentThenReset,
    /// The client's kernel timed out waiting for a reply.
    TimedOut,
    /// The other side closed it.
    Closed,
    /// The connection was silent for too long.
    Silence,
    /// The received data was corrupt.
    Damage,
    /// The connection attempt failed or took too long.
    NotOpened,
    /// Anything else.
    Other,
}
