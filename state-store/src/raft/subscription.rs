//! Lets a director follow a shard of which it has no replica. Such a *subscriber* polls the leader for changes to the
//! subscriber's sessions. The leader therefore keeps no state for subscribers, and a lost message needs no repair.
//!
//! A director also polls if it still has a replica that the placement no longer assigns to it. The leader replies only
//! after removing that replica from the Raft group, so a reply means that the log can be discarded.
//!
//! # Subscribers
//!
//! A subscriber's sessions are those that it has created, that use its LIPs, or that it forwards. A session stores its
//! subscribers in a 64-bit mask, so directors whose IDs are equal modulo 64 also receive each other's sessions. If a
//! stored session lacks it, the LIP's director is added to the mask when that director requests the list of its
//! sessions.
//!
//! A subscriber that starts or falls behind requests that list. If a local copy is missing from the list, the
//! subscriber frees the copy, unless the session is still in use, in which case the subscriber proposes it again.
//!
//! # Moving a replica
//!
//! A shard without a leader does not move. The new replica catches up as a learner before it takes the old one's vote.
//! The old replica's director may later rejoin the shard with the same replica ID, and the rules in this module keep
//! Raft safe in that case.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use holdfast_schema::bucket::ShardId;
use holdfast_schema::cluster::DirectorId;
use holdfast_schema::session::SessionRecord;
use protobuf::Message as _;
use raft::eraftpb::{ConfState, Message, MessageType};

use super::driver::Driver;
use super::group::{Group, LEADER_TIMEOUT_TICKS, discard_log};
use super::machine::Machine;
use super::status::Progress;
use crate::codec;
use crate::codec::subscription::{Content, Poll, Position, Reply, Subscriptions};
use crate::codec::wire::Address;
use crate::peer::TrafficClass;

/// The number of ticks without a reply after which all directors are polled, because another one may lead by now.
const SEARCH_TICKS: usize = 6;

/// The maximum number of replicas to discard between two ticks. Discarding a replica waits for the disk, which delays
/// heartbeats.
const RETIRED_PER_TICK: usize = 4;

/// The budget per tick for installing *listings*, the full lists of a subscriber's sessions in one shard. Each listing
/// is charged its shard's total number of sessions. The limit exists because installing a listing scans the whole
/// session table, which delays heartbeats.
pub(super) const LISTED_PER_TICK: u64 = 16_384;

/// A subscriber's state for one shard.
pub(super) struct Subscription {
    /// The leader's last report. Its `applied` field is the log index up to which the `SessionSink` has received
    /// changes.
    progress: Progress,
    pub(super) silent_ticks: usize,
    position: Position,
    /// The sessions received so far in a paged listing, and the leader's applied index at the first page.
    listing: (Vec<SessionRecord>, u64),
    /// The latest log index at which this director was known to be outside the group. A snapshot at or below this index
    /// is ignored, because it was meant for the replica that has since been discarded.
    outside_at: u64,
}

impl Subscription {
    pub(super) fn progress(&self) -> Progress {
        let is_silent = self.silent_ticks >= LEADER_TIMEOUT_TICKS;
        Progress { leader: if is_silent { 0 } else { self.progress.leader }, ..self.progress }
    }
}

fn contains(conf: &ConfState, replica: u64) -> bool {
    [&conf.voters, &conf.voters_outgoing, &conf.learners].iter().any(|ids| ids.contains(&replica))
}

impl<M: Machine> Group<M> {
    fn has_log(&self) -> bool {
        self.raw.raft.raft_log.last_index() > 0
    }

    /// Whether this director is a subscriber of the group, or is about to become one.
    pub(super) fn subscribes(&self) -> bool {
        self.subscription.is_some() || !self.machine.is_placed(self.replica_key.replica)
    }

    /// Whether a message is meant for the log that this replica has discarded.
    pub(super) fn is_for_discarded_log(&self, message: &Message) -> bool {
        if self.has_log() || self.replica_key.group == Address::CONTROL {
            return false;
        }
        match message.get_msg_type() {
            // Ignore vote requests. With an empty log, this replica would consider every candidate up to date. It could
            // then elect a former voter that does not know it was removed.
            MessageType::MsgRequestPreVote | MessageType::MsgRequestVote => self.raw.raft.term > 0,
            MessageType::MsgHeartbeat => message.commit > 0 && self.subscribes(),
            MessageType::MsgSnapshot => {
                let index = message.get_snapshot().get_metadata().index;
                self.subscription.as_ref().is_some_and(|s| index <= s.outside_at)
            }
            _ => false,
        }
    }

