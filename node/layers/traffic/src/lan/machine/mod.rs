//! Decides which addresses this director holds on the LAN. This module does no I/O, and all times are monotonic
//! milliseconds.
//!
//! The announcer's desired routes are this director's *offers*. Directors exchange their offers and the addresses that
//! they hold in heartbeats, and each of them computes the same [assignment](super::assign). In a move between two live
//! directors, the old holder answers until the new holder has taken the address.
//!
//! A director with normal metrics takes the addresses of an isolated holder after 200 ms, even during an election. In
//! other cases, only a director with a quorum takes a VIP from a holder that its store cannot reach.
//!
//! A director declares a silent peer dead only if other frames still arrive from the LAN. If nothing arrives for a
//! second, the director releases all addresses. A leader that has lost the LAN publishes no health results, because its
//! failed checks would mark all backends unhealthy everywhere.
//!
//! A director whose second interface fails raises its metrics, so that its addresses move to other directors. If the
//! backends' whole network fails, all directors raise their metrics, and nothing moves.
//!
//! The daemon keeps a final heartbeat, the *farewell*, in the guard's shared page. The guard broadcasts the farewell if
//! the daemon dies or hangs.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::{IpAddr, SocketAddr};

use holdfast_admin::AddressKind;
use holdfast_node_os::netlink::routes::{
    DesiredRoutes, METRIC_DRAINING, METRIC_OFFLINE, METRIC_WORSE,
};
use holdfast_schema::cluster::DirectorId;
use holdfast_schema::config::limits;

use super::address::{Address, PeerUse};
use super::assign::{Table, assign};
use super::frames::{Form, Mac, Message};
use super::heartbeat::{Entry, Heartbeat, MAX_PAGES, PAGE_ENTRIES, Stamp};
use super::peers::{HEARTBEAT_MS, OVERDUE_MS, Peers};
use super::second_link::SecondLink;
use super::view::{AddressView, Attachment, View};

/// The interval between link checks while a reply is overdue.
const URGENT_MS: u64 = 50;

/// The minimum time between two transmissions of an unchanged table.
const RESEND_MS: u64 = 20;

/// The time for which a director receives heartbeats before it takes any address.
const LISTEN_MS: u64 = 400;

/// After this silence of the whole LAN, the director sends a request to another host.
const LINK_CHECK_MS: u64 = 400;

/// After this silence of the whole LAN, the director releases all addresses.
const DETACHED_MS: u64 = 1_000;

/// A longer pause between two steps is a stall, in which the other directors may have taken over.
const STALL_MS: u64 = 300;

/// The longest time for which a move waits until the two directors can exchange sessions.
const UNLINKED_MS: u64 = 8_000;

/// The delay before a director takes an address from an isolated holder. If all links between the stores have failed,
/// the director detects its own isolation within this time, and nothing moves.
const ISOLATION_SKEW_MS: u64 = 200;

/// The interval between the probes of a free address. It grows if there are more than a hundred addresses.
const WATCH_MS: u64 = 5_000;

/// The interval at which a director announces one of its own LIPs while another director is silent. The silent director
/// may still be running and hold the LIP too. It would then receive the replies for this director's new sessions, and
/// could not forward them. The announcements make hosts send to this director again.
const OWN_LIP_MS: u64 = 500;

/// While another director is silent, this director re-announces its own LIPs this long after announcing any other
/// address. The reason is that two partitioned directors take over each other's LIPs, and announce them at most
/// 100 ms apart. With this delay, the LIP's own director announces last, so hosts keep sending to it.
const OWN_LIP_DELAY_MS: u64 = 120;

/// The maximum number of probes and announcements in one step.
const BURST: usize = 128;

/// The maximum number of ARP frames in one second for announcements and probes. Switches with ARP inspection disable a
/// port that sends more than 15. The remaining frames are reserved for link checks and for the start of a failover.
const ARP_RATE: usize = 8;

/// `ARP_RATE` applies only up to this number of IPv4 addresses. With more addresses, a failover alone can exceed the
/// switches' limit of 15 frames.
const MAX_LIMITED_ADDRESSES: usize = 6;

