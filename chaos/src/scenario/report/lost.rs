//! Defines the report's details of individual lost connections.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use super::Age;

/// Details of a lost connection.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LostConnection {
    /// The ID of the client's record of the connection.
    pub id: u64,
    /// The connection's traffic pattern, such as `echo`.
    pub kind: String,
    /// The connection's age group at the time of the fault.
    pub age: Age,
    /// The connection's age at the fault, in milliseconds since connect() returned. The age is negative if the
    /// connection was opened after the fault.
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
    /// The time at which the connection was lost, in milliseconds after the fault.
    pub at_ms: i64,
    /// The time at which the last byte arrived, in milliseconds after the fault.
    pub last_byte_ms: Option<i64>,
    /// The number of exchanges that the connection completed.
    pub exchanges: u64,
    /// The director to which the router sent the connection before the fault.
    pub director_before: Option<String>,
    /// The connection's director once the fault had taken effect. If the connection was on its original director at
    /// that time but moved at another time, this field holds the director that it moved to.
    pub director_after: Option<String>,
    /// Whether the loss is permitted.
    #[serde(rename = "excused")]
    pub permitted: bool,
}

/// The ways in which a connection can be lost.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum LossCause {
    /// The client received a reset.
    Reset,
    /// The connection was silent for too long, and was reset after it already counted as lost.
    SilentThenReset,
    /// The client's kernel timed out waiting for a reply.
    TimedOut,
    /// The remote end closed the connection.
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
