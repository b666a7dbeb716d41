//! The registrar: sends an owner's young sessions to their witnesses in batches.
//!
//! Each new session is queued for its witnesses and sent with the next batch. A witness may deny a session only if it
//! has received a *full resync* (a walk over all young sessions that the owner must register) and has missed no batch
//! since. A missed batch, a queue overflow and every membership change therefore require another full resync. Every
//! live director receives batches even when there is nothing new, because a witness loses its authority when an owner
//! is silent.

use std::collections::{BTreeMap, VecDeque};

use holdfast_schema::bucket::{Bucket, BucketKey};
use holdfast_schema::cluster::{ClusterState, DirectorId};
use holdfast_schema::homes::HomeTable;
use holdfast_schema::session::SessionRecord;

use crate::codec::wire::Register;

/// Maximum number of records in a batch.
pub const BATCH: usize = 512;

/// A walk fills a queue up to this length. That leaves room in the next batch, so a new session never waits behind
/// repeated ones. It also never overtakes a queued record, which might be older.
const WALKED: usize = BATCH * 3 / 4;

/// Time (ms) between two batches to the same witness.
pub const INTERVAL_MS: u64 = 2;

/// Time (ms) after which an empty batch is sent as a heartbeat.
pub const BEAT_MS: u64 = 50;

/// How long (ms) after a change the previous witnesses still receive registrations and queries.
pub const BEFORE_MS: u64 = 10_000;

/// Interval (ms) at which all young sessions are registered again. Witnesses expire records that are not repeated.
pub const REPEAT_MS: u64 = 10_000;

/// Delay (ms) of the full resync after an overflow. Without it the queue would overflow again at once.
const RECOVERY_MS: u64 = 500;

/// The current assignment of witnesses and, shortly after a change, the previous one.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Homes {
    now: HomeTable,
    before: Option<(HomeTable, u64)>,
}

impl Homes {
    /// The assignment for this cluster state.
    pub fn of(cluster: &ClusterState) -> Homes {
        Homes { now: HomeTable::of(cluster), before: None }
    }

    /// Switches to the assignment for a new cluster state.
    pub fn change(&mut self, now_ms: u64, cluster: &ClusterState) {
        let next = HomeTable::of(cluster);
        if next != self.now {
            self.before = Some((std::mem::replace(&mut self.now, next), now_ms + BEFORE_MS));
        }
    }

    /// The witnesses for this owner's young sessions in a bucket: the current ones, then the previous ones.
    fn homes(
        &self,
        now_ms: u64,
        bucket: Bucket,
        owner: DirectorId,
    ) -> impl Iterator<Item = DirectorId> {
        let mut all: Vec<DirectorId> = self.now.homes(bucket, owner).collect();
        for id in self.before(now_ms).into_iter().flat_map(|t| t.homes(bucket, owner)) {
            if !all.contains(&id) {
                all.push(id);
            }
        }
        all.into_iter()
    }

    /// The directors to query for a young session in a bucket: the current witnesses, which must answer, and the
    /// previous ones, which may also have it.
    pub fn asked(&self, now_ms: u64, bucket: Bucket) -> (&[DirectorId], &[DirectorId]) {
        let before = self.before(now_ms).map_or(&[][..], |t| t.asked(bucket));
        (self.now.asked(bucket), before)
    }

    fn before(&self, now_ms: u64) -> Option<&HomeTable> {
        self.before.as_ref().filter(|(_, until)| now_ms < *until).map(|(table, _)| table)
    }
}

/// The state of the full resync of one witness.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Telling {
    /// A resync is needed, but must not begin before this time.
    Wanted(u64),
    /// A walk is under way, which began with this batch.
    Walk(u64),
    /// The resync that began with this batch is complete as soon as the queue is empty.
    Told(u64),
}

/// The pending registrations for one witness.
struct Queue {
    records: VecDeque<SessionRecord>,
    number: u64,
    telling: Telling,
    /// Whether the current walk includes this witness, which may be in sync already.
    walking: bool,
    /// Whether sending to this witness is paused.
    held: bool,
    last_ms: Option<u64>,
    last_told: Option<u64>,
}

impl Queue {
    fn new(now_ms: u64, number: u64) -> Queue {
        Queue {
            records: VecDeque::new(),
            number,
            telling: Telling::Wanted(now_ms),
            walking: false,
            held: false,
            last_ms: None,
            last_told: None,
        }
    }