/// The penalty added to a director's metrics while its second data interface gets no replies. As a candidate to hold an
/// address, the director then ranks below even a draining director.
const METRIC_SILENT: u16 = 1_000;

/// Whether an offer shows that its director has no store, or cannot forward. A move then need not wait until the
/// directors can exchange sessions.
fn has_no_usable_sessions(offer: Option<u16>) -> bool {
    offer.is_some_and(|metric| u32::from(metric) >= METRIC_OFFLINE)
}

/// The inputs that change rarely.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Config {
    /// This director.
    pub me: DirectorId,
    /// This director's boot count.
    pub incarnation: u64,
    /// The distinct MAC addresses of this director's data interfaces, starting with the first interface's.
    pub macs: Vec<Mac>,
    /// The address at which this director's store listens.
    pub peer_address: Option<SocketAddr>,
    /// The time that is added to every timeout, for machines that pause.
    pub slack_ms: u64,
    /// The other members.
    pub others: BTreeSet<DirectorId>,
    /// The members with which this director has been able to exchange sessions for a while.
    pub linked: BTreeSet<DirectorId>,
    /// Whether this director reaches a majority of the voters.
    pub has_quorum: bool,
    /// Whether this director has had no leader since its start, and may therefore have been removed. It then takes no
    /// address for which another director answers, even if that director ignores its heartbeats.
    pub is_unconfirmed: bool,
    /// The VIPs and LIPs that are on the LAN.
    pub addresses: BTreeMap<IpAddr, AddressKind>,
    /// The LIPs from which this director opens sessions.
    pub own_lips: BTreeSet<IpAddr>,
    /// Whether all required data interfaces have a carrier.
    pub carrier: bool,
    /// Whether the LAN has a gateway or a backend. Only then does silence show that this director has lost the LAN.
    pub has_neighbours: bool,
    /// Whether a second data interface exists and has known hosts to send link checks to.
    pub checks_second_link: bool,
}

/// The interface on which a frame has arrived.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Arrival {
    /// The interface that carries the heartbeats.
    First,
    /// The interface named in the most recent [`Output::CheckSecondLink`].
    Second,
    /// Any other data interface.
    Other,
}

/// A frame to send.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Output {
    /// Broadcast a heartbeat.
    Heartbeat(Heartbeat),
    /// Announce that this director holds the address.
    Announce(IpAddr, Form),
    /// Probe whether another host uses the address.
    Probe(IpAddr),
    /// Send a request to one known host, or to several if `urgent` is set.
    CheckLink {
        /// Whether a failover or a release depends on the reply.
        urgent: bool,
    },
    /// Send a link check on the second data interface. If `urgent` is set, send it to additional hosts.
    CheckSecondLink {
        /// Whether the previous request went unanswered.
        urgent: bool,
    },
}

/// The state machine of one director.
#[derive(Debug, Default)]
pub struct Machine {
    config: Config,
    term: u64,
    offers: DesiredRoutes,
    peers: Peers,
    /// See [`Machine::on_proxy`].
    proxies: Vec<Mac>,
    addresses: BTreeMap<IpAddr, Address>,
    attachment: Attachment,
    attached_ms: u64,
    /// The last time at which a host or a director on the LAN showed that it receives this director's frames.
    lan_ms: Option<u64>,
    stepped_ms: u64,
    /// The live directors to and from which addresses may move.
    movable: BTreeSet<DirectorId>,
    /// The time since which this director has been waiting to take addresses from an isolated holder.
    relieving_since_ms: Option<u64>,
    /// Whether the holders must be computed again.
    dirty: bool,
    view: Option<View>,
    table: Vec<(IpAddr, Entry)>,
    version: u32,
    sequence: u64,
    sent_version: u32,
    table_requested: bool,
    heartbeat_ms: u64,
    link_check_ms: u64,
    addresses_due_ms: u64,
    second_link: SecondLink,
    second_link_silent: bool,
    /// The send times of the ARP frames sent within the last second.
    arp_frames: VecDeque<u64>,
}