    /// Sends the group's sessions to a new `SessionSink`. A subscriber has no replica, so it fetches the sessions from
    /// the leader again.
    pub(super) fn sync_sink(&mut self) {
        let synced = match &mut self.subscription {
            None => self.machine.sync_sink(),
            Some(subscription) => {
                subscription.position = Position::Slot(0);
                self.nonce += 1;
                if !self.state.is_sink_synced() {
                    self.state.set_caught_up(false);
                }
                self.machine.sink().is_some()
            }
        };
        self.state.set_sink_synced(synced);
    }

    fn next_poll(&self) -> Poll {
        let (key, subscription) = (self.replica_key, self.subscription.as_ref());
        Poll {
            shard: key.group,
            generation: key.generation,
            term: subscription.map_or(self.raw.raft.term, |s| s.progress.term),
            replica: self.has_log().then_some(key.replica),
            nonce: self.nonce.0,
            position: subscription.map_or(Position::Slot(0), |s| s.position),
        }
    }

    fn reply_to(&mut self, from: DirectorId, poll: Poll) -> Option<Reply> {
        let (key, term) = (self.replica_key, self.raw.raft.term);
        if !self.is_leader() || poll.generation != key.generation {
            return None;
        }
        if poll.term > term {
            self.raw.raft.become_follower(poll.term, raft::INVALID_ID);
            return None;
        }
        let log = self.raw.store();
        // Reply only after applying an entry of the current term. Until then, a new leader may lack changes that its
        // predecessor has already sent to subscribers.
        if !self.raw.raft.apply_to_current_term()
            || poll.replica.is_some_and(|replica| contains(log.conf(), replica))
        {
            return None;
        }
        let position = match poll.position {
            Position::Slot(_) if poll.term != term => Position::Slot(0),
            position => position,
        };
        Some(Reply {
            shard: key.group,
            generation: key.generation,
            nonce: poll.nonce,
            leader: key.replica,
            term,
            applied: log.applied(),
            sessions: self.machine.sessions(),
            conf_state: log.conf().write_to_bytes().ok()?,
            content: self.machine.content_for(from, position, log.applied())?,
        })
    }

    fn expects(&self, reply: &Reply) -> bool {
        let poll = self.next_poll();
        (poll.shard, poll.generation, poll.nonce) == (reply.shard, reply.generation, reply.nonce)
            && reply.term >= poll.term
            && !self.is_halted()
            && self.subscribes()
    }

    /// Passes the session changes in the leader's reply to the `SessionSink`. Returns another poll if one must be sent
    /// immediately.
    fn accept(&mut self, reply: Reply, conf: ConfState) -> Option<Poll> {
        let Reply { leader, term, applied, sessions, .. } = reply;
        self.nonce += 1;
        self.state.set_subscriber(true);
        let own = self.subscription.get_or_insert_with(|| Subscription {
            progress: Progress::default(),
            silent_ticks: 0,
            position: Position::Slot(0),
            listing: Default::default(),
            outside_at: 0,
        });
        own.silent_ticks = 0;
        own.progress = Progress { leader, term, committed: applied, sessions, ..own.progress };
        if !contains(&conf, self.replica_key.replica) {
            own.outside_at = applied;
        }
        if self.state.conf() != conf {
            self.state.set_conf(conf);
        }
        let sink = self.machine.sink();
        own.position = match reply.content {
            Content::Events(events) => {
                if let Some(sink) = sink {
                    for event in events.iter() {
                        event.deliver(sink);
                    }
                }
                Position::After(applied)
            }
            Content::Page { is_first, records, next } => {
                if is_first {
                    own.listing = (Vec::new(), applied);
                }
                own.listing.0.extend(records);
                if next > 0 {
                    Position::Slot(next)
                } else {
                    // Sessions may have changed while the pages were being sent. Continue from the log index of the
                    // first page, so that the next poll fetches those changes.
                    let (records, index) = std::mem::take(&mut own.listing);
                    if let Some(sink) = sink {
                        sink.installed(ShardId(reply.shard), &records);
                    }
                    Position::After(index)
                }
            }
        };
        let is_current = own.position == Position::After(applied);
        if is_current {
            own.progress.applied = applied;
            if !self.state.caught_up() {
                self.state.set_caught_up(true);
            }
        }
        self.update_status();
        (!is_current).then(|| self.next_poll())
    }
}

impl<M: Machine> Driver<M> {
    /// Polls the leaders of the shards to which this director subscribes.
    pub(super) fn poll_leaders(&self) {
        let mut batches: BTreeMap<DirectorId, Subscriptions> = BTreeMap::new();
        for group in self.groups.iter().filter(|g| !g.is_halted() && g.subscribes()) {
            let is_silent =
                group.subscription.as_ref().is_some_and(|s| s.silent_ticks >= SEARCH_TICKS);
            let leader = self.routes.get_key_value(&group.leader()).filter(|_| !is_silent);
            let all = leader.is_none().then(|| self.routes.iter()).into_iter().flatten();
            for (_, to) in all.chain(leader).filter(|(r, _)| **r != group.replica_key.replica) {
                batches.entry(*to).or_default().polls.push(group.next_poll());
            }
        }
        for (to, batch) in batches {
            self.send_subscriptions(to, &batch, true);
        }
    }

