//! Simulates a member's machine without traffic: its store, its relay and its leases for `single-active`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use holdfast_node_backends::single_active::{
    Claims, Knowledge, Participant, Request, TieBreakerGrants,
};
use holdfast_schema::bucket::ShardId;
use holdfast_schema::cluster::{BackendId, DirectorId, GroupId};
use holdfast_schema::flow::FlowKey;
use holdfast_schema::session::{
    Incarnation, SessionLookup, SessionRecord, SessionSink, SessionUpdate,
};
use holdfast_state_store::life::Event;
use holdfast_state_store::liveness::links::{Broken, Links};
use holdfast_state_store::permissions::{Privilege, Role};

use crate::director::message::Message;
use crate::director::store::{Disks, DriverKind, SimStore, StoreMessage};
use crate::plan::Without;

/// The interval between the notices to removed members.
const NOTICE_INTERVAL_MS: u64 = 3_000;

/// What members exchange.
pub(super) enum Packet {
    /// A message of the store, or a heartbeat with its sender's broken links.
    Message(Message, Broken),
    /// The probe of a broken link, which says whether its sender receives nothing.
    Probe(bool),
    /// A request for leases, and the time at which it was sent.
    Claims(Claims, u64),
    Grants(Claims, u64, BTreeSet<GroupId>),
    /// Reports the recipient's removal.
    Removed,
}

struct NoSessions;

impl SessionSink for NoSessions {
    fn created(&self, _: &SessionRecord) {}
    fn updated(&self, _: &SessionUpdate) {}
    fn expired(&self, _: &FlowKey, _: &Incarnation) {}
    fn installed(&self, _: ShardId, _: &[SessionRecord]) {}
    fn duplicate_found(&self, _: &SessionRecord) {}
    fn find(&self, _: &FlowKey) -> SessionLookup {
        SessionLookup::NotFound
    }
}

/// A running daemon.
pub(super) struct Process {
    me: DirectorId,
    pub incarnation: u64,
    without: Option<Without>,
    pub store: SimStore,
    pub links: Links,
    /// The first relay for each peer whose link is broken.
    pub detours: BTreeMap<DirectorId, DirectorId>,
    leases: Participant,
    grants: TieBreakerGrants,
    notice_ms: u64,
    /// The packets that have not left yet.
    pub out: Vec<(DirectorId, Packet)>,
}

impl Process {
    pub fn start(
        me: DirectorId,
        disks: &Disks,
        seed: u64,
        without: Option<Without>,
        now_us: u64,
    ) -> Process {
        let (incarnation, unclean) = {
            let mut identity = disks.identity.borrow_mut();
            identity.incarnation += 1;
            (identity.incarnation, !std::mem::take(&mut identity.clean))
        };
        Process {
            me,
            incarnation,
            without,
            store: SimStore::start(
                me,
                disks.clone(),
                Arc::new(NoSessions),
                seed,
                unclean,
                without,
                now_us,
            ),
            links: Links::default(),
            detours: BTreeMap::new(),
            leases: Participant::new(now_us / 1_000),
            grants: TieBreakerGrants::new(now_us / 1_000),
            notice_ms: 0,
            out: Vec::new(),
        }
    }

