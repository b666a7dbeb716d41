//! Defines the admin API's description of the directors' machines, which `holdfast doctor` and `holdfast router-config`
//! use.

use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};

/// The machines of the directors that responded. The responding director comes first.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct MachineList {
    /// The machines.
    pub machines: Vec<MachineEntry>,
    /// The directors that did not respond.
    pub missing: Vec<String>,
}

/// A machine, and how its clock compares with the responding director's clock.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct MachineEntry {
    /// The machine's description of itself.
    #[serde(flatten)]
    pub machine: Machine,
    /// The number of milliseconds by which the machine's clock is ahead.
    pub clock_offset_ms: i64,
    /// The duration of the query. The offset is accurate to half of this time.
    pub round_trip_ms: u64,
    /// The smoothed round trip of the connection to the machine, or 0 if it is unknown.
    #[serde(default)]
    pub link_round_trip_ms: u64,
}

/// A director's description of its machine.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Machine {
    /// The director's name.
    pub director: String,
    /// `interface`, followed by `second-interface` and `extra-interfaces`.
    pub interfaces: Vec<DataInterface>,
    /// The number of workers.
    pub workers: u16,
    /// `bgp` or `lan`, or `None` if the director announces nothing.
    pub announce: Option<holdfast_schema::config::AnnounceMode>,
    /// The machine's wall clock, in milliseconds since the Unix epoch.
    pub unix_ms: u64,
    /// The address at which the director serves the admin API over TLS.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub admin_address: Option<SocketAddr>,
    /// The directors' AS number, if the node file declares peers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub local_as: Option<u32>,
    /// The BGP peers that the node file declares.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub peers: Vec<holdfast_config::PeerSpec>,
    /// The global addresses of the loopback interface.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub loopbacks: Vec<IpAddr>,
}

/// An interface that carries VIP and LIP traffic.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct DataInterface {
    /// The interface's name.
    pub name: String,
    /// The interface's addresses, without IPv6 link-local addresses.
    pub addresses: Vec<IpAddr>,
}
