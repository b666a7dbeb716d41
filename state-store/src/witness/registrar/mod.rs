//! Implements the registrar, which sends a director's young sessions to their witnesses in batches.
//!
//! Each new session is queued for its witnesses and sent with the next batch. A *full resync* sends all of the owner's
//! young sessions again, found by a scan of the session table (a *walk*). A witness is in sync if it has received a
//! full resync and has missed no batch since. Only a witness that is in sync can answer authoritatively that a session
//! does not exist. A missed batch, a queue overflow and every membership change therefore require another full resync.
//! Resyncs are also periodic, because a witness ends the copies that a resync omits.
//!
//! Every live director receives batches even when there is nothing new, because a witness that receives nothing from an
//! owner can no longer answer authoritatively.
//!
//! Batches are numbered, and are sent every 2 ms. The interval is 10 ms for UDP under load, and for half-open sessions
//! in a flood. A witness that was full gets a full resync too, and the periodic resync runs every 10 s. A sole director
//! registers nothing.

use std::collections::{BTreeMap, HashMap, VecDeque};

use holdfast_schema::bucket::{Bucket, BucketKey};
use holdfast_schema::cluster::{ClusterState, DirectorId};
use holdfast_schema::copies::RESYNC_INTERVAL_MS;
use holdfast_schema::flow::Protocol;
use holdfast_schema::protection::Plan;
use holdfast_schema::session::{ForwardingMode, SessionRecord};
use holdfast_schema::witness::{TRANSITION_MS, WitnessTable};

use crate::codec::wire::Register;

/// Maximum number of records in a batch.
pub const MAX_BATCH: usize = 512;

/// A walk fills a queue only up to this length. The limit leaves room in the next batch, so a new session is never
/// delayed by sessions that are being sent again. The queue also stays in order, so a new session never overtakes a
/// queued record, which might be older.
const WALK_QUEUE_LIMIT: usize = MAX_BATCH * 3 / 4;

/// The time between two batches to the same witness, in milliseconds.
pub const INTERVAL_MS: u64 = 2;

/// The rate limit for batches that contain only [deferrable](is_deferrable) records: the average interval in
/// milliseconds, and the burst size. The limit saves CPU time, because sending another batch costs much more than
/// adding a record to a batch.
const DEFERRED_INTERVAL_MS: u64 = 10;
const DEFERRED_BURST: u64 = 50;

/// The idle time after which an empty batch is sent as a heartbeat, in milliseconds. It is slightly shorter than the
/// interval of the heartbeats between directors, so that both can share a packet.
pub const HEARTBEAT_MS: u64 = 90;

/// The delay of the full resync after a queue overflow, in milliseconds. Without the delay, the queue would overflow
/// again at once.
const RESYNC_DELAY_MS: u64 = 500;

/// The current assignment of witnesses and, shortly after a change, the previous one.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct WitnessAssignment {
    current: WitnessTable,
    previous: Option<(WitnessTable, u64)>,
}

impl WitnessAssignment {
    /// The assignment for this cluster state.
    pub fn of(cluster: &ClusterState) -> WitnessAssignment {
        WitnessAssignment { current: WitnessTable::from_cluster(cluster), previous: None }
    }

    /// Switches to the assignment for a new cluster state.
    pub fn update(&mut self, now_ms: u64, cluster: &ClusterState) {
        let next = WitnessTable::from_cluster(cluster);
        if next != self.current {
            self.previous =
                Some((std::mem::replace(&mut self.current, next), now_ms + TRANSITION_MS));
        }
    }

    /// Returns the current and then the previous witnesses for `owner`'s young sessions in a bucket. A bucket is one of
    /// 64 hash values of the client's address, port and protocol. The witnesses of commits follow.
    fn witnesses(
        &self,
        now_ms: u64,
        bucket: Bucket,
        owner: DirectorId,
        plan: &Plan,
    ) -> impl Iterator<Item = DirectorId> {
        let mut all: Vec<DirectorId> = self.current.witnesses(bucket, owner).collect();
        let previous = self.previous(now_ms).into_iter().flat_map(|t| t.witnesses(bucket, owner));
        for id in previous.chain(plan.witnesses_of(bucket)) {
            if !all.contains(&id) {
                all.push(id);
            }
        }
        all.into_iter()
    }