    /// The `told` field for the next batch. The witness is not in sync while a record is pending, in this queue or on
    /// its way to the registrar.
    fn told(&self, behind: bool) -> Option<u64> {
        match self.telling {
            Telling::Told(since) if self.records.is_empty() && !behind => Some(since),
            _ => None,
        }
    }
}

/// The registrar of one owner, with a queue for each witness. Times are milliseconds of any monotonic clock.
pub struct Saying {
    me: DirectorId,
    incarnation: u64,
    epoch: u64,
    bucket_key: BucketKey,
    homes: Option<Homes>,
    queues: BTreeMap<DirectorId, Queue>,
    /// Greater than every batch number used so far. A new queue starts here, because a witness that was down and is
    /// back would ignore lower numbers as late batches.
    unused_number: u64,
    /// Whether there may be new sessions that have not reached the registrar yet.
    behind: bool,
    /// Maximum number of queued records per witness.
    limit: usize,
    repeated_ms: u64,
    sent: u64,
    dropped: u64,
    held: u64,
    tellings: u64,
    #[cfg(feature = "simulation")]
    without: super::Without,
}

/// Statistics of a registrar.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct SayingStats {
    /// Pending registrations, summed over all witnesses.
    pub queued: u64,
    /// Maximum number of pending registrations per witness.
    pub limit: u64,
    /// Registrations sent.
    pub sent: u64,
    /// Registrations dropped because a witness's queue was full. A full resync makes up for them.
    pub dropped: u64,
    /// How often sending to a witness was paused because the link to it became congested.
    pub held: u64,
    /// Completed full resyncs.
    pub tellings: u64,
}

impl Saying {
    /// Creates the registrar for one boot of a director. Up to `limit` registrations can be queued for each witness.
    pub fn new(me: DirectorId, incarnation: u64, limit: usize) -> Saying {
        Saying {
            me,
            incarnation,
            epoch: 0,
            bucket_key: BucketKey([0; 16]),
            homes: None,
            queues: BTreeMap::new(),
            unused_number: 0,
            behind: false,
            limit: limit.max(BATCH),
            repeated_ms: 0,
            sent: 0,
            dropped: 0,
            held: 0,
            tellings: 0,
            #[cfg(feature = "simulation")]
            without: super::Without::default(),
        }
    }

    /// Disables mechanisms, for the negative controls of the simulation.
    #[cfg(feature = "simulation")]
    pub fn set_without(&mut self, without: super::Without) {
        self.without = without;
    }

