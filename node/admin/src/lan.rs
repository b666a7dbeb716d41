//! Defines the admin API's types for LAN mode, in which directors answer ARP and neighbour solicitations for the VIPs
//! and the LIPs. The director that answers for an address is the address's *holder*.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

/// The holders of the addresses, according to the heartbeats that the responding director receives.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct LanStatus {
    /// The VIPs, followed by the LIPs that are in use.
    pub addresses: Vec<LanAddress>,
}

/// One VIP or LIP on the LAN.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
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

holdfast_schema::labels! {
    /// The use of an address.
    #[derive(Serialize, Deserialize)]
    #[serde(rename_all = "kebab-case")]
    #[cfg_attr(test, derive(schemars::JsonSchema))]
    pub enum AddressKind {
        Vip "vip" "Clients connect to the address.";
        Lip "lip" "Directors send to backends from the address.";
    }
}

holdfast_schema::labels! {
    /// The state of an address.
    #[derive(Serialize, Deserialize)]
    #[serde(rename_all = "kebab-case")]
    #[cfg_attr(test, derive(schemars::JsonSchema))]
    pub enum AddressState {
        Held "held" "A director answers for the address.";
        Probing "probing" "The directors are checking that no other host uses the address.";
        Conflict "conflict"
            "A host outside the cluster answers for the address. The directors do not take such an address, but keep \
             one that they held first.";
        Unheld "unheld" "No director can serve the address now.";
    }
}