impl Machine {
    /// Sets the configuration.
    pub fn configure(&mut self, config: Config) {
        if config == self.config {
            return;
        }
        self.addresses.retain(|address, _| config.addresses.contains_key(address));
        for address in config.addresses.keys() {
            self.addresses.entry(*address).or_default();
        }
        if config.macs != self.config.macs {
            self.addresses.values_mut().for_each(Address::announce_now);
            self.table_requested = true;
        }
        // A peer that only the store could reach has held the same addresses, so hosts may still be sending to it.
        let mut unlinked = self.config.linked.difference(&config.linked);
        if unlinked.any(|lost| self.peers.alive().all(|(id, _)| id != *lost)) {
            self.addresses.values_mut().for_each(|address| address.announce_again(self.stepped_ms));
        }
        self.peers.slack_ms = config.slack_ms;
        self.peers.retain(|id| config.others.contains(id));
        (self.config, self.dirty) = (config, true);
    }

    /// Sets the offers. `term` is the number of the guard's releases.
    pub fn offer(&mut self, term: u64, offers: &DesiredRoutes) {
        // The other directors have discarded the table of the previous term.
        self.table_requested |= term != self.term;
        (self.term, self.offers, self.dirty) = (term, offers.clone(), true);
    }

    /// The frame that the guard sends if it releases in the current term.
    pub fn farewell(&self) -> Heartbeat {
        Heartbeat::farewell(self.config.me, self.config.incarnation, self.term, self.macs())
    }

    /// Returns the two MAC addresses for a heartbeat. The first is always that of the first interface; the second
    /// rotates through the other interfaces.
    fn macs(&self) -> [Mac; 2] {
        let Some((first, others)) = self.config.macs.split_first() else {
            return Default::default();
        };
        [*first, *others.get(self.sequence as usize % others.len().max(1)).unwrap_or(first)]
    }

    /// Handles an authentic heartbeat. Returns false if it is a replay or not from another member.
    pub fn on_heartbeat(&mut self, heartbeat: Heartbeat, now_ms: u64) -> bool {
        if !self.config.others.contains(&heartbeat.from) {
            return false;
        }
        let me = (self.config.me, self.config.incarnation);
        if self.config.linked.contains(&heartbeat.from) {
            self.peers.forget_stamp_if_silent(heartbeat.from, now_ms);
        }
        let is_mutual = heartbeat.receives.contains(&me);
        let Some(effect) = self.peers.receive(heartbeat, me, now_ms) else { return false };
        if is_mutual {
            self.lan_ms = Some(now_ms);
        }
        self.dirty |= effect.changed;
        self.table_requested |= effect.needs_table;
        true
    }

    /// Handles an ARP or neighbour discovery message.
    pub fn on_message(&mut self, message: &Message, arrival: Arrival, now_ms: u64) {
        if self.config.macs.contains(&message.mac) {
            return;
        }
        // Count only replies as proof of a working link, because a request does not show that this director can send.
        if message.target.is_none() && !self.peers.has_mac(message.mac) {
            match arrival {
                Arrival::First => self.lan_ms = Some(now_ms),
                Arrival::Second => self.second_link.on_reply(),
                Arrival::Other => {}
            }
        }
        if let Some(address) = message.sender.and_then(|sender| self.addresses.get_mut(&sender))
            && !self.peers.has_live_mac(message.mac)
            && !self.proxies.contains(&message.mac)
        {
            let before = address.foreign();
            if self.peers.has_mac(message.mac) && (address.is_held() || !self.config.is_unconfirmed)
            {
                address.on_silent_rival()
            } else {
                address.on_foreign(message.mac, now_ms)
            }
            self.dirty |= address.foreign() != before;
            self.addresses_due_ms = self.addresses_due_ms.min(address.due_ms());
        }
    }

    /// Handles a host that answers for an address that no host can have. It answers all requests in the name of others,
    /// as the networks of some providers do, and is therefore no conflict.
    pub fn on_proxy(&mut self, mac: Mac) {
        self.proxies.retain(|known| *known != mac);
        self.proxies.insert(0, mac);
        self.proxies.truncate(limits::INTERFACES);
        for address in self.addresses.values_mut().filter(|address| address.foreign() == Some(mac))
        {
            address.forget_foreign();
            self.dirty = true;
        }
    }

