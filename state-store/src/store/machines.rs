//! Adapts the two state machines, of the control group and of a shard, to the interface that Raft drivers use.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use holdfast_schema::bucket::ShardId;
#[cfg(any(test, feature = "simulation"))]
use holdfast_schema::cluster::ControlCommand;
use holdfast_schema::cluster::{DirectorId, Member};
use holdfast_schema::session::{SessionChange, SessionRecord, SessionSink};
use parking_lot::RwLock;

use super::published::{Published, View};
use crate::codec;
use crate::codec::disk::ControlRecord;
use crate::codec::subscription::{Content, Position};
use crate::codec::wire::{Address, ChangeBatch, ControlEntry, ShardEntry};
use crate::error::StoreError;
use crate::history::History;
use crate::membership::MemberView;
use crate::metrics::Metrics;
use crate::raft::Feed;
use crate::raft::machine::{Dirty, Frozen, Loader, Machine, Records};
use crate::shard::{Expiry, OwnerStatus, Shard};
use crate::storage::{Database, Tag, key};

/// Key of the control group's main record. Its other records hold the configuration's history.
const CONTROL_KEY: &[u8] = b"cluster";

/// The number of revisions after which a checkpoint is written. An edit's log entry is small, but replaying it after a
/// restart is slow, because each edit copies the whole state.
const CHECKPOINT_REVISIONS: u64 = 100;

/// Between two checkpoints, a shard may write `MIN_LOG_BYTES` of log, plus `LOG_BYTES_PER_SESSION` for each session.
const MIN_LOG_BYTES: u64 = 128 << 10;
const LOG_BYTES_PER_SESSION: u64 = 1 << 10;

/// Maximum number of changes in a batch that a leader generates itself.
const MAX_LEADER_BATCH: usize = 512;

/// The maximum number of batches per tick in which the previous generation's sessions are proposed again. The limit is
/// low because the leader has room for only a few batches from each replica.
const CARRIED_BATCHES_PER_TICK: usize = 8;

/// For this many ticks after a subscriber's poll, the leader keeps its journal of session changes, even if every
/// director is now assigned a replica of the shard. Subscribers that are becoming replicas need the journal until their
/// snapshots arrive.
const JOURNAL_TICKS: u32 = 100;

/// The control group's state machine. It has no record until the leader's snapshot arrives.
pub struct ControlMachine {
    record: Option<ControlRecord>,
    dirty: bool,
    /// The number of revisions that were created since the last checkpoint.
    new_revisions: u64,
    history: History,
    /// The history as of the last checkpoint, or `None` if a snapshot has replaced it since then.
    stored_history: Option<History>,
    published: Arc<Published>,
    #[cfg(any(test, feature = "simulation"))]
    without_replica_ids: bool,
}

/// Returns the stored records with which a control group starts.
pub fn control_records(record: &ControlRecord) -> Records {
    vec![(CONTROL_KEY.to_vec(), codec::encode(record))]
}

/// Like [`control_records`], but includes the configuration's history.
pub fn records_with_history(record: &ControlRecord, history: &History) -> Records {
    control_records(record).into_iter().chain(history.records()).collect()
}

/// Decodes the control record from `records`.
pub fn control_record(records: &Records) -> Result<ControlRecord, String> {
    let value = records.iter().find(|(key, _)| key == CONTROL_KEY).map(|(_, value)| value);
    codec::decode(value.ok_or("the cluster's record is missing")?).map_err(|e| e.to_string())
}

/// Reads the control group's state from this director's disk. The stored state may lag slightly behind the log, or may
/// date from the end of the daemon's last run.
pub fn stored_record(db: &Database) -> Result<Option<ControlRecord>, StoreError> {
    let stored = db.get(&key(Address::CONTROL, Tag::Record, CONTROL_KEY))?;
    stored.map(|bytes| codec::decode(&bytes).map_err(|e| db.corrupt(e))).transpose()
}

