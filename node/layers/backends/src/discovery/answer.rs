//! Defines the result of one query of a discovery source, in the same form for all types of source.

use std::net::{IpAddr, SocketAddr};
use std::time::SystemTime;

/// One address that a source lists.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Entry {
    /// The address. Port 0 means that neither the source nor its settings give a port.
    pub address: SocketAddr,
    /// The position of this target's SRV priority among the priorities in the DNS answer. The preferred priority has
    /// rank 0, and targets of any other rank are backups.
    pub rank: u16,
    /// The weight, if the source gives one.
    pub weight: Option<u16>,
}

impl Entry {
    /// An entry for a primary backend. `default_port` applies if the address has no port.
    pub fn new(address: SocketAddr, default_port: Option<u16>, weight: Option<u16>) -> Entry {
        let port = Some(address.port()).filter(|port| *port != 0).or(default_port).unwrap_or(0);
        // Rebuilding the address drops an IPv6 scope, which the cluster's state does not store.
        Entry { address: SocketAddr::new(address.ip(), port), rank: 0, weight }
    }
}

/// An address family.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Family {
    Ipv4,
    Ipv6,
}

impl Family {
    pub fn of(ip: IpAddr) -> Family {
        if ip.is_ipv4() { Family::Ipv4 } else { Family::Ipv6 }
    }
}

/// The result of one query.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Answer {
    /// The addresses.
    pub entries: Vec<Entry>,
    /// A description of each item that is not an address.
    pub invalid: Vec<String>,
    /// The family and port of each DNS lookup that failed. The backends that such a lookup may have returned earlier
    /// have not vanished.
    pub failed_lookups: Vec<(Family, u16)>,
    /// The reason why the query failed completely or in part.
    pub error: Option<String>,
    /// The form in which a name server has denied that the name has records.
    pub denial: Option<String>,
    /// When the file of a file source was last written or renamed on this machine.
    pub written: Option<SystemTime>,
}

impl Answer {
    /// Whether a failure may have kept this address out of the answer.
    pub fn may_lack(&self, address: SocketAddr) -> bool {
        let family = Family::of(address.ip());
        let covers = |(failed, port): &(Family, u16)| {
            *failed == family && (*port == address.port() || self.entries.is_empty())
        };
        self.failed_lookups.iter().any(covers)
            || self.error.is_some() && self.failed_lookups.is_empty()
    }

    /// The answer of a query that failed completely.
    pub fn failed(error: String) -> Answer {
        Answer { error: Some(error), ..Answer::default() }
    }
}