    /// The directors to query for a young session in a bucket: the current witnesses, which must answer, and the
    /// previous witnesses, which may also have the session.
    pub fn query_targets(&self, now_ms: u64, bucket: Bucket) -> (&[DirectorId], &[DirectorId]) {
        let previous = self.previous(now_ms).map_or(&[][..], |t| t.candidates(bucket));
        (self.current.candidates(bucket), previous)
    }

    fn previous(&self, now_ms: u64) -> Option<&WitnessTable> {
        self.previous.as_ref().filter(|(_, until)| now_ms < *until).map(|(table, _)| table)
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum ResyncState {
    /// A resync is needed, but must not begin before this time.
    Needed(u64),
    /// A walk is under way.
    Walking,
    /// The walk has ended, and the resync is complete as soon as the queue is empty. The value is the number of the
    /// batch with which the resync began.
    Complete(u64),
}

/// The pending registrations for one witness.
struct Queue {
    records: VecDeque<SessionRecord>,
    number: u64,
    resync: ResyncState,
    /// Whether the current walk includes this witness. The periodic walk includes witnesses that are in sync already.
    walking: bool,
    /// The number of the batch with which the last walk began.
    walked_from: u64,
    paused: bool,
    last_sent_ms: Option<u64>,
    last_synced_since: Option<u64>,
    /// The time at which the leaky bucket becomes empty. This bucket limits the rate of batches that may be delayed.
    /// Each batch adds `DEFERRED_INTERVAL_MS`.
    spent_until_ms: u64,
    /// Whether the batch must be sent without the usual delay. This is set for a session opened by a SYN cookie, which
    /// must be registered before the directors' final vote on that cookie (the *commit*).
    is_urgent: bool,
}

/// Whether a record's registration may be delayed under load. Most UDP records may be delayed: if the director crashes
/// before registering them, their flows at worst get new sessions. Records of TCP handshakes and of `dnat` UDP flows
/// are delayed only during a flood, because packets at other directors wait for those records.
fn is_deferrable(record: &SessionRecord, is_flooded: bool) -> bool {
    match record.key.protocol {
        Protocol::Udp => is_flooded || record.mode != ForwardingMode::Dnat,
        Protocol::Tcp => is_flooded && !record.flags.is_verified(),
    }
}

impl Queue {
    fn new(now_ms: u64, number: u64) -> Queue {
        Queue {
            records: VecDeque::new(),
            number,
            resync: ResyncState::Needed(now_ms),
            walking: false,
            walked_from: number,
            paused: false,
            last_sent_ms: None,
            last_synced_since: None,
            spent_until_ms: 0,
            is_urgent: false,
        }
    }

    /// Whether to hold the queued records back, so that more records can join their batch.
    fn defers(&self, now_ms: u64, is_flooded: bool) -> bool {
        self.spent_until_ms > now_ms + DEFERRED_BURST * DEFERRED_INTERVAL_MS
            && (1..MAX_BATCH / 2).contains(&self.records.len())
            && self.records.iter().all(|record| is_deferrable(record, is_flooded))
    }

    /// Returns the `synced_from` field for the next batch: the number of the batch that began the last full resync, or
    /// `None` if the witness is not in sync. The witness is not in sync while a record is pending, either in this queue
    /// or on its way to the registrar.
    fn synced_since(&self, behind: bool) -> Option<u64> {
        match self.resync {
            ResyncState::Complete(since) if self.records.is_empty() && !behind => Some(since),
            _ => None,
        }
    }
}

/// Drops each record that a later record of the same session replaces. A record is kept if it has flags that the later
/// record lacks.
fn merged(
    records: impl DoubleEndedIterator<Item = SessionRecord> + ExactSizeIterator,
) -> Vec<SessionRecord> {
    let mut later = HashMap::with_capacity_and_hasher(records.len(), ahash::RandomState::new());
    let is_needed = |record: &SessionRecord| {
        let next = later.insert(record.key, (record.incarnation, record.flags));
        next.is_none_or(|(incarnation, flags)| {
            incarnation != record.incarnation || !flags.has(record.flags)
        })
    };
    let mut kept: Vec<_> = records.rev().filter(is_needed).collect();
    kept.reverse();
    kept
}

/// The registrar of one owner, with a queue for each witness. Times are milliseconds of any monotonic clock.
pub struct Registrar {
    me: DirectorId,
    incarnation: u64,
    epoch: u64,
    bucket_key: BucketKey,
    assignment: Option<WitnessAssignment>,
    plan: Plan,
    queues: BTreeMap<DirectorId, Queue>,
    /// A number that is greater than every batch number used so far. A new queue starts with this number, because a
    /// witness that was down and has returned would ignore lower numbers as late batches.
    unused_number: u64,
    /// Whether there may be new sessions that have not reached the registrar yet.
    behind: bool,
    is_flooded: bool,
    /// Maximum number of queued records per witness.
    limit: usize,
    repeated_ms: u64,
    sent: u64,
    dropped: u64,
    pauses: u64,
    resyncs: u64,
    #[cfg(feature = "simulation")]
    disabled: super::DisabledMechanisms,
}

/// Statistics of a registrar.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct RegistrarStats {
    /// Pending registrations, summed over all witnesses.
    pub queued: u64,
    /// Maximum number of pending registrations per witness.
    pub limit: u64,
    /// Registrations sent.
    pub sent: u64,
    /// Registrations dropped because a witness's queue was full. A full resync makes up for them.
    pub dropped: u64,
    /// The number of times that sending to a witness was paused because the link to the witness became congested.
    pub pauses: u64,
    /// Completed full resyncs.
    pub resyncs: u64,
}

impl Registrar {
    /// Creates the registrar for one boot of a director. Up to `limit` registrations can be queued for each witness.
    pub fn new(me: DirectorId, incarnation: u64, limit: usize) -> Registrar {
        Registrar {
            me,
            incarnation,
            epoch: 0,
            bucket_key: BucketKey([0; 16]),
            assignment: None,
            plan: Plan::OFF,
            queues: BTreeMap::new(),
            unused_number: 0,
            behind: false,
            is_flooded: false,
            limit: limit.max(MAX_BATCH),
            repeated_ms: 0,
            sent: 0,
            dropped: 0,
            pauses: 0,
            resyncs: 0,
            #[cfg(feature = "simulation")]
            disabled: super::DisabledMechanisms::default(),
        }
    }