impl ControlMachine {
    /// Loads the state machine from its records and publishes its state.
    pub fn load(records: Records, published: Arc<Published>) -> Result<ControlMachine, String> {
        let mut machine = ControlMachine {
            record: None,
            dirty: false,
            new_revisions: 0,
            history: History::default(),
            stored_history: None,
            published,
            #[cfg(any(test, feature = "simulation"))]
            without_replica_ids: false,
        };
        let stored =
            if records.is_empty() { History::default() } else { machine.replace(&records)? };
        machine.stored_history = Some(stored);
        machine.dirty = false;
        Ok(machine)
    }

    /// Lets replicas that lost their data keep their IDs. The simulation sets this deliberate fault on all directors to
    /// prove that its checks detect the consequences.
    #[cfg(any(test, feature = "simulation"))]
    pub fn set_without_replica_ids(&mut self) {
        self.without_replica_ids = true;
    }

    /// Replaces and publishes the state. Returns the history as the records contain it.
    fn replace(&mut self, records: &Records) -> Result<History, String> {
        let (record, stored) = (control_record(records)?, History::from_records(records)?);
        self.history = stored.clone();
        self.history.begin(&record.cluster);
        self.record = Some(record);
        self.publish();
        Ok(stored)
    }

    fn publish(&self) {
        if let Some(record) = &self.record {
            self.published.publish(View { history: self.history.clone(), ..View::of(record) });
        }
    }
}

impl Machine for ControlMachine {
    fn apply(&mut self, _index: u64, data: &[u8]) -> Result<(), String> {
        #[allow(unused_mut, reason = "a simulation may change it")]
        let mut entry: ControlEntry = codec::decode(data).map_err(|e| e.to_string())?;
        #[cfg(any(test, feature = "simulation"))]
        if let ControlEntry::Command(proposal) = &mut entry
            && let ControlCommand::Started { amnesiac, .. } = &mut proposal.command
        {
            *amnesiac &= !self.without_replica_ids;
        }
        let record =
            self.record.as_mut().ok_or("cannot apply an entry before the first snapshot")?;
        let (forced, revision) = (record.forced.len(), record.cluster.revision);
        let applied = self.history.apply(record, &entry);
        self.new_revisions += record.cluster.revision - revision;
        for act in record.forced.iter().skip(forced) {
            tracing::warn!(act = act.operation, reason = act.reason, "applied a forced change");
        }
        self.dirty = true;
        if !applied.repeated {
            self.publish();
        }
        if let Some(request) = applied.request {
            self.published.complete(request, &applied.outcome);
        }
        Ok(())
    }

    /// Counts revisions instead of bytes, because even a small revision is slow to replay.
    fn needs_checkpoint(&self, _log_bytes: u64) -> bool {
        self.new_revisions >= CHECKPOINT_REVISIONS
    }

    fn take_dirty(&mut self) -> Dirty {
        self.new_revisions = 0;
        let changed = std::mem::take(&mut self.dirty);
        let Some(record) = self.record.as_ref().filter(|_| changed) else {
            return Dirty::default();
        };
        let stored = self.stored_history.replace(self.history.clone());
        let replaced = stored.is_none();
        let mut records = self.history.changes_since(&stored.unwrap_or_default());
        records.push((CONTROL_KEY.to_vec(), Some(codec::encode(record))));
        Dirty { replaced, records }
    }

    fn image(&self) -> Records {
        self.record.as_ref().map(|r| records_with_history(r, &self.history)).unwrap_or_default()
    }

    fn install(&mut self, records: Records) -> Result<(), String> {
        self.replace(&records)?;
        self.stored_history = None;
        self.dirty = true;
        Ok(())
    }

    fn leader_proposals(&mut self, _now_ms: u64) -> Vec<Vec<u8>> {
        Vec::new()
    }

    fn build_entry(&mut self, _now_ms: u64, _batches: Vec<Vec<u8>>) -> Vec<u8> {
        // Batches are never forwarded to the control group, and a no-op is an empty entry.
        Vec::new()
    }

    fn is_valid_batch(&self, _batch: &[u8]) -> bool {
        false
    }

    fn role_changed(&mut self) {}