    /// Whether a host outside the cluster answers for an address.
    pub fn is_in_conflict(&self, address: IpAddr) -> bool {
        self.addresses.get(&address).is_some_and(|address| address.foreign().is_some())
    }

    /// Whether this director answers for an address.
    pub fn holds(&self, address: IpAddr) -> bool {
        self.addresses.get(&address).is_some_and(Address::is_held)
    }

    /// Returns the holders of all addresses, if they have been computed again since the last call.
    pub fn take_view(&mut self) -> Option<View> {
        self.view.take()
    }

    /// Advances the machine. Call this before answering any request.
    pub fn step(&mut self, now_ms: u64) -> Vec<Output> {
        self.track_attachment(now_ms);
        let checks_second = self.config.checks_second_link && self.config.carrier;
        let second_check =
            self.second_link.poll(now_ms, self.config.slack_ms).filter(|_| checks_second);
        if !checks_second {
            self.second_link.on_reply();
        }
        let is_silent = self.second_link.is_silent(self.config.slack_ms);
        self.dirty |= std::mem::replace(&mut self.second_link_silent, is_silent) != is_silent;
        self.dirty |= self.peers.expire(now_ms, self.lan_ms.unwrap_or(0));
        let movable = self.peers.alive().filter(|(id, peer)| {
            self.config.linked.contains(id)
                || self.movable.contains(id)
                || peer.alive_since_ms.is_some_and(|since| now_ms >= since + UNLINKED_MS)
        });
        let movable: BTreeSet<DirectorId> = movable.map(|(id, _)| id).collect();
        self.dirty |= movable != self.movable;
        self.movable = movable;
        self.dirty |= self.relieving_since_ms.is_some();
        if std::mem::take(&mut self.dirty) {
            self.decide();
        }
        // Announcements go first, so that the hosts have switched before the old holder releases an address.
        let mut out = Vec::new();
        if self.attachment == Attachment::Attached && now_ms >= self.addresses_due_ms {
            // Postpone announcements if a peer's heartbeat is overdue and nothing else has arrived from the LAN since.
            // This director may have lost the LAN, and an announcement would then draw the hosts away from the new
            // holder.
            if self.peers.any_unexplained(now_ms, self.lan_ms.unwrap_or(0)) {
                self.addresses_due_ms = now_ms + 10
            } else {
                self.poll_addresses(now_ms, &mut out)
            }
        }
        if self.config.carrier {
            // A sole director sends heartbeats too, so that `holdfast setup` does not create a second cluster beside it.
            self.send_heartbeats(now_ms, &mut out);
        }
        if self.config.carrier && !self.config.others.is_empty() {
            self.check_link(now_ms, &mut out);
        }
        out.extend(second_check.map(|urgent| Output::CheckSecondLink { urgent }));
        out
    }

    /// The time until the next step is due.
    pub fn pause_ms(&self, now_ms: u64) -> u64 {
        let mut due_ms = now_ms + HEARTBEAT_MS;
        if self.dirty {
            due_ms = now_ms;
        } else if self.table_requested || self.peers.any_overdue(now_ms) {
            due_ms = now_ms + 10;
        }
        if self.attachment == Attachment::Attached {
            due_ms = due_ms.min(self.addresses_due_ms);
        }
        if self.config.carrier {
            due_ms = due_ms.min(self.heartbeat_ms + HEARTBEAT_MS);
        }
        due_ms.saturating_sub(now_ms).max(1)
    }

