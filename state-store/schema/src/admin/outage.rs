//! Defines the admin API's types for outages. An outage is a fault that directors detect by probing the network and by
//! watching their traffic. A local IP (LIP) is an address that directors use as the source of their packets to
//! backends.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The kinds of outage.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum OutageKind {
    /// A BGP session is down, or BIRD does not answer.
    BgpDown,
    /// The routers do not deliver packets for a VIP to a director.
    VipUndelivered,
    /// The routers do not deliver packets for a LIP to a director.
    LipUndelivered,
    /// Directors differ in MTU from each other or from their router.
    Mtu,
    /// A director drops most of its traffic for a single reason.
    Drops,
    /// Backends pass their health checks, but connections through a listener get no answer.
    ListenerUnanswered,
    /// BFD is configured and not up.
    BfdDown,
    /// A router drops packets whose source is another director's LIP.
    SourceFilter,
    /// Most of a director's traffic is a flood, which the director drops for a single reason.
    Flood,
}

impl OutageKind {
    /// All kinds of outage, ordered so that causes come before their consequences.
    pub const ALL: [OutageKind; 9] = [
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

    /// The name in the API and in metrics.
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
    /// What the operator can do about the outage.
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
    /// The reason, as in `holdfast_dropped_packets_total`.
    pub reason: String,
    /// Packets dropped for this reason.
    pub packets: u64,
    /// All packets for VIPs and LIPs in the same period.
    pub of_packets: u64,
    /// The length of that period.
    pub seconds: u32,
}
