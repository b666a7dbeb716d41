//! Defines the state that the LAN thread publishes to the rest of the daemon.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use holdfast_admin::{AddressKind, AddressState};
use holdfast_schema::cluster::DirectorId;

use super::frames::Mac;

/// The state of a director's connection to the LAN.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Attachment {
    /// The director waits for the heartbeats of the other directors before it takes any address.
    #[default]
    Listening,
    /// The director may hold addresses.
    Attached,
    /// A data interface has no carrier.
    NoCarrier,
    /// Nothing arrives from the LAN.
    Silent,
}

/// The state of one address in the cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct AddressView {
    /// Whether the address is a VIP or a LIP.
    pub kind: AddressKind,
    /// The director that answers for the address.
    pub holder: Option<DirectorId>,
    /// The host outside the cluster that answers for the address.
    pub foreign: Option<Mac>,
    /// Whether this director has not yet found the address to be free.
    pub probing: bool,
    /// Whether a director has yet to take or release the address.
    pub moving: bool,
    /// See [`Address::reclaims`](super::address::Address::reclaims).
    pub reclaims: u8,
}

impl AddressView {
    /// The address's state in the admin API.
    pub fn state(&self) -> AddressState {
        match (self.foreign, self.holder) {
            (Some(_), _) => AddressState::Conflict,
            (None, Some(_)) => AddressState::Held,
            (None, None) if self.probing => AddressState::Probing,
            (None, None) => AddressState::Unheld,
        }
    }
}

/// One director's view of the LAN.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct View {
    /// The state of this director's connection.
    pub attachment: Attachment,
    /// Whether no host on the second data interface replies.
    pub second_link_silent: bool,
    /// The directors with which this director exchanges heartbeats.
    pub alive: BTreeSet<DirectorId>,
    /// Whether one of them offers to hold a VIP.
    pub has_successor: bool,
    /// The peer addresses that live directors advertise in their heartbeats. A director advertises its address only
    /// while its store cannot reach some other live director.
    pub peer_addresses: BTreeMap<DirectorId, SocketAddr>,
    /// The VIPs and LIPs that are on the LAN.
    pub addresses: BTreeMap<IpAddr, AddressView>,
}

impl View {
    /// Whether this director can reach the hosts on all its data interfaces.
    pub fn is_usable(&self) -> bool {
        self.attachment == Attachment::Attached && !self.second_link_silent
    }

    /// Whether this director is disconnected from the LAN.
    pub fn is_detached(&self) -> bool {
        matches!(self.attachment, Attachment::NoCarrier | Attachment::Silent)
    }

    /// Whether a holder or the set of live directors has changed. Such a change moves sessions between directors, so
    /// "no such session" answers are not authoritative for a while.
    pub fn moves_sessions_since(&self, old: &View) -> bool {
        let holders = |view: &View| view.addresses.values().map(|a| a.holder).collect::<Vec<_>>();
        holders(self) != holders(old) || self.alive != old.alive
    }

    /// The LIPs for which a host outside the cluster answers.
    pub fn conflicting_lips(&self) -> BTreeSet<IpAddr> {
        let lips = self.addresses.iter().filter(|(_, view)| view.kind == AddressKind::Lip);
        lips.filter(|(_, view)| view.foreign.is_some()).map(|(lip, _)| *lip).collect()
    }

    /// The addresses that a director holds.
    pub fn held_by(&self, director: DirectorId) -> impl Iterator<Item = IpAddr> + '_ {
        let held = self.addresses.iter().filter(move |(_, view)| view.holder == Some(director));
        held.map(|(address, _)| *address)
    }
}
