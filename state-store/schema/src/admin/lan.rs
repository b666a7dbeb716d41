//! Defines the admin API's types for LAN mode, in which directors answer ARP and neighbour solicitations for the VIPs
//! and the LIPs. The director that answers for an address is the address's *holder*.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

/// The holders of the addresses, according to the heartbeats that the responding director receives.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct LanStatus {
    /// The VIPs, followed by the LIPs that are in use.
    pub addresses: Vec<LanAddress>,
}

/// One VIP or LIP on the LAN.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LanAddress {
    /// The address.
    pub address: IpAddr,
    /// Whether the address is a VIP or a LIP.
    pub kind: AddressKind,
    /// Whether a director answers for the address.
    pub state: AddressState,
    /// The name of the director that answers for the address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub holder: Option<String>,
    /// The MAC address of a host outside the cluster that answers for the address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub foreign_mac: Option<String>,
}

/// The use of an address.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum AddressKind {
    /// Clients connect to the address.
    Vip,
    /// Directors send to backends from the address.
    Lip,
}

impl AddressKind {
    /// The name in the API and in metrics.
    pub const fn label(self) -> &'static str {
        match self {
            AddressKind::Vip => "vip",
            AddressKind::Lip => "lip",
        }
    }
}

/// The state of an address.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum AddressState {
    /// A director answers for the address.
    Held,
    /// The directors are checking that no other host uses the address.
    Probing,
    /// A host outside the cluster answers for the address. The directors do not take such an address, but keep one that
    /// they held first.
    Conflict,
    /// No director can serve the address now.
    Unheld,
}

impl AddressState {
    /// The name in the API and in `holdfast status`.
    pub const fn label(self) -> &'static str {
        match self {
            AddressState::Held => "held",
            AddressState::Probing => "probing",
            AddressState::Conflict => "conflict",
            AddressState::Unheld => "unheld",
        }
    }
}