    /// Disables mechanisms, so that the simulation can prove that its checks detect their absence.
    #[cfg(feature = "simulation")]
    pub fn disable(&mut self, disabled: super::DisabledMechanisms) {
        self.disabled = disabled;
    }

    /// Applies the last committed membership. Each membership change starts a new epoch, which requires a full resync
    /// of every witness.
    pub fn set_membership(&mut self, now_ms: u64, cluster: &ClusterState) {
        self.bucket_key = cluster.bucket_key;
        match &mut self.assignment {
            Some(assignment) => assignment.update(now_ms, cluster),
            None => self.assignment = Some(WitnessAssignment::of(cluster)),
        }
        let me = self.me;
        let live = |id: &DirectorId| *id != me && cluster.members.get(id).is_some_and(|m| !m.down);
        self.queues.retain(|id, _| live(id));
        for id in cluster.members.keys().filter(|id| live(id)) {
            self.queues.entry(*id).or_insert_with(|| Queue::new(now_ms, self.unused_number));
        }
        if self.epoch != cluster.membership_epoch {
            self.epoch = cluster.membership_epoch;
            for queue in self.queues.values_mut() {
                queue.resync = ResyncState::Needed(now_ms);
                queue.walking = false;
            }
        }
    }

    /// Sets the witnesses of commits, which must learn how their sessions continue.
    pub fn set_plan(&mut self, plan: &Plan) {
        self.plan = *plan;
    }

    /// Queues a session that was opened on this director.
    pub fn on_opened(&mut self, now_ms: u64, record: &SessionRecord) {
        self.queue(now_ms, record, false);
    }

