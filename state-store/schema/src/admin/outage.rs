//! Defines the admin API's types for outages. An outage is a fault that directors detect by probing the network and by
//! watching their traffic.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The kinds of outage.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum OutageKind {
    /// A BGP session is down, or the routing daemon BIRD does not respond.
    BgpDown,
    /// The routers do not deliver packets for a VIP to a director.
    VipUndelivered,
    /// The routers do not deliver packets for a LIP to a director.
    LipUndelivered,
    /// The directors' MTUs differ from each other or from the MTU of their router.
    Mtu,
    /// A director drops most of its traffic for a single reason.
    Drops,
    /// Backends pass their health checks, but connections through a listener get no answer.
    ListenerUnanswered,
    /// A BFD session is configured but is not up.
    BfdDown,
    /// A router drops packets whose source is another director's LIP.
    SourceFilter,
    /// Most of a director's traffic is a flood, which the director drops for a single reason.
    Flood,
    /// In LAN mode, a host outside the cluster answers for a VIP or LIP.
    AddressConflict,
    /// In LAN mode, a director cannot use the LAN or an address on it, or directors have different modes.
    Lan,
}

impl OutageKind {
    /// All kinds of outage, ordered so that causes come before their consequences.
    pub const ALL: [OutageKind; 11] = [
        OutageKind::Lan,
        OutageKind::AddressConflict,
        OutageKind::BgpDown,
        OutageKind::VipUndelivered,
        OutageKind::LipUndelivered,
        OutageKind::Mtu,
        OutageKind::Drops,
        OutageKind::ListenerUnanswered,
        OutageKind::BfdDown,
        OutageKind::SourceFilter,
        OutageKind::Flood,
    ];

    /// The name of this kind of outage in the API and in metrics.
    pub const fn label(self) -> &'static str {
        match self {
            OutageKind::BgpDown => "bgp_down",
            OutageKind::VipUndelivered => "vip_undelivered",
            OutageKind::LipUndelivered => "lip_undelivered",
            OutageKind::Mtu => "mtu",
            OutageKind::Drops => "drops",
            OutageKind::ListenerUnanswered => "listener_unanswered",
            OutageKind::BfdDown => "bfd_down",
            OutageKind::SourceFilter => "source_filter",
            OutageKind::Flood => "flood",
            OutageKind::AddressConflict => "address_conflict",
            OutageKind::Lan => "lan",
        }
    }
}

/// A fault that affects clients now, or that will affect them when a director fails.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Outage {
    /// The label of an [`OutageKind`]. Later releases of Holdfast may add kinds.
    pub kind: String,
    /// The affected directors.
    pub directors: Vec<String>,
    /// The cause.
    pub message: String,
    /// The action that the operator can take to end the outage.
    pub remedy: String,
}

impl fmt::Display for Outage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}; remedy: {}", self.message, self.remedy)
    }
}

/// The reason for which a director has recently dropped the most packets.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LeadingDrop {
    /// The drop reason, as it appears in the labels of the metric `holdfast_dropped_packets_total`.
    pub reason: String,
    /// The number of packets that were dropped for this reason during the measurement period.
    pub packets: u64,
    /// The number of all packets that arrived for VIPs and LIPs during the measurement period.
    pub of_packets: u64,
    /// The length of the measurement period, in seconds.
    pub seconds: u32,
}
