//! Defines the admin API's types for outages. An outage is a fault that directors detect by probing the network and by
//! watching their traffic.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::{Finding, FindingKind, Severity};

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

impl Outage {
    /// The kinds of finding that are outages.
    pub const KINDS: &[FindingKind] = {
        use FindingKind::*;
        &[
            Lan,
            AddressConflict,
            BgpDown,
            VipUndelivered,
            LipUndelivered,
            Mtu,
            Drops,
            ListenerUnanswered,
            BfdDown,
            SourceFilter,
            Flood,
            PeerAddress,
            Storage,
            Interface,
        ]
    };

    /// The outage that a finding about directors amounts to, if any.
    pub fn of(finding: &Finding) -> Option<Outage> {
        let Finding { severity, kind, subject, message, remedy } = finding;
        (*severity == Severity::Problem && Outage::KINDS.contains(kind)).then(|| Outage {
            kind: kind.label().to_owned(),
            directors: subject.split(", ").map(str::to_owned).collect(),
            message: message.clone(),
            remedy: remedy.clone(),
        })
    }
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