    fn queue(&mut self, now_ms: u64, record: &SessionRecord, walk: bool) {
        #[cfg(feature = "simulation")]
        if self.disabled.registration {
            return;
        }
        let Some(assignment) = &self.assignment else { return };
        let (bucket, flags) = (record.bucket(&self.bucket_key), record.flags);
        let commits = flags.is_verified() && !flags.awaits_backend() && !flags.established();
        for witness in assignment.witnesses(now_ms, bucket, self.me, &self.plan) {
            let Some(queue) = self.queues.get_mut(&witness) else { continue };
            if walk && !queue.walking {
                continue;
            }
            if queue.records.len() < self.limit {
                queue.is_urgent |= commits && !walk;
                queue.records.push_back(record.clone());
                continue;
            }
            self.dropped += 1;
            queue.resync = ResyncState::Needed(now_ms + RESYNC_DELAY_MS);
            queue.walking = false;
        }
    }

    /// Schedules a full resync because new sessions were dropped before they reached the registrar.
    pub fn on_sessions_dropped(&mut self, now_ms: u64) {
        for queue in self.queues.values_mut() {
            if !matches!(queue.resync, ResyncState::Needed(_)) {
                queue.resync = ResyncState::Needed(now_ms + RESYNC_DELAY_MS);
                queue.walking = false;
            }
        }
    }

    /// Sets whether there may be new sessions that have not reached the registrar. If so, no witness is in sync.
    pub fn set_behind(&mut self, behind: bool) {
        self.behind = behind;
    }

    /// Sets whether many of this director's new sessions are probably forged.
    pub fn set_flooded(&mut self, is_flooded: bool) {
        self.is_flooded = is_flooded;
    }

    /// Pauses sending to witnesses whose links are congested, and resumes it for the others. Registrations are queued
    /// meanwhile. If the queue overflows, the witness gets a full resync.
    pub fn pause_congested(&mut self, now_ms: u64, congested: impl Fn(DirectorId) -> bool) {
        for (witness, queue) in &mut self.queues {
            let was_paused = std::mem::replace(&mut queue.paused, congested(*witness));
            self.pauses += u64::from(queue.paused && !was_paused);
            if queue.paused && queue.walking {
                // A walk advances at the pace of its slowest witness. Take the paused witness out of this walk, and
                // give it a separate walk later.
                queue.resync = ResyncState::Needed(now_ms + RESYNC_DELAY_MS);
                queue.walking = false;
            }
        }
    }

    /// Handles a witness's report that it missed a batch with a number below `before`.
    pub fn request_resync(&mut self, now_ms: u64, witness: DirectorId, before: u64) {
        if let Some(queue) = self.queues.get_mut(&witness)
            && matches!(queue.resync, ResyncState::Complete(since) if since < before)
        {
            queue.resync = ResyncState::Needed(now_ms);
            queue.walking = false;
        }
    }

    /// Whether a walk over all young sessions has to begin. The caller passes the sessions that it finds to
    /// [`Registrar::queue_walked`].
    pub fn is_walk_due(&self, now_ms: u64) -> bool {
        let needed = |q: &Queue| matches!(q.resync, ResyncState::Needed(from) if now_ms >= from);
        let repeat = now_ms >= self.repeated_ms + RESYNC_INTERVAL_MS && !self.queues.is_empty();
        !self.is_walking() && (repeat || self.queues.values().any(needed))
    }

    /// Whether a walk is in progress. A walk that has become obsolete ends by itself.
    pub fn is_walking(&self) -> bool {
        self.queues.values().any(|q| q.walking)
    }

    /// Begins a walk.
    pub fn begin_walk(&mut self, now_ms: u64) {
        let repeat = now_ms >= self.repeated_ms + RESYNC_INTERVAL_MS;
        if repeat {
            self.repeated_ms = now_ms;
        }
        for queue in self.queues.values_mut() {
            // The resync begins with the next batch. Records that are already queued are sent in that batch or later,
            // and the walk repeats them anyway.
            queue.walked_from = queue.number;
            match queue.resync {
                ResyncState::Needed(from) if now_ms >= from => {
                    queue.resync = ResyncState::Walking;
                    queue.walking = true;
                }
                ResyncState::Complete(_) => queue.walking = repeat,
                _ => {}
            }
        }
    }