    fn track_attachment(&mut self, now_ms: u64) {
        let (alone, slack_ms) = (self.config.others.is_empty(), self.config.slack_ms);
        if alone || !self.config.has_neighbours {
            self.lan_ms = Some(now_ms);
        }
        let paused_ms = now_ms - std::mem::replace(&mut self.stepped_ms, now_ms);
        let stalled = paused_ms > STALL_MS + slack_ms && !alone;
        if paused_ms >= OVERDUE_MS {
            self.peers.discount_pause(paused_ms, now_ms);
        }
        if stalled {
            // Advance `lan_ms` by the length of the stall. This director was not listening then, so that time must not
            // count as silence on the LAN.
            self.lan_ms = self.lan_ms.map(|at_ms| now_ms.min(at_ms + paused_ms));
        }
        let offers_any = |table: &Table| table.values().any(|entry| entry.offer.is_some());
        let may_be_replaced = stalled
            && (self.attachment != Attachment::Attached
                || self.peers.alive().any(|(_, peer)| peer.table.as_ref().is_none_or(offers_any)));
        let attachment = match self.attachment {
            _ if !self.config.carrier => Attachment::NoCarrier,
            _ if self.lan_ms.is_none_or(|at| now_ms >= at + DETACHED_MS + slack_ms) => {
                Attachment::Silent
            }
            Attachment::Listening | Attachment::Attached if !may_be_replaced => {
                let listened = alone || now_ms >= self.attached_ms + LISTEN_MS;
                if listened { Attachment::Attached } else { self.attachment }
            }
            _ => {
                self.attached_ms = now_ms;
                Attachment::Listening
            }
        };
        if attachment == self.attachment {
            return;
        }
        if matches!(attachment, Attachment::NoCarrier | Attachment::Silent) {
            // Other hosts may take the addresses while this director is away, so all are probed again.
            self.addresses.values_mut().for_each(Address::reset);
            self.peers.expire_all();
        }
        (self.attachment, self.dirty) = (attachment, true);
    }

    fn own_table(&self) -> Table {
        let attached = self.attachment == Attachment::Attached;
        let entry = |((ip, kind), address): ((&IpAddr, &AddressKind), &Address)| {
            let offer = self.offers.get(ip).filter(|_| attached && address.is_usable());
            let offer = offer.map(|metric| u16::try_from(*metric).unwrap_or(u16::MAX));
            let offer = offer.map(|metric| {
                metric.saturating_add(u16::from(self.second_link_silent) * METRIC_SILENT)
            });
            let (held, foreign) = (address.is_held(), address.foreign());
            (*ip, Entry { kind: *kind, offer, held, takes: address.takes(), foreign })
        };
        self.config.addresses.iter().zip(self.addresses.values()).map(entry).collect()
    }

