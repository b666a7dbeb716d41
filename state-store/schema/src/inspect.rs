//! Defines the decisions that the packet path reports to `holdfast explain` and `holdfast capture`.

use serde::{Deserialize, Serialize};

use crate::prefix::Prefix;

/// The decision of a listener's `allow` and `deny` lists about a client.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "json-schema", derive(schemars::JsonSchema))]
pub struct AccessDecision {
    /// Whether the client is admitted.
    pub admitted: bool,
    /// The prefix that decides, or `None` if no prefix contains the client.
    pub prefix: Option<Prefix>,
}

/// The use of one of a listener's limits.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "json-schema", derive(schemars::JsonSchema))]
pub struct LimitUse {
    /// The configuration key.
    pub key: String,
    /// The configured value.
    pub limit: u32,
    /// The number of open sessions that count towards the limit. `None` for a limit on new sessions.
    pub used: Option<u32>,
    /// Whether the limit refuses a new session now.
    pub reached: bool,
}

/// The reason why the scheduler skips a backend.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[cfg_attr(feature = "json-schema", derive(schemars::JsonSchema))]
pub enum Exclusion {
    /// The backend has not passed its health check.
    Unhealthy,
    /// The backend is draining.
    Draining,
    /// The backend is a backup, and the primary backends serve.
    Standby,
    /// The backend is a primary backend, and the backups serve.
    BackupsServe,
    /// The backend's weight is 0.
    ZeroWeight,
    /// The backend has reached its `max-connections`.
    Full,
    /// The backend has the client's own address, which `dnat` cannot serve.
    IsClient,
    /// Backends of another priority serve.
    OtherPriority,
    /// The group has `single-active`, and this is not its active backend.
    NotActive,
}

/// The method by which a backend is chosen.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[cfg_attr(feature = "json-schema", derive(schemars::JsonSchema))]
pub enum ChoiceMethod {
    /// The hash of the client's address and port.
    FlowHash,
    /// The hash of the client's address, or of its persistence prefix.
    ClientHash,
    /// The director's rotation.
    RoundRobin,
    /// The fewest open sessions for the weight.
    LeastConnections,
    /// The client's persistence entry.
    Persistence,
    /// The client had no usable persistence entry, so the scheduler chose a backend for a new entry.
    NewPersistence,
    /// Another director had already sent the same SYN to the backend. With direct server return, the earlier SYN may
    /// instead be that of the previous connection from the same client port.
    RepeatedSyn,
    /// The other directors could not be queried, so a hash replaced the scheduler.
    FallbackHash,
    /// The first backend in the group's order that had room.
    First,
    /// The server ID in the QUIC connection ID.
    ServerId,
}

/// The reason why a session has its backend.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "json-schema", derive(schemars::JsonSchema))]
pub struct Choice {
    /// The method.
    pub method: ChoiceMethod,
    /// Whether the method's first choice was skipped, because it was full or had no route or no free port.
    pub skipped: bool,
    /// Whether another backend had refused the connection before.
    pub retried: bool,
}

/// The point at which a packet was captured.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[cfg_attr(feature = "json-schema", derive(schemars::JsonSchema))]
pub enum CaptureStage {
    /// The packet as it was received.
    In,
    /// The packet after translation, or a packet that the director created.
    Out,
    /// A packet that the director dropped.
    Drop,
}