    /// Sends a batch of polls and replies. It uses the same connection as Raft's acknowledgements, so that a poll
    /// cannot overtake them. An [idle](Subscriptions::is_idle) batch uses the heartbeats' connection instead, where it
    /// can share a packet with a heartbeat.
    fn send_subscriptions(&self, to: DirectorId, batch: &Subscriptions, is_periodic: bool) {
        let class = if batch.is_idle() { TrafficClass::Control } else { TrafficClass::Log };
        // Dropping a batch under congestion is safe, because the next poll requests the same changes again.
        if *batch == Subscriptions::default() || self.peers.is_congested(to, class) {
            return;
        }
        let message = Bytes::from(codec::encode(batch));
        if is_periodic && class == TrafficClass::Control {
            self.peers.send_with_next_heartbeat(to, message)
        } else {
            self.peers.send(to, class, message)
        }
    }

    pub(super) fn handle_subscriptions(
        &mut self,
        from: DirectorId,
        received: Subscriptions,
        now: Duration,
    ) -> Result<(), String> {
        let mut batch = Subscriptions::default();
        for poll in received.polls {
            batch.replies.extend(self.group(poll.shard).and_then(|g| g.reply_to(from, poll)));
            if batch.size() > super::MESSAGE_BYTES as usize {
                self.send_subscriptions(from, &std::mem::take(&mut batch), false);
            }
        }
        for reply in received.replies {
            let Some(at) = self.groups.iter().position(|g| g.expects(&reply)) else { continue };
            if let Content::Page { next: 0, .. } = reply.content {
                if self.listed >= LISTED_PER_TICK {
                    continue;
                }
                self.listed += reply.sessions;
            }
            let group = &self.groups[at];
            let Ok(conf) = ConfState::parse_from_bytes(&reply.conf_state) else { continue };
            let is_member = contains(&conf, group.replica_key.replica);
            if !group.has_log() || !is_member && self.retire(at, &reply, now)? {
                batch.polls.extend(self.groups[at].accept(reply, conf));
            }
        }
        self.send_subscriptions(from, &batch, false);
        Ok(())
    }

    /// Discards the log and the sessions of a removed replica. Returns false if the disk is stalled or this tick's
    /// limit has been reached. Also returns false if the replica has acknowledged an entry since its poll, because the
    /// group may then have added the replica again.
    fn retire(&mut self, at: usize, reply: &Reply, now: Duration) -> Result<bool, String> {
        let (_, stalled_checks) = self.disk_checks;
        if self.retired >= RETIRED_PER_TICK || stalled_checks > 0 {
            return Ok(false);
        }
        self.retired += 1;
        // Wait for the old log's writes, so that their completion reports are not applied to the new log. Wait twice,
        // because handling a report can start another write.
        self.disk.wait_idle()?;
        self.handle_reports(now)?;
        self.disk.wait_idle()?;
        if !self.groups[at].expects(reply) || self.groups[at].raw.raft.term > reply.term {
            return Ok(false);
        }
        let old = self.groups.remove(at);
        let (key, db, state, nonce) =
            (old.replica_key, old.db.clone(), old.state.clone(), old.nonce);
        tracing::info!(group = key.name(), "discarding the replica, which has moved");
        // Store a vote for the current leader, so that this replica cannot vote a second time in this term.
        discard_log(&db, key, reply.term, reply.leader).map_err(|e| e.to_string())?;
        let mut machine = old.into_machine();
        machine.clear();
        // Open the group with a temporary `GroupState` and attach the shared one afterwards, so that other threads
        // never see the group without a leader.
        let opened = Group::open_with(&db, key, &self.config, Default::default(), machine);
        let mut group = opened.map_err(|e| e.to_string())?;
        (group.state, group.nonce, group.leader) = (state, nonce, reply.leader);
        self.groups.insert(at, group);
        Ok(true)
    }
}

impl Subscriptions {
    /// Whether the batch carries no work: every poll asks only for new changes, and every reply is empty.
    fn is_idle(&self) -> bool {
        let follows =
            |poll: &Poll| poll.replica.is_none() && matches!(poll.position, Position::After(_));
        let is_empty =
            |reply: &Reply| matches!(&reply.content, Content::Events(all) if all.is_empty());
        self.polls.iter().all(follows) && self.replies.iter().all(is_empty)
    }

    /// The approximate size in memory.
    pub(super) fn size(&self) -> usize {
        let size = |reply: &Reply| match &reply.content {
            Content::Events(events) => size_of_val(events.as_slice()),
            Content::Page { records, .. } => size_of_val(records.as_slice()),
        };
        self.replies.iter().map(size).sum()
    }
}