    /// Takes and releases addresses.
    fn decide(&mut self) {
        let (me, peers) = (self.config.me, &self.peers);
        let others: Vec<(DirectorId, &Table)> =
            peers.alive().filter_map(|(id, peer)| Some((id, peer.table.as_ref()?))).collect();
        let informed = others.len() == peers.alive().count();
        let rivals = |ip: &IpAddr| -> Vec<DirectorId> {
            let holding = others.iter().filter(|(_, table)| table.get(ip).is_some_and(|e| e.held));
            holding.map(|(id, _)| *id).collect()
        };
        for (ip, address) in &mut self.addresses {
            let is_director = |mac| {
                if self.config.is_unconfirmed {
                    peers.has_live_mac(mac)
                } else {
                    peers.has_mac(mac)
                }
            };
            if address.foreign().is_some_and(is_director) {
                address.forget_foreign();
            }
            let claims = others.iter().filter_map(|(director, table)| {
                let Entry { held, takes, .. } = *table.get(ip)?;
                Some(PeerUse { director: *director, held, takes })
            });
            address.set_claims(claims.collect());
        }
        let own = self.own_table();
        let wanted = assign(&others.iter().copied().chain([(me, &own)]).collect::<Vec<_>>());
        let mut addresses = BTreeMap::new();
        let relieving_since_ms = self.relieving_since_ms.take().unwrap_or(self.stepped_ms);
        for ((ip, address), entry) in self.addresses.iter_mut().zip(own.values()) {
            let (rivals, wanted) = (rivals(ip), wanted.get(ip).copied());
            if entry.offer.is_none() {
                address.release();
            } else if wanted == Some(me) {
                // A holder's newest sessions are lost if its VIP moves to a director that cannot query it. That is
                // justified only if the new holder is still part of the cluster.
                let may_move_from = |id| {
                    let Config { linked, has_quorum, .. } = &self.config;
                    let offer = others
                        .iter()
                        .find(|(other, _)| other == id)
                        .and_then(|(_, t)| t.get(ip)?.offer);
                    // A normal offer shows that this director reaches a majority, even during an election.
                    let relieves = self.movable.contains(id)
                        && entry.offer.is_some_and(|own| u32::from(own) < METRIC_WORSE)
                        && offer.is_some_and(|metric| {
                            (METRIC_WORSE..METRIC_DRAINING).contains(&u32::from(metric))
                        });
                    if relieves {
                        self.relieving_since_ms = Some(relieving_since_ms);
                        return self.stepped_ms >= relieving_since_ms + ISOLATION_SKEW_MS;
                    }
                    has_no_usable_sessions(offer)
                        || self.movable.contains(id)
                            && (linked.contains(id)
                                || *has_quorum
                                || entry.kind == AddressKind::Lip)
                };
                if !entry.held && informed && rivals.iter().all(may_move_from) {
                    address.take();
                }
            } else if wanted.is_some_and(|id| {
                rivals.contains(&id)
                    && (self.movable.contains(&id) || has_no_usable_sessions(entry.offer))
            }) {
                address.release();
            }
            self.dirty |= address.is_held() != entry.held;
            let holders: Vec<_> =
                address.is_held().then_some(me).into_iter().chain(rivals).collect();
            let reported = || others.iter().find_map(|(_, table)| table.get(ip)?.foreign);
            let view = AddressView {
                kind: entry.kind,
                holder: holders.first().copied(),
                foreign: address.foreign().or_else(reported),
                probing: self.attachment != Attachment::Silent
                    && self.config.carrier
                    && !address.is_usable(),
                moving: holders != wanted.as_slice(),
                reclaims: address.reclaims(),
            };
            addresses.insert(*ip, view);
        }
        // Add the addresses that only other directors report. Another director can hold an address on an interface that
        // this director lacks.
        for (id, table) in &others {
            for (ip, Entry { kind, foreign, .. }) in table.iter().filter(|(_, entry)| entry.held) {
                let (kind, holder, foreign) = (*kind, Some(*id), *foreign);
                let (probing, moving, reclaims) = Default::default();
                addresses.entry(*ip).or_insert(AddressView {
                    kind,
                    holder,
                    foreign,
                    probing,
                    moving,
                    reclaims,
                });
            }
        }
        let alive = peers.alive().map(|(id, _)| id).collect();
        let mut entries = others.iter().flat_map(|(_, table)| table.values());
        self.view = Some(View {
            attachment: self.attachment,
            second_link_silent: self.second_link_silent,
            alive,
            has_successor: entries.any(|e| e.kind == AddressKind::Vip && e.offer.is_some()),
            peer_addresses: peers.alive().filter_map(|(id, p)| Some((id, p.address?))).collect(),
            addresses,
        });
        let table: Vec<_> = self.own_table().into_iter().take(MAX_PAGES * PAGE_ENTRIES).collect();
        if table != self.table {
            (self.table, self.version) = (table, self.version.wrapping_add(1));
        }
        self.addresses_due_ms = 0;
    }