    /// A new generation of the control group starts with [`Input::Recover`](crate::raft::Input::Recover), and the other
    /// replicas learn of it from messages. A log entry cannot start a generation, because the group that would have to
    /// commit the entry has lost its majority.
    fn target_generation(&self) -> Option<(u32, u64)> {
        None
    }

    fn carry_over(&mut self) {
        // The previously published cluster state stays visible until the new generation's snapshot arrives.
        self.record = None;
        self.dirty = false;
    }

    fn members(&self) -> Vec<MemberView> {
        self.published.view().map(|v| v.control_members()).unwrap_or_default()
    }

    fn set_voters(&self, voters: &[u64]) {
        voters.clone_into(&mut self.published.control_voters.lock());
    }

    fn requests(&self) -> Vec<holdfast_schema::cluster::RequestId> {
        self.record.iter().flat_map(|record| &record.cluster.requests).map(|(id, _)| *id).collect()
    }
}

/// Holds the sink, once one is attached.
pub type SinkSlot = Arc<RwLock<Option<Arc<dyn SessionSink>>>>;

/// The state that the state machines of all shards share.
#[derive(Clone)]
pub struct ShardContext {
    /// The published cluster state.
    pub published: Arc<Published>,
    /// The sink that receives applied changes.
    pub sink: SinkSlot,
    /// The queue of changes that wait to be proposed.
    pub feed: Arc<Feed>,
    /// Counters.
    pub metrics: Arc<Metrics>,
}

/// The state machine of one shard.
pub struct ShardMachine {
    id: ShardId,
    shard: Shard,
    expiry: Expiry,
    sink: Option<Arc<dyn SessionSink>>,
    /// The sessions of an old generation that have not yet been proposed to the new generation.
    carried: Vec<SessionRecord>,
    /// The number of ticks until the journal of session changes may be discarded. Each poll from a subscriber restarts
    /// the countdown.
    journal_ticks: u32,
    context: ShardContext,
}

impl ShardMachine {
    /// Loads the state machine from its records. The sink receives the sessions once it is attached.
    pub fn load(id: u16, records: Records, context: ShardContext) -> Result<ShardMachine, String> {
        let id = ShardId(id);
        let shard = Shard::load(records).map_err(|e| e.to_string())?;
        let mut machine = ShardMachine {
            id,
            shard,
            expiry: Expiry::default(),
            sink: None,
            carried: Vec::new(),
            journal_ticks: 0,
            context,
        };
        machine.sync_sink();
        Ok(machine)
    }

    /// See [`Shard::set_without_incarnations`].
    #[cfg(any(test, feature = "simulation"))]
    pub fn set_without_incarnations(&mut self) {
        self.shard.set_without_incarnations();
    }

    fn load_sink(&self) {
        if let Some(sink) = &self.sink {
            sink.installed(self.id, &self.shard.records());
        }
    }
}

/// The director that allocates the ports of the session's LIP.
fn lip_owner(view: Option<&View>, record: &SessionRecord) -> Option<DirectorId> {
    view?.cluster.lips.get(&record.reply.dst.to_ip())?.owner
}

impl Machine for ShardMachine {
    fn apply(&mut self, index: u64, data: &[u8]) -> Result<(), String> {
        let is_placed = self.context.published.view().is_some_and(|v| v.cluster.is_placed());
        self.shard.journal_next((is_placed || self.journal_ticks > 0).then_some(index));
        let done = self.shard.apply(data, self.sink.as_deref()).map_err(|e| e.to_string())?;
        let metrics = &self.context.metrics;
        metrics.applied_changes.fetch_add(done.changes, Ordering::Relaxed);
        metrics.shard_full.fetch_add(done.full, Ordering::Relaxed);
        Ok(())
    }

    /// Keeps the log proportional to the shard's size. A much larger log is useless, because a snapshot would bring a
    /// follower up to date sooner.
    fn needs_checkpoint(&self, log_bytes: u64) -> bool {
        log_bytes > MIN_LOG_BYTES + self.sessions() * LOG_BYTES_PER_SESSION
    }

