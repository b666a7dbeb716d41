//! Tracks the other directors by their heartbeats on the LAN. This module does no I/O.
//!
//! A heartbeat counts only if it lists this director's current boot count among the directors that its sender receives.
//! A recording from before this director's start therefore has no effect, and a director that can send but not receive
//! counts as dead.
//!
//! Every 25 ms, a director broadcasts its offers and the addresses that it holds. A peer is dead after 100 ms of
//! silence. Before format 12 that takes 350 ms, because release 0.6.0 sends less often. Heartbeats carry an HMAC-SHA256
//! whose key all directors share. To defeat replays, a heartbeat's boot count, term and sequence number must increase.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use holdfast_schema::cluster::DirectorId;
use holdfast_schema::config::limits;

use super::assign::Table;
use super::frames::Mac;
use super::heartbeat::{Entry, Heartbeat, Stamp};

/// The interval between heartbeats.
pub const HEARTBEAT_MS: u64 = 25;

/// After this silence a director is overdue: two of its heartbeats are missing.
pub const OVERDUE_MS: u64 = 2 * HEARTBEAT_MS + 10;

/// After this silence a director is dead. Its addresses then move before TCP's first retransmission, at 200 ms.
pub const DEAD_MS: u64 = 4 * HEARTBEAT_MS;

/// After receiving a peer's heartbeat, this director lists that peer in its own heartbeats for this long. If this
/// director can send but not receive, the others therefore declare it dead after this time plus [`DEAD_MS`].
const LISTED_MS: u64 = DEAD_MS + HEARTBEAT_MS;

/// How long a director must be silent before its last `Stamp` may be forgotten. This is long enough for the store to
/// detect whether that director has died.
const STAMP_MS: u64 = 2_000;

/// Another director.
#[derive(Debug, Default)]
pub struct Peer {
    stamp: Stamp,
    /// The MAC addresses of the last heartbeats, newest first.
    macs: Vec<Mac>,
    received_ms: u64,
    /// The time of the last heartbeat that counted.
    confirmed_ms: u64,
    /// The time since which the director has been alive.
    pub alive_since_ms: Option<u64>,
    /// The director's last complete table.
    pub table: Option<Table>,
    /// The peer address in the director's last heartbeat.
    pub address: Option<SocketAddr>,
    version: u32,
    /// The pages of a newer table that is still incomplete.
    pages: BTreeMap<u16, Vec<(IpAddr, Entry)>>,
}

impl Peer {
    fn die(&mut self) {
        (self.alive_since_ms, self.table) = (None, None);
        self.pages.clear();
    }

    /// Stores a page. Returns whether it completes a new table.
    fn store(&mut self, heartbeat: Heartbeat) -> bool {
        if heartbeat.version != self.version {
            self.version = heartbeat.version;
            self.pages.clear();
        } else if self.table.is_some() && self.pages.is_empty() {
            return false;
        }
        self.pages.insert(heartbeat.page, heartbeat.entries);
        let complete = self.pages.len() == usize::from(heartbeat.pages);
        if complete {
            self.table = Some(std::mem::take(&mut self.pages).into_values().flatten().collect());
        }
        complete
    }
}

/// The effect of a heartbeat.
#[derive(Clone, Copy, Debug, Default)]
pub struct Effect {
    /// The set of live directors, or a table, has changed.
    pub changed: bool,
    /// The sender needs this director's table.
    pub needs_table: bool,
}

/// The other directors.
#[derive(Debug, Default)]
pub struct Peers {
    all: BTreeMap<DirectorId, Peer>,
    /// The time that is added to the timeouts.
    pub slack_ms: u64,
}

impl Peers {
    /// Handles an authentic heartbeat. `me` is this director with its boot count. Returns `None` for a replay.
    pub fn receive(
        &mut self,
        heartbeat: Heartbeat,
        me: (DirectorId, u64),
        now_ms: u64,
    ) -> Option<Effect> {
        let peer = self.all.entry(heartbeat.from).or_default();
        if heartbeat.stamp <= peer.stamp {
            return None;
        }
        let restarted = heartbeat.stamp.incarnation != peer.stamp.incarnation;
        let is_new = restarted || now_ms >= peer.received_ms + LISTED_MS + self.slack_ms;
        (peer.stamp, peer.received_ms) = (heartbeat.stamp, now_ms);
        peer.macs.retain(|mac| !restarted && !heartbeat.macs.contains(mac));
        peer.macs.splice(..0, heartbeat.macs);
        peer.macs.truncate(limits::INTERFACES);
        let mut effect = Effect { changed: is_new, needs_table: is_new };
        if restarted || heartbeat.is_farewell() {
            peer.die();
            effect.changed = true;
        }
        if heartbeat.receives.contains(&me) {
            if peer.alive_since_ms.is_none() {
                peer.alive_since_ms = Some(now_ms);
                effect = Effect { changed: true, needs_table: true };
            }
            peer.confirmed_ms = now_ms;
            effect.needs_table |= heartbeat.wants_reply;
            effect.changed |= peer.address != heartbeat.peer_address;
            peer.address = heartbeat.peer_address;
            effect.changed |= peer.store(heartbeat);
        }
        Some(effect)
    }