    /// Runs the work that is due.
    pub fn turn(&mut self, now_us: u64) {
        let (now_ms, mut messages) = (now_us / 1_000, Vec::new());
        self.store.send_heartbeats(now_us, &mut messages);
        if !messages.is_empty() || !self.store.is_start_recorded() {
            self.links.set_peers(self.store.peers());
            if self.without != Some(Without::Relays) {
                self.detours = self.links.detours(now_ms);
            }
            let broken = self.links.broken(now_ms);
            self.out.extend(broken.iter().map(|(to, is_silent)| (*to, Packet::Probe(*is_silent))));
            self.out
                .extend(messages.drain(..).map(|(to, m)| (to, Packet::Message(m, broken.clone()))));
        }
        for kind in [DriverKind::Control, DriverKind::Sessions] {
            (0..self.store.outstanding(kind)).for_each(|_| self.store.complete_write(kind, now_us));
        }
        self.store.declare_liveness(now_us);
        self.store.turn(now_us, &mut messages);
        self.queue(messages);
        let (cluster, me, incarnation) = (self.store.cluster(), self.me, self.incarnation);
        if now_ms >= self.notice_ms && self.without != Some(Without::RemovalNotices) {
            self.notice_ms = now_ms + NOTICE_INTERVAL_MS;
            self.out.extend(
                cluster
                    .extensions
                    .former
                    .iter()
                    .filter(|former| !former.is_informed)
                    .map(|former| (former.id, Packet::Removed)),
            );
        }
        if !self.store.is_tie_breaker() {
            let active =
                self.store.has_current_cluster().then_some(&cluster.extensions.choices.active);
            let requests =
                self.leases.step(&Knowledge { cluster, me, incarnation, active }, now_ms);
            self.out.extend(
                requests.into_iter().map(|(to, claims)| (to, Packet::Claims(claims, now_ms))),
            );
            self.leases.set_installed(self.leases.leases().0);
        }
    }

    fn queue(&mut self, messages: Vec<(DirectorId, Message)>) {
        self.out
            .extend(messages.into_iter().map(|(to, m)| (to, Packet::Message(m, Broken::new()))));
    }

    /// `connection` changes whenever the connection from the sender is replaced.
    pub fn receive(&mut self, now_us: u64, from: DirectorId, connection: u64, packet: Packet) {
        let (now_ms, cluster) = (now_us / 1_000, self.store.cluster());
        if cluster.control_member(from).is_none() && from < cluster.first_unknown_director() {
            let is_handshake = matches!(packet, Packet::Message(..));
            return self.out.extend(is_handshake.then_some((from, Packet::Removed)));
        }
        match packet {
            Packet::Message(Message::Heartbeat { incarnation, sequence, views }, broken) => {
                self.links.on_report(from, broken, now_ms);
                self.store.liveness.on_heartbeat(now_ms, from, incarnation, sequence, &views);
            }
            Packet::Message(Message::Store(StoreMessage::Command(proposal)), _)
                if !Role::of(cluster, from).may(Privilege::of_command(from, &proposal.command)) => {
            }
            Packet::Message(Message::Store(message), _) => {
                let mut messages = Vec::new();
                self.store.note_connection(from, connection);
                self.store.handle_message(now_us, from, message);
                self.store.drain_outbox(now_us, &mut messages);
                self.queue(messages);
            }
            Packet::Message(..) => {}
            Packet::Probe(receives_nothing) => {
                self.links.on_datagram(from, receives_nothing, now_ms)
            }
            Packet::Claims(claims, sent_ms) => {
                let granted = match self.store.is_tie_breaker() {
                    false => self.leases.respond(from, &claims, now_ms),
                    true if self.store.has_current_cluster() => self.grants.respond(
                        cluster,
                        from,
                        Request::ActiveBackends(claims.clone()),
                        now_ms,
                    ),
                    true => return,
                };
                self.out.push((from, Packet::Grants(claims, sent_ms, granted)));
            }
            Packet::Grants(claims, sent_ms, granted) => {
                self.leases.record(from, (&claims, sent_ms), &granted)
            }
            Packet::Removed => self.store.live(now_us, Some(Event::Removed(from))),
        }
    }

    /// The selected backend, as far as this member knows.
    pub fn selected(&self) -> Option<BackendId> {
        self.store.cluster().extensions.choices.active.values().next().copied()
    }

    /// The backend to which this member forwards.
    pub fn active(&self, now_ms: u64) -> Option<BackendId> {
        if self.without == Some(Without::Leases) {
            return self.selected();
        }
        self.leases
            .leases()
            .1
            .values()
            .find(|lease| lease.is_valid(now_ms))
            .map(|lease| lease.backend)
    }
}