    fn take_dirty(&mut self) -> Dirty {
        self.shard.take_dirty()
    }

    fn image(&self) -> Records {
        self.shard.image()
    }

    fn install(&mut self, records: Records) -> Result<(), String> {
        let new = Shard::load(records).map_err(|e| e.to_string())?;
        self.shard.replace_with(new);
        self.load_sink();
        Ok(())
    }

    fn freeze(&self) -> Frozen {
        Box::new(self.shard.freeze())
    }

    fn loader(&self) -> Option<Loader<Self>> {
        let (id, sink) = (self.id, self.sink.clone());
        Some(Box::new(move |records| {
            let shard = Shard::load(records.iter().copied()).map_err(|e| e.to_string())?;
            if let Some(sink) = sink {
                sink.installed(id, &shard.records());
            }
            Ok(Box::new(move |machine: &mut ShardMachine| machine.shard = shard))
        }))
    }

    fn sink(&mut self) -> Option<&dyn SessionSink> {
        self.sink = self.context.sink.read().clone();
        self.sink.as_deref()
    }

    fn sync_sink(&mut self) -> bool {
        self.sink();
        // If each shard is stored on only some directors, a blank shard may still be waiting for its content. Loading
        // it into the sink now would free the sessions restored from the previous process. The sink is synced later,
        // when the leader's list of sessions or a snapshot arrives.
        let is_blank = self.shard.is_empty() && self.shard.clock_ms() == 0;
        if !is_blank || !self.context.published.view().is_some_and(|v| v.cluster.is_placed()) {
            self.load_sink();
        }
        self.sink.is_some()
    }

    fn sessions(&self) -> u64 {
        self.shard.len() as u64
    }

    fn leader_proposals(&mut self, now_ms: u64) -> Vec<Vec<u8>> {
        let view = self.context.published.view();
        let members = || view.iter().flat_map(|view| view.cluster.members.values());
        let status_of = |m: &Member| OwnerStatus { incarnation: m.incarnation, down: m.down };
        let owner_status = |d: DirectorId| {
            let member = view.as_ref().and_then(|v| v.cluster.members.get(&d));
            // A director that is no longer a member reports no activity of its sessions, so treat it as down.
            member.map_or(OwnerStatus { incarnation: 0, down: view.is_some() }, status_of)
        };
        self.expiry.observe_members(&self.shard, members().map(|m| (m.id, status_of(m))));
        if let Some(view) = &view {
            self.expiry.observe_service(&self.shard, &view.cluster);
        }
        let due = self.expiry.step(&self.shard, now_ms, &owner_status);
        if due.is_empty() {
            if self.expiry.clock_due(now_ms, &self.shard) {
                return vec![self.build_entry(now_ms, Vec::new())];
            }
            return Vec::new();
        }
        let batches = due
            .chunks(MAX_LEADER_BATCH)
            .map(|changes| codec::encode(&ChangeBatch { changes: changes.to_vec() }))
            .collect();
        vec![self.build_entry(now_ms, batches)]
    }

    fn build_entry(&mut self, now_ms: u64, batches: Vec<Vec<u8>>) -> Vec<u8> {
        codec::encode(&ShardEntry { elapsed_ms: self.expiry.elapsed(now_ms), batches })
    }

    fn is_valid_batch(&self, batch: &[u8]) -> bool {
        // An undecodable batch would halt every replica, and only the leader may propose expiries.
        codec::decode::<ChangeBatch>(batch)
            .is_ok_and(|b| !b.changes.iter().any(|c| matches!(c, SessionChange::Expire { .. })))
    }

    fn role_changed(&mut self) {
        self.expiry = Expiry::default();
    }

    fn target_generation(&self) -> Option<(u32, u64)> {
        let view = self.context.published.view()?;
        view.shards.get(usize::from(self.id.0)).map(|f| (f.generation, f.first_voter.0))
    }

    fn carry_over(&mut self) {
        self.carried = self.shard.records();
        self.shard.replace_with(Shard::new());
    }