    /// Applies the last committed membership. A new epoch requires a full resync of every witness.
    pub fn membership(&mut self, now_ms: u64, cluster: &ClusterState) {
        self.bucket_key = cluster.bucket_key;
        match &mut self.homes {
            Some(homes) => homes.change(now_ms, cluster),
            None => self.homes = Some(Homes::of(cluster)),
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
                queue.telling = Telling::Wanted(now_ms);
                queue.walking = false;
            }
        }
    }

    /// Queues a session that was opened on this director.
    pub fn opened(&mut self, now_ms: u64, record: &SessionRecord) {
        self.queue(now_ms, record, false);
    }

    fn queue(&mut self, now_ms: u64, record: &SessionRecord, walk: bool) {
        #[cfg(feature = "simulation")]
        if self.without.registration {
            return;
        }
        let Some(homes) = &self.homes else { return };
        let bucket = record.bucket(&self.bucket_key);
        for home in homes.homes(now_ms, bucket, self.me) {
            let Some(queue) = self.queues.get_mut(&home) else { continue };
            if walk && !queue.walking {
                continue;
            }
            if queue.records.len() < self.limit {
                queue.records.push_back(record.clone());
                continue;
            }
            self.dropped += 1;
            queue.telling = Telling::Wanted(now_ms + RECOVERY_MS);
            queue.walking = false;
        }
    }

    /// Schedules a full resync because new sessions were dropped before they reached the registrar.
    pub fn missed(&mut self, now_ms: u64) {
        for queue in self.queues.values_mut() {
            if !matches!(queue.telling, Telling::Wanted(_)) {
                queue.telling = Telling::Wanted(now_ms + RECOVERY_MS);
                queue.walking = false;
            }
        }
    }

    /// Sets whether there may be new sessions that have not reached the registrar. If so, no witness is in sync.
    pub fn set_behind(&mut self, behind: bool) {
        self.behind = behind;
    }

    /// Pauses sending to witnesses whose links are congested, and resumes it for the others. Registrations are queued
    /// meanwhile. If the queue overflows, the witness gets a full resync.
    pub fn hold(&mut self, now_ms: u64, crowded: impl Fn(DirectorId) -> bool) {
        for (home, queue) in &mut self.queues {
            let was_held = std::mem::replace(&mut queue.held, crowded(*home));
            self.held += u64::from(queue.held && !was_held);
            if queue.held && queue.walking {
                // A walk advances at the pace of its slowest witness, so this witness gets a separate walk later.
                queue.telling = Telling::Wanted(now_ms + RECOVERY_MS);
                queue.walking = false;
            }
        }
    }

    /// Handles a witness's report that it missed a batch with a number below `before`.
    pub fn resync(&mut self, now_ms: u64, home: DirectorId, before: u64) {
        if let Some(queue) = self.queues.get_mut(&home)
            && matches!(queue.telling, Telling::Told(since) if since < before)
        {
            queue.telling = Telling::Wanted(now_ms);
            queue.walking = false;
        }
    }

    /// Whether a walk over all young sessions has to begin, for [`Saying::tell`].
    pub fn wants_walk(&self, now_ms: u64) -> bool {
        let wanted = |q: &Queue| matches!(q.telling, Telling::Wanted(from) if now_ms >= from);
        let repeat = now_ms >= self.repeated_ms + REPEAT_MS && !self.queues.is_empty();
        !self.walking() && (repeat || self.queues.values().any(wanted))
    }

    /// Whether a walk is in progress. A walk that has become obsolete ends by itself.
    pub fn walking(&self) -> bool {
        self.queues.values().any(|q| q.walking)
    }

    /// Begins a walk.
    pub fn begin_walk(&mut self, now_ms: u64) {
        let repeat = now_ms >= self.repeated_ms + REPEAT_MS;
        if repeat {
            self.repeated_ms = now_ms;
        }
        for queue in self.queues.values_mut() {
            match queue.telling {
                Telling::Wanted(from) if now_ms >= from => {
                    // Records already queued are sent in this batch or later, and the walk repeats them anyway.
                    queue.telling = Telling::Walk(queue.number);
                    queue.walking = true;
                }
                Telling::Told(_) => queue.walking = repeat,
                _ => {}
            }
        }
    }

    /// How many more records the walk may add now, leaving room for new sessions.
    pub fn room(&self) -> usize {
        let walking = self.queues.values().filter(|q| q.walking);
        walking.map(|q| WALKED.saturating_sub(q.records.len())).min().unwrap_or(0)
    }

    /// Queues a session that the walk has found.
    pub fn tell(&mut self, now_ms: u64, record: &SessionRecord) {
        self.queue(now_ms, record, true);
    }

    /// Ends the walk after it has visited all young sessions.
    pub fn end_walk(&mut self) {
        for queue in self.queues.values_mut().filter(|q| q.walking) {
            queue.walking = false;
            if let Telling::Walk(since) = queue.telling {
                queue.telling = Telling::Told(since);
                self.tellings += 1;
            }
        }
    }

    /// Returns the batches to send now, ordered by witness ID.
    pub fn tick(&mut self, now_ms: u64) -> Vec<(DirectorId, Register)> {
        let mut out = Vec::new();
        for (home, queue) in &mut self.queues {
            let silent_ms = queue.last_ms.map_or(u64::MAX, |last| now_ms.saturating_sub(last));
            let news = !queue.records.is_empty() || queue.told(self.behind) != queue.last_told;
            if queue.held || silent_ms < INTERVAL_MS || !news && silent_ms < BEAT_MS {
                continue;
            }
            let most = queue.records.len().min(BATCH);
            let records: Vec<SessionRecord> = queue.records.drain(..most).collect();
            self.sent += records.len() as u64;
            let told = queue.told(self.behind);
            let number = queue.number;
            queue.number += 1;
            self.unused_number = self.unused_number.max(queue.number);
            queue.last_ms = Some(now_ms);
            queue.last_told = told;
            let (epoch, incarnation) = (self.epoch, self.incarnation);
            out.push((*home, Register { epoch, incarnation, number, told, records }));
        }
        out
    }

    /// The statistics so far.
    pub fn stats(&self) -> SayingStats {
        SayingStats {
            queued: self.queues.values().map(|q| q.records.len() as u64).sum(),
            limit: self.limit as u64,
            sent: self.sent,
            dropped: self.dropped,
            held: self.held,
            tellings: self.tellings,
        }
    }
}

#[cfg(test)]
#[path = "saying_tests.rs"]
mod tests;
