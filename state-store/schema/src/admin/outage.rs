//! Outages that directors find by probing the network and watching their traffic.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The kinds of outage.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum OutageKind {
    /// A BGP session is down, or BIRD does not answer.
    BgpDown,
    /// The routers do not deliver a VIP.
    VipUndelivered,
    /// The routers do not deliver a LIP.
    LipUndelivered,
    /// Directors differ in MTU from each other or from their router.
    Mtu,
    /// One drop reason accounts for most of a director's traffic.
    Drops,
    /// Backends pass their checks, but connections through a listener get no answer.
    ListenerUnanswered,
    /// BFD is configured and not up.
    BfdDown,
    /// A router drops packets whose source is another director's LIP.
    SourceFilter,
    /// Most of a director's traffic is a flood that it drops for one reason.
    Flood,
}

impl OutageKind {
    /// All kinds, causes before their consequences.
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

/// A fault that affects clients now, or will when a director fails.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Outage {
    /// An [`OutageKind`]'s label. Later releases may add kinds.
    pub kind: String,
    /// The affected directors.
    pub directors: Vec<String>,
    /// The cause.
    pub message: String,
    /// What to do.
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