    fn tick(&mut self) {
        self.journal_ticks = self.journal_ticks.saturating_sub(1);
        for _ in 0..CARRIED_BATCHES_PER_TICK {
            let from = self.carried.len().saturating_sub(MAX_LEADER_BATCH);
            let creates: Vec<_> =
                self.carried[from..].iter().cloned().map(SessionChange::Create).collect();
            // If the queue is full, retry on the next tick.
            if creates.is_empty() || self.context.feed.push(self.id.0, creates).is_err() {
                return;
            }
            self.carried.truncate(from);
        }
        if self.carried.is_empty() {
            self.carried = Vec::new();
        }
    }

    fn is_idle(&self) -> bool {
        // A shard with sessions is never idle, because its leader must advance the shard's clock and look for expired
        // sessions.
        self.shard.is_empty() && self.carried.is_empty()
    }

    fn may_spread(&self) -> bool {
        // A planned change waits for sessions to be replicated, and a transfer would delay some by a second.
        self.context.published.view().is_some_and(|view| !view.cluster.change_planned())
    }

    fn members(&self) -> Vec<MemberView> {
        let published = &self.context.published;
        let Some(view) = published.view() else { return Vec::new() };
        view.session_members(self.id, &published.control_voters.lock())
    }

    fn preferred_leader(&self) -> Option<u64> {
        let view = self.context.published.view()?;
        crate::placement::preferred_leader(&view.cluster, self.id).map(|member| member.replica.0)
    }

    fn is_placed(&self, replica: u64) -> bool {
        let Some(view) = self.context.published.view() else { return true };
        let is_own =
            |d: &DirectorId| view.cluster.members.get(d).is_some_and(|m| m.replica.0 == replica);
        view.cluster.replicas(self.id).is_none_or(|directors| directors.iter().any(is_own))
    }

    fn add_holds(&self, changes: &mut Vec<SessionChange>, subscriber: Option<DirectorId>) {
        let view = self.context.published.view();
        let mut holds = Vec::new();
        for change in changes.iter() {
            let SessionChange::Create(record) = change else { continue };
            // The LIP's owner needs the session, so that it does not reuse the local port. That director can differ
            // from the session's creator if the client has reused its source port.
            for director in subscriber.into_iter().chain(lip_owner(view.as_deref(), record)) {
                if director != record.incarnation.creator {
                    holds.push(SessionChange::Hold { key: record.key, director, holds: true });
                }
            }
        }
        changes.extend(holds);
    }

    fn content_for(&mut self, to: DirectorId, from: Position, applied: u64) -> Option<Content> {
        self.journal_ticks = JOURNAL_TICKS;
        let view = self.context.published.view();
        let is_on_own_lip = |record: &SessionRecord| lip_owner(view.as_deref(), record) == Some(to);
        match self.shard.content_for(to, from, applied, is_on_own_lip) {
            Ok(content) => Some(content),
            Err(holds) => {
                // It is harmless if the queue of proposals is full or a `Hold` is lost. The subscriber polls for this
                // page again, and the missing holds are then proposed again.
                let _ = self.context.feed.push(self.id.0, holds);
                None
            }
        }
    }