    /// Forgets a silent director's last `Stamp`, so that its next heartbeat is accepted even with an older stamp. Call
    /// this only if the store can still reach that director. Such a director is running, but its heartbeats may look
    /// outdated if its machine was cloned or reverted to a snapshot.
    pub fn forget_stamp_if_silent(&mut self, id: DirectorId, now_ms: u64) {
        if let Some(peer) =
            self.all.get_mut(&id).filter(|p| now_ms >= p.received_ms + STAMP_MS + self.slack_ms)
        {
            peer.stamp = Stamp::default();
        }
    }

    /// Declares silent directors dead, and returns whether there were any. `lan_ms` is the last time at which anything
    /// was received from the LAN. If the whole LAN fell silent with a director, the fault is probably local.
    pub fn expire(&mut self, now_ms: u64, lan_ms: u64) -> bool {
        let mut changed = false;
        for peer in self.all.values_mut().filter(|peer| peer.alive_since_ms.is_some()) {
            if now_ms >= peer.confirmed_ms + DEAD_MS + self.slack_ms
                && lan_ms > peer.confirmed_ms + OVERDUE_MS + self.slack_ms
            {
                peer.die();
                changed = true;
            }
        }
        changed
    }

    /// Discounts a pause of this director, in which it may have missed heartbeats.
    pub fn discount_pause(&mut self, paused_ms: u64, now_ms: u64) {
        for peer in self.all.values_mut().filter(|peer| peer.alive_since_ms.is_some()) {
            peer.received_ms = now_ms.min(peer.received_ms + paused_ms);
            peer.confirmed_ms = now_ms.min(peer.confirmed_ms + paused_ms);
        }
    }

    /// Declares all directors dead.
    pub fn expire_all(&mut self) {
        self.all.values_mut().for_each(Peer::die);
    }

    /// Forgets the directors that are no longer members.
    pub fn retain(&mut self, is_member: impl Fn(&DirectorId) -> bool) {
        self.all.retain(|id, _| is_member(id));
    }

    /// The live directors.
    pub fn alive(&self) -> impl Iterator<Item = (DirectorId, &Peer)> {
        self.all.iter().filter(|(_, p)| p.alive_since_ms.is_some()).map(|(id, peer)| (*id, peer))
    }

    /// Whether a live director's heartbeat is late.
    pub fn any_overdue(&self, now_ms: u64) -> bool {
        self.alive().any(|(_, peer)| now_ms >= peer.confirmed_ms + OVERDUE_MS + self.slack_ms)
    }

    /// Whether a live director's heartbeat is late, and nothing else has arrived from the LAN since it became late.
    pub fn any_unexplained(&self, now_ms: u64, lan_ms: u64) -> bool {
        self.alive().any(|(_, peer)| {
            (lan_ms..=now_ms).contains(&(peer.confirmed_ms + OVERDUE_MS + self.slack_ms))
        })
    }

    /// Whether pages of a live director's newest table are missing.
    pub fn any_incomplete(&self) -> bool {
        self.alive().any(|(_, peer)| !peer.pages.is_empty())
    }

    /// The directors whose heartbeats arrive, with their boot counts.
    pub fn received(&self, now_ms: u64) -> Vec<(DirectorId, u64)> {
        let recent = self
            .all
            .iter()
            .filter(|(_, peer)| now_ms < peer.received_ms + LISTED_MS + self.slack_ms);
        recent.map(|(id, peer)| (*id, peer.stamp.incarnation)).collect()
    }

    /// Whether a MAC address belongs to a live director.
    pub fn has_live_mac(&self, mac: Mac) -> bool {
        self.alive().any(|(_, peer)| peer.macs.contains(&mac))
    }

    /// Whether a MAC address belongs to a director, dead or alive.
    pub fn has_mac(&self, mac: Mac) -> bool {
        self.all.values().any(|peer| peer.macs.contains(&mac))
    }
}
