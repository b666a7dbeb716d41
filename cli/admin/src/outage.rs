//! Defines the admin API's types for outages. An outage is a fault that directors detect by probing the network and by
//! watching their traffic.

use std::fmt;

use serde::{Deserialize, Serialize};

holdfast_schema::labels! {
    /// The kinds of outage. Causes come before their consequences.
    pub enum OutageKind {
        Lan "lan" "In LAN mode, a director cannot use the LAN or an address on it, or directors have different modes.";
        AddressConflict "address_conflict" "In LAN mode, a host outside the cluster answers for a VIP or LIP.";
        BgpDown "bgp_down" "All BGP sessions of a director are down, or the routing daemon BIRD does not respond.";
        VipUndelivered "vip_undelivered" "The routers do not deliver packets for a VIP to a director.";
        LipUndelivered "lip_undelivered" "The routers do not deliver packets for a LIP to a director.";
        Mtu "mtu" "The directors' MTUs differ from each other or from the MTU of their router.";
        Drops "drops" "A director drops most of its traffic for a single reason, or sheds new connections.";
        ListenerUnanswered "listener_unanswered"
            "Backends pass their health checks, but connections through a listener get no answer.";
        BfdDown "bfd_down" "A BFD session is configured but is not up.";
        SourceFilter "source_filter" "A router drops packets whose source is another director's LIP.";
        Flood "flood" "Most of a director's traffic is a flood, which the director drops for a single reason.";
        PeerAddress "peer_address" "A director's machine no longer has the address in `peer-address`.";
        Storage "storage" "A director's replicas have stopped, usually because its disk is full or read-only.";
        Interface "interface" "A director cannot forward on one of its data interfaces.";
    }
}

/// A fault that affects clients now, or that will affect them when a director fails.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Outage {
    /// The kind of outage, such as `bgp_down`. Later releases may add kinds. See docs/how-to/troubleshooting.md#outages.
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
#[cfg_attr(test, derive(schemars::JsonSchema))]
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

/// A BGP peer, as one director sees it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct RouterStatus {
    /// The director's name.
    pub director: String,
    /// The router's name in the director's node file.
    pub name: Option<String>,
    /// The router's address.
    pub address: std::net::IpAddr,
    /// The data interface towards the router. It is empty if there is none.
    pub interface: String,
    /// Whether the BGP session is established.
    pub established: bool,
    /// Whether the BFD session is up, if there is one.
    pub bfd_up: Option<bool>,
    /// Whether probes for the VIPs and LIPs return through the router. Only default gateways are probed.
    pub delivers: Option<bool>,
    /// The router's share of the flows that the director sends along its default route.
    pub sent_percent: u8,
}