    fn poll_addresses(&mut self, now_ms: u64, out: &mut Vec<Output>) {
        let watch_ms = WATCH_MS.max(self.addresses.len() as u64 * WATCH_MS / 100);
        let is_limited = self
            .addresses
            .keys()
            .take_while(|ip| ip.is_ipv4())
            .nth(MAX_LIMITED_ADDRESSES)
            .is_none();
        let (own_lips, any_silent) =
            (&self.config.own_lips, self.peers.alive().count() < self.config.others.len());
        let is_defended = |ip: &IpAddr| any_silent && own_lips.contains(ip);
        let reserved =
            own_lips.iter().filter(|ip| any_silent && ip.is_ipv4()).take(ARP_RATE / 4).count();
        let longest_pause_ms = |ip: &IpAddr| {
            if is_defended(ip) { OWN_LIP_MS * own_lips.len() as u64 } else { 6 * watch_ms }
        };
        let frames = &mut self.arp_frames;
        frames.retain(|at_ms| now_ms < at_ms + 1_000);
        let mut postponed = false;
        // Urgent announcements come first, then the probes, and then the repeated announcements.
        for (probes, repeats) in [(false, false), (true, false), (false, true)] {
            for (ip, address) in &mut self.addresses {
                let counts = is_limited && ip.is_ipv4();
                if out.len() >= BURST || !(probes || repeats || address.is_urgent()) {
                    continue;
                }
                // Reserve part of the ARP rate limit for this director's own LIPs. While a peer is silent, each
                // announcement of another address is soon followed by announcements of these LIPs.
                let needed = if repeats && !is_defended(ip) { reserved } else { 0 };
                if (probes || repeats) && counts && frames.len() + needed >= ARP_RATE {
                    postponed = true;
                    continue;
                }
                let before = (address.is_usable(), address.foreign());
                let output = if probes {
                    address.poll_probe(now_ms, watch_ms).then_some(Output::Probe(*ip))
                } else {
                    address
                        .poll_announcement(now_ms, longest_pause_ms(ip))
                        .map(|form| Output::Announce(*ip, form))
                };
                frames.extend(output.as_ref().filter(|_| counts).map(|_| now_ms));
                out.extend(output);
                self.dirty |= before != (address.is_usable(), address.foreign());
            }
            if any_silent
                && out.iter().any(|o| matches!(o, Output::Announce(ip, _) if !is_defended(ip)))
            {
                for (_, lip) in self.addresses.iter_mut().filter(|(ip, _)| is_defended(ip)) {
                    lip.announce_once_at(now_ms + OWN_LIP_DELAY_MS, OWN_LIP_MS);
                }
            }
        }
        let due_ms = self.addresses.values().map(Address::due_ms).min().unwrap_or(u64::MAX);
        self.addresses_due_ms = if postponed { due_ms.max(now_ms + URGENT_MS) } else { due_ms };
    }

    /// Sends the whole table if it is new or was requested, and otherwise one page in each interval.
    fn send_heartbeats(&mut self, now_ms: u64, out: &mut Vec<Output>) {
        let since_ms = now_ms.saturating_sub(self.heartbeat_ms);
        let wants_reply = self.peers.any_incomplete();
        let pages = self.table.len().div_ceil(PAGE_ENTRIES).max(1);
        let is_new = self.version != self.sent_version;
        let count = if is_new || (self.table_requested && since_ms >= RESEND_MS) {
            (self.sent_version, self.table_requested) = (self.version, false);
            pages.max(self.config.macs.len().saturating_sub(1))
        } else if since_ms >= HEARTBEAT_MS {
            1
        } else {
            return;
        };
        self.heartbeat_ms = now_ms;
        let Config { me, incarnation, .. } = self.config;
        let is_unlinked = self.peers.alive().any(|(id, _)| !self.config.linked.contains(&id));
        for _ in 0..count {
            self.sequence += 1;
            let page = (self.sequence % pages as u64) as usize;
            out.push(Output::Heartbeat(Heartbeat {
                from: me,
                stamp: Stamp { incarnation, term: self.term, sequence: self.sequence },
                macs: self.macs(),
                wants_reply,
                receives: self.peers.received(now_ms),
                version: self.version,
                page: page as u16,
                pages: pages as u16,
                entries: self.table.chunks(PAGE_ENTRIES).nth(page).unwrap_or_default().to_vec(),
                peer_address: self.config.peer_address.filter(|_| is_unlinked),
            }));
        }
    }

    /// Provokes a reply from the LAN, to distinguish the failure of another director from the loss of the LAN.
    fn check_link(&mut self, now_ms: u64, out: &mut Vec<Output>) {
        let silent_ms = self.lan_ms.map_or(u64::MAX, |at| now_ms.saturating_sub(at));
        let overdue = self.peers.any_unexplained(now_ms, self.lan_ms.unwrap_or(0));
        let interval_ms = if silent_ms >= DETACHED_MS { LINK_CHECK_MS } else { URGENT_MS };
        if (overdue || silent_ms >= LINK_CHECK_MS) && now_ms >= self.link_check_ms + interval_ms {
            self.link_check_ms = now_ms;
            let urgent = overdue || silent_ms >= LINK_CHECK_MS + 2 * URGENT_MS;
            out.push(Output::CheckLink { urgent });
        }
    }
}

#[cfg(test)]
mod tests;