    fn clear(&mut self) {
        self.shard.replace_with(Shard::new());
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use holdfast_schema::cluster::{LipAssignment, RequestId};

    use super::*;
    use crate::codec::wire::Proposal;
    use crate::control::tests::Cluster;
    use crate::limits::Limits;
    use crate::shard::tests::{entry, record};
    use crate::store::tests::null_sink;

    /// Returns the replica ID that a director has after a restart in which it lost its session data.
    fn replica_after_session_loss(without_replica_ids: bool) -> u64 {
        let records = control_records(&Cluster::of(2).record);
        let mut machine = ControlMachine::load(records, Arc::default()).unwrap();
        if without_replica_ids {
            machine.set_without_replica_ids();
        }
        let director = DirectorId(2);
        let command = ControlCommand::Started {
            director,
            address: "127.0.0.1:7002".parse().unwrap(),
            unclean: true,
            amnesiac: true,
            connected: Vec::new(),
        };
        let proposal = Proposal { request: RequestId(99), command, incarnation: 2 };
        machine.apply(1, &codec::encode(&ControlEntry::Command(Box::new(proposal)))).unwrap();
        machine.published.view().unwrap().cluster.members[&director].replica.0
    }

    #[test]
    fn simulation_can_keep_ids_of_wiped_replicas() {
        assert_eq!((replica_after_session_loss(false), replica_after_session_loss(true)), (3, 2));
    }

    /// Returns a state machine without a log, for a shard that is stored on directors 1 to 3. Director 4 owns the LIP
    /// of `record`.
    fn placed_machine() -> ShardMachine {
        let mut control = Cluster::of(4).record;
        control.cluster.placement.replicas = vec![[1, 2, 3].map(DirectorId).to_vec()];
        let lip = LipAssignment { owner: Some(DirectorId(4)), quarantined: false };
        control.cluster.lips.insert(record(1, 1, 0).reply.dst.to_ip(), lip);
        let context = ShardContext {
            published: Arc::default(),
            sink: Arc::default(),
            feed: Arc::new(Feed::new(1, &Limits::default())),
            metrics: Arc::default(),
        };
        context.published.publish(View::of(&control));
        ShardMachine::load(0, Records::new(), context).unwrap()
    }

    #[test]
    fn unreceived_shard_is_not_reported_as_empty() {
        let mut machine = placed_machine();
        let (sink, loaded) = null_sink();
        // The counting thread ends when the machine drops the sink.
        let counter = std::thread::spawn(move || loaded.iter().count());
        *machine.context.sink.write() = Some(sink as Arc<dyn SessionSink>);
        assert!(machine.sync_sink());
        machine.apply(1, &entry(1, Vec::new())).unwrap();
        assert!(machine.sync_sink());
        drop(machine);
        assert_eq!(counter.join().unwrap(), 1, "the shard is reported only after its first entry");
    }

    #[test]
    fn listing_adds_missing_hold_of_lip_owner() {
        let mut machine = placed_machine();
        machine.apply(1, &entry(0, vec![SessionChange::Create(record(1, 1, 0))])).unwrap();
        let list = |machine: &mut ShardMachine, director: u32| {
            let content = machine.content_for(DirectorId(director), Position::Slot(0), 1)?;
            let Content::Page { records, .. } = content else { panic!("{content:?}") };
            Some(records.len())
        };
        assert_eq!(list(&mut machine, 3), Some(0));
        assert_eq!(list(&mut machine, 4), None, "the page waits for the hold");
        let holds = machine.context.feed.take(0, 10);
        machine.apply(2, &entry(0, holds)).unwrap();
        assert_eq!(list(&mut machine, 4), Some(1));
        assert_eq!(machine.context.feed.waiting(), 0);
    }

    #[test]
    fn old_generation_sessions_are_proposed_again() {
        const SESSIONS: u16 = 20_000;
        let limits = Limits { proposals_per_shard: 3_000, ..Limits::default() };
        let feed = Arc::new(Feed::new(1, &limits));
        let context = ShardContext {
            published: Arc::default(),
            sink: Arc::default(),
            feed: feed.clone(),
            metrics: Arc::default(),
        };
        let mut machine = ShardMachine::load(0, Records::new(), context).unwrap();
        let creates = (0..SESSIONS).map(|n| SessionChange::Create(record(n, 1, 0))).collect();
        machine.apply(1, &entry(0, creates)).unwrap();
        machine.carry_over();
        assert_eq!(machine.sessions(), 0);
        let mut proposed = BTreeMap::new();
        for _ in 0..20 {
            machine.tick();
            assert!(feed.waiting() <= 3_000, "re-proposed sessions must respect the queue limit");
            for change in feed.take(0, 2_500) {
                let SessionChange::Create(record) = change else { unreachable!("{change:?}") };
                *proposed.entry(record.incarnation.counter).or_insert(0) += 1;
            }
        }
        assert_eq!(proposed.len(), usize::from(SESSIONS));
        assert!(proposed.values().all(|times| *times == 1));
        assert_eq!(feed.waiting(), 0);
    }
}