    /// The number of records that the walk may add now while still leaving room for new sessions.
    pub fn walk_capacity(&self) -> usize {
        let walking = self.queues.values().filter(|q| q.walking);
        walking.map(|q| WALK_QUEUE_LIMIT.saturating_sub(q.records.len())).min().unwrap_or(0)
    }

    /// Queues a session that the walk has found.
    pub fn queue_walked(&mut self, now_ms: u64, record: &SessionRecord) {
        self.queue(now_ms, record, true);
    }

    /// Ends the walk after it has visited all young sessions.
    pub fn end_walk(&mut self) {
        for queue in self.queues.values_mut().filter(|q| q.walking) {
            queue.walking = false;
            self.resyncs += u64::from(queue.resync == ResyncState::Walking);
            queue.resync = ResyncState::Complete(queue.walked_from);
        }
    }

    /// Returns the batches to send now, ordered by witness ID.
    pub fn tick(&mut self, now_ms: u64) -> Vec<(DirectorId, Register)> {
        let mut out = Vec::new();
        let silent_ms = |q: &Queue| q.last_sent_ms.map_or(u64::MAX, |at| now_ms.saturating_sub(at));
        // If any witness is due a heartbeat, send heartbeats to all witnesses, so that the transport wakes only once.
        let mut idle = self.queues.values().filter(|q| !q.paused && q.records.is_empty());
        let is_due = idle.any(|q| silent_ms(q) >= HEARTBEAT_MS);
        for (witness, queue) in &mut self.queues {
            let changed = !queue.records.is_empty()
                || queue.synced_since(self.behind) != queue.last_synced_since;
            let is_early = silent_ms(queue) < INTERVAL_MS && !queue.is_urgent;
            if queue.paused || is_early || !changed && !is_due {
                continue;
            }
            if !self.behind && queue.defers(now_ms, self.is_flooded) {
                continue;
            }
            let spent_ms = queue.spent_until_ms.saturating_sub(now_ms);
            queue.spent_until_ms =
                now_ms + spent_ms.min(DEFERRED_BURST * DEFERRED_INTERVAL_MS) + DEFERRED_INTERVAL_MS;
            let count = queue.records.len().min(MAX_BATCH);
            let records = merged(queue.records.drain(..count));
            self.sent += records.len() as u64;
            let synced_since = queue.synced_since(self.behind);
            let sequence = queue.number;
            queue.number += 1;
            self.unused_number = self.unused_number.max(queue.number);
            (queue.last_sent_ms, queue.is_urgent) = (Some(now_ms), false);
            queue.last_synced_since = synced_since;
            let (epoch, incarnation) = (self.epoch, self.incarnation);
            out.push((
                *witness,
                Register { epoch, incarnation, sequence, synced_from: synced_since, records },
            ));
        }
        out
    }

    /// The time until heartbeats should be sent. A witness's heartbeat may be delayed by up to half an interval to
    /// align it with the other witnesses' heartbeats, so that they all share one wake-up.
    pub fn heartbeats_in_ms(&self, now_ms: u64) -> u64 {
        let queues = self.queues.values().filter(|queue| !queue.paused);
        let sent = queues.map(|queue| queue.last_sent_ms.unwrap_or(0));
        let Some((first, last)) = sent.clone().min().zip(sent.max()) else { return HEARTBEAT_MS };
        (last.min(first + HEARTBEAT_MS / 2) + HEARTBEAT_MS).saturating_sub(now_ms)
    }

    /// The statistics so far.
    pub fn stats(&self) -> RegistrarStats {
        RegistrarStats {
            queued: self.queues.values().map(|q| q.records.len() as u64).sum(),
            limit: self.limit as u64,
            sent: self.sent,
            dropped: self.dropped,
            pauses: self.pauses,
            resyncs: self.resyncs,
        }
    }
}

#[cfg(test)]
mod tests;
