//! Receives the young sessions that other directors register, detects duplicates among them, and answers queries for them.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

use holdfast_schema::bucket::Bucket;
use holdfast_schema::cluster::{ClusterState, DirectorId};
use holdfast_schema::copies::{BatchId, CopyStats, CopyTable, RESYNC_INTERVAL_MS, SessionCopy};
use holdfast_schema::flow::FlowKey;
use holdfast_schema::session::SessionRecord;
use parking_lot::Mutex;

use super::duplicates::{AckTag, Duplicates};
use super::precedence::{self, Outcome};
use super::sync::{BatchHeader, SyncTracker};
use crate::codec::wire::{Register, Registration};

/// The result of looking up a packet's key among the copies.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum WitnessLookup {
    /// The witness has this young session.
    Session(Box<SessionRecord>),
    /// The witness has no such session.
    Absent {
        /// Whether the denial is authoritative. That requires the witness to be in sync with every live owner, which
        /// means that it has received all of their young sessions.
        authority: bool,
    },
    /// The witness may have dropped the session for lack of room.
    Unknown,
}

/// The state of a witness, apart from its copies. Times are milliseconds of any monotonic clock.
pub struct Witness {
    pub(super) me: DirectorId,
    owners: Mutex<Owners>,
    duplicates: Mutex<Duplicates>,
    received: AtomicU64,
    duplicates_detected: AtomicU64,
    #[cfg(feature = "simulation")]
    disabled: super::DisabledMechanisms,
}

/// The directors that register sessions.
#[derive(Default)]
struct Owners {
    sync: SyncTracker,
    epoch: u64,
    /// The members that are not down, and their boot counts.
    live: BTreeMap<DirectorId, u64>,
}

/// The actions that result from a batch of registrations.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct RegisterActions {
    /// Replies to send, each with its recipient.
    pub replies: Vec<(DirectorId, Registration)>,
    /// Sessions of other directors that duplicate a session of this director.
    pub adopt: Vec<SessionRecord>,
}

/// Statistics of a witness.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct WitnessStats {
    /// The copies in the session table.
    pub copies: CopyStats,
    /// Registrations received.
    pub received: u64,
    /// Registrations of a connection that another director had registered before.
    pub duplicates: u64,
    /// Whether the witness's denials are authoritative now.
    pub authority: bool,
}

impl Witness {
    /// Creates a witness that has received nothing.
    pub fn new(me: DirectorId) -> Witness {
        Witness {
            me,
            owners: Mutex::default(),
            duplicates: Mutex::default(),
            received: AtomicU64::new(0),
            duplicates_detected: AtomicU64::new(0),
            #[cfg(feature = "simulation")]
            disabled: super::DisabledMechanisms::default(),
        }
    }

    /// Applies the last committed membership.
    pub fn set_membership(&self, cluster: &ClusterState) {
        let mut owners = self.owners.lock();
        owners.epoch = cluster.membership_epoch;
        let live = cluster.members.values().filter(|m| !m.down);
        owners.live = live.map(|m| (m.id, m.incarnation)).collect();
        owners.sync.retain(|owner| cluster.members.contains_key(&owner));
    }

    /// The argument for [`CopyTable::set_resyncs`].
    pub fn resyncs(&self) -> Vec<BatchId> {
        let owners = self.owners.lock();
        owners.live.iter().map(|(id, boot)| owners.sync.last_resync(*id, *boot)).collect()
    }

    /// Returns the membership epoch, if every other live director has sent all its young sessions in that epoch.
    pub(super) fn resynced_epoch(&self) -> Option<u64> {
        let owners = self.owners.lock();
        let mut others = owners.live.iter().filter(|(id, _)| **id != self.me);
        let is_complete =
            others.all(|(id, boot)| owners.sync.has_resynced(*id, *boot, owners.epoch));
        (is_complete && owners.live.contains_key(&self.me)).then_some(owners.epoch)
    }

    /// Counts commits, and returns the batch that their copies belong to. Only a later resync can end them.
    pub(super) fn on_commits(&self, director: DirectorId, boot: u64, count: usize) -> BatchId {
        self.received.fetch_add(count as u64, Ordering::Relaxed);
        BatchId { director, boot, number: self.owners.lock().sync.next_number(director, boot) }
    }

    /// Stores a batch from an owner. `find_local` returns this director's ordinary session with a given key.
    pub fn register(
        &self,
        now_ms: u64,
        from: DirectorId,
        batch: &Register,
        copies: &dyn CopyTable,
        find_local: impl Fn(&FlowKey) -> Option<SessionRecord>,
    ) -> RegisterActions {
        let id = BatchId { director: from, boot: batch.incarnation, number: batch.sequence };
        let (mut actions, mut duplicates) = (RegisterActions::default(), Vec::new());
        self.received.fetch_add(batch.records.len() as u64, Ordering::Relaxed);
        for record in &batch.records {
            match find_local(&record.key) {
                Some(local) if self.are_duplicates(&local, record) => {
                    self.duplicates_detected.fetch_add(1, Ordering::Relaxed);
                    let local_wins = own_session_wins(&local, record);
                    if !local_wins || must_notify_both(&local, record) {
                        actions.adopt.push(record.clone());
                    }
                    if local_wins {
                        self.duplicates.lock().insert(now_ms, record);
                        duplicates.push(local);
                        continue;
                    }
                }
                Some(local) if is_hidden_by(&local, record) => duplicates.push(local),
                Some(local)
                    if makes_redundant(&local, record) && copies.copy(&record.key).is_none() =>
                {
                    continue;
                }
                _ => {}
            }
            let notice = || Registration { duplicates: vec![record.clone()], resync: None };
            match precedence::register(copies, &SessionCopy { record: record.clone(), batch: id }) {
                Outcome::LostTo(winner) if self.detects_duplicates() => {
                    self.duplicates_detected.fetch_add(1, Ordering::Relaxed);
                    self.duplicates.lock().insert(now_ms, record);
                    if must_notify_both(&winner.record, record) {
                        actions.replies.push((winner.batch.director, notice()));
                    }
                    duplicates.push(winner.record);
                }
                Outcome::Replaced(loser) if self.detects_duplicates() => {
                    self.duplicates.lock().insert(now_ms, &loser.record);
                    actions.replies.push((loser.batch.director, notice()));
                }
                _ => {}
            }
        }
        // Record the batch last, so that a concurrent lookup cannot deny one of its sessions.
        let header = BatchHeader {
            incarnation: batch.incarnation,
            epoch: batch.epoch,
            number: batch.sequence,
            synced_since: batch.synced_from,
        };
        let resync = self.owners.lock().sync.on_batch(now_ms, from, &header);
        if resync.is_some() || !duplicates.is_empty() {
            actions.replies.push((from, Registration { duplicates, resync }));
        }
        actions
    }

    /// Whether two open sessions are duplicates, created by the same opening packet of the client.
    fn are_duplicates(&self, known: &SessionRecord, record: &SessionRecord) -> bool {
        known.incarnation.isn == record.incarnation.isn
            && known.incarnation != record.incarnation
            && !known.flags.closing()
            && self.detects_duplicates()
    }

    /// Returns a duplicate of `local_session` that another director has registered. If `local_session` is established,
    /// a half-open duplicate is not returned. Reporting it would make this director register `local_session` again,
    /// which would repeat this lookup.
    pub fn duplicate_of(
        &self,
        copies: &dyn CopyTable,
        local_session: &SessionRecord,
    ) -> Option<SessionRecord> {
        let known = copies.copy(&local_session.key)?.record;
        let relevant = !local_session.flags.established() || known.flags.established();
        (relevant && known.key == local_session.key && self.are_duplicates(&known, local_session))
            .then_some(known)
    }

    fn detects_duplicates(&self) -> bool {
        #[cfg(feature = "simulation")]
        return !self.disabled.duplicates;
        #[cfg(not(feature = "simulation"))]
        true
    }

    /// Disables mechanisms, so that the simulation can prove that its checks detect their absence.
    #[cfg(feature = "simulation")]
    pub fn disable(&mut self, disabled: super::DisabledMechanisms) {
        self.disabled = disabled;
    }

    /// Looks up the session for a packet with this bucket and key.
    pub fn find(
        &self,
        now_ms: u64,
        copies: &dyn CopyTable,
        bucket: Bucket,
        key: &FlowKey,
    ) -> WitnessLookup {
        let authority = self.has_authority(now_ms, copies);
        match copies.copy(key) {
            Some(copy) => WitnessLookup::Session(Box::new(copy.record)),
            None if copies.may_lack_copies(key.protocol, bucket) => WitnessLookup::Unknown,
            None => WitnessLookup::Absent { authority },
        }
    }

    /// Returns the session with this client key that waits for the ACK identified by `tag`, among the sessions that
    /// this witness set aside in favour of a duplicate.
    pub fn find_duplicate(&self, now_ms: u64, key: &FlowKey, tag: AckTag) -> Option<SessionRecord> {
        self.duplicates.lock().find(now_ms, key, tag)
    }

    /// The statistics so far.
    pub fn stats(&self, now_ms: u64, copies: &dyn CopyTable) -> WitnessStats {
        WitnessStats {
            copies: copies.copy_stats(),
            received: self.received.load(Ordering::Relaxed),
            duplicates: self.duplicates_detected.load(Ordering::Relaxed),
            authority: self.has_authority(now_ms, copies),
        }
    }

    fn has_authority(&self, now_ms: u64, copies: &dyn CopyTable) -> bool {
        #[cfg(feature = "simulation")]
        if self.disabled.authority {
            return true;
        }
        // The witnesses may have been reassigned since a dead owner registered its sessions, so queries for those
        // sessions may now go to witnesses that never received them. A witness that still has orphans to replicate
        // must therefore not contribute to an authoritative denial.
        if copies.copy_stats().orphans > 0 {
            return false;
        }
        let owners = self.owners.lock();
        let others = owners.live.iter().filter(|(id, _)| **id != self.me);
        owners.live.contains_key(&self.me)
            && owners.sync.has_authority(now_ms, owners.epoch, others.map(|(id, i)| (*id, *i)))
    }
}

/// Whether the witness can skip storing `record` because the session table already has that session as `local_session`.
/// The table must keep the session until it is registered again. The session is not at risk, because an open
/// session in the table is either replicated or will be proposed by this director.
fn makes_redundant(local_session: &SessionRecord, record: &SessionRecord) -> bool {
    let (flags, idle_ms) = (local_session.flags, local_session.idle_ms());
    local_session.incarnation == record.incarnation
        && record.flags.established()
        && flags.has(record.flags)
        && !flags.closing()
        && u64::from(idle_ms) + 3 * RESYNC_INTERVAL_MS <= local_session.idle_limit_ms().into()
}

/// Whether `record` is a new handshake that reuses the key of the established connection `local_session`. If so, the
/// witness must send `local_session` to the director that registered `record`. That director may have no replica of the
/// shard, and may therefore have accepted a forged SYN for the established connection.
fn is_hidden_by(local_session: &SessionRecord, record: &SessionRecord) -> bool {
    local_session.flags.established()
        && !local_session.flags.closing()
        && !record.flags.is_verified()
        && local_session.incarnation.isn != record.incarnation.isn
}

/// Whether this director's own session wins against a registered duplicate.
fn own_session_wins(local_session: &SessionRecord, record: &SessionRecord) -> bool {
    if record.incarnation.is_duplicate_of(&local_session.incarnation) {
        !record.supersedes(local_session)
    } else {
        local_session.flags.established() || !record.flags.established()
    }
}

/// Whether the directors of both duplicates must be notified, rather than only the director of the losing session.
/// Until the client has completed either handshake, its next segment may arrive at either director.
fn must_notify_both(winner: &SessionRecord, loser: &SessionRecord) -> bool {
    winner.incarnation.is_duplicate_of(&loser.incarnation) && !winner.flags.established()
}

#[cfg(test)]
mod tests {
    use holdfast_schema::session::SessionFlags;

    use super::*;
    use crate::control::tests::Cluster;
    use crate::witness::fixture::{MemoryCopies, record};

    fn batch(
        epoch: u64,
        sequence: u64,
        synced_since: Option<u64>,
        records: Vec<SessionRecord>,
    ) -> Register {
        Register { epoch, incarnation: 1, sequence, synced_from: synced_since, records }
    }

    #[test]
    fn witness_reports_the_open_connection_that_a_syn_hides() {
        let (syn, open) = (record(1, 2, 9, 7), SessionFlags::ESTABLISHED);
        for (flags, is_reported) in [(open, true), (open.with(SessionFlags::RESET), false)] {
            let (witness, copies) = (Witness::new(DirectorId(1)), MemoryCopies::default());
            let known = Some(SessionRecord { flags, ..record(1, 3, 1, 8) });
            let batch = batch(0, 0, Some(0), vec![syn.clone()]);
            let actions = witness.register(0, DirectorId(2), &batch, &copies, |_| known.clone());
            let reported = actions.replies.into_iter().flat_map(|(_, reply)| reply.duplicates);
            assert!(reported.eq(known.filter(|_| is_reported)));
            assert_eq!(copies.copy_stats().records, 1, "the SYN may begin a real connection");
        }
    }

    #[test]
    fn witness_answers_queries_and_reports_duplicates() {
        let cluster = Cluster::of(3).record.cluster;
        let epoch = cluster.membership_epoch;
        let (witness, copies) = (Witness::new(DirectorId(1)), MemoryCopies::default());
        witness.set_membership(&cluster);
        let registered = record(1, 2, 1, 7);
        let absent = record(2, 2, 1, 7).key;
        let bucket = registered.bucket(&cluster.bucket_key);
        let (b, c) = (DirectorId(2), DirectorId(3));
        assert_eq!(
            witness.register(
                0,
                b,
                &batch(epoch, 0, Some(0), vec![registered.clone()]),
                &copies,
                |_| None
            ),
            RegisterActions::default()
        );
        let WitnessLookup::Session(found) = witness.find(5, &copies, bucket, &registered.reply)
        else {
            panic!("not stored")
        };
        assert_eq!(found.incarnation, registered.incarnation);
        assert_eq!(
            witness.find(20, &copies, bucket, &absent),
            WitnessLookup::Absent { authority: false },
            "C has not sent a batch yet"
        );
        witness.register(20, c, &batch(epoch, 0, Some(0), vec![]), &copies, |_| None);
        assert_eq!(
            witness.find(40, &copies, bucket, &absent),
            WitnessLookup::Absent { authority: true }
        );
        // After a membership change, every owner must send all of its young sessions again.
        let mut later = cluster.clone();
        later.membership_epoch += 1;
        witness.set_membership(&later);
        assert_eq!(
            witness.find(50, &copies, bucket, &absent),
            WitnessLookup::Absent { authority: false }
        );
        for owner in [b, c] {
            witness.register(60, owner, &batch(epoch + 1, 1, Some(1), vec![]), &copies, |_| None);
        }
        assert_eq!(
            witness.find(70, &copies, bucket, &absent),
            WitnessLookup::Absent { authority: true }
        );
        // Director C registers a session for the same SYN as B. Each director is notified of the other's session. The
        // witness also detects that C's batch numbers have a gap.
        let second = || record(1, 3, 2, 7);
        let actions =
            witness
                .register(80, c, &batch(epoch + 1, 3, Some(1), vec![second()]), &copies, |_| None);
        let [(first, first_reply), (to, second_reply)] = &actions.replies[..] else {
            panic!("{actions:?}")
        };
        assert_eq!((*first, *to, second_reply.resync), (b, c, Some(3)));
        assert_eq!(first_reply.duplicates, [second()]);
        assert_eq!(second_reply.duplicates.len(), 1);
        assert_eq!(second_reply.duplicates[0].incarnation, registered.incarnation);
        // Both directors also learn of the duplicate if the witness itself owns the first session.
        let local = record(1, 1, 1, 7);
        let second_again = batch(epoch + 1, 3, Some(1), vec![second()]);
        let actions = witness.register(81, c, &second_again, &copies, |_| Some(local.clone()));
        let [(to, local_reply)] = &actions.replies[..] else { panic!("{actions:?}") };
        assert_eq!((*to, local_reply.duplicates.as_slice()), (c, std::slice::from_ref(&local)));
        assert_eq!(actions.adopt, [second()]);
        assert_eq!(
            witness.duplicate_of(&copies, &local).map(|t| t.incarnation),
            Some(registered.incarnation)
        );
        assert_eq!(
            witness.duplicate_of(&copies, &registered),
            None,
            "a session is not its own duplicate"
        );
        let mut local_established = local.clone();
        local_established.flags = local_established.flags.with(SessionFlags::ESTABLISHED);
        assert_eq!(
            witness.duplicate_of(&copies, &local_established),
            None,
            "the local session is established"
        );
        // Two directors register duplicates with each other at the same time. The witness owns the later session, so it
        // adopts B's session and reports no duplicate to B.
        let late = record(1, 1, 9, 7);
        let earlier = batch(epoch + 1, 1, Some(1), vec![registered.clone()]);
        let actions = witness.register(82, b, &earlier, &copies, |_| Some(late.clone()));
        assert_eq!(actions.adopt, std::slice::from_ref(&registered));
        assert!(actions.replies.iter().all(|(_, answer)| answer.duplicates.is_empty()));
        // If the client has completed the handshake of the later session, that session wins against all others.
        let mut established = record(1, 3, 2, 7);
        established.flags = established.flags.with(SessionFlags::ESTABLISHED);
        let batch = batch(epoch + 1, 4, Some(4), vec![established.clone()]);
        let actions = witness.register(83, c, &batch, &copies, |_| Some(local.clone()));
        assert_eq!(actions.adopt, std::slice::from_ref(&established));
        assert_eq!(actions.replies.len(), 1);
        assert_eq!(actions.replies[0].0, b, "B registered the first session");
        assert_eq!(actions.replies[0].1.duplicates, std::slice::from_ref(&established));
        let stats = witness.stats(84, &copies);
        assert_eq!((stats.copies.records, stats.received, stats.duplicates), (1, 5, 4));
    }

    #[test]
    fn session_in_table_is_not_stored_twice() {
        let mut open = record(1, 2, 1, 7);
        open.flags = open.flags.with(SessionFlags::ESTABLISHED);
        let closed = SessionRecord { flags: open.flags.with(SessionFlags::RESET), ..open.clone() };
        let expiring = SessionRecord { idle_timeout_ms: 1_000, ..open.clone() };
        for (local, registered, count) in
            [(&open, &open, 0), (&open, &closed, 1), (&expiring, &open, 1)]
        {
            let (witness, copies) = (Witness::new(DirectorId(1)), MemoryCopies::default());
            witness.register(
                0,
                DirectorId(2),
                &batch(1, 0, None, vec![registered.clone()]),
                &copies,
                |_| Some(local.clone()),
            );
            assert_eq!(copies.copy_stats().records, count);
        }
    }

    #[test]
    fn duplicates_are_found_by_ack_number_in_any_registration_order() {
        use crate::witness::duplicates::tests::answered;

        let cluster = Cluster::of(5).record.cluster;
        let sessions = [answered(2, 200), answered(3, 300), answered(4, 400)];
        for (order, local_session) in
            [([0, 1, 2], None), ([2, 1, 0], None), ([1, 2, 0], Some(answered(1, 100)))]
        {
            let (witness, copies) = (Witness::new(DirectorId(1)), MemoryCopies::default());
            witness.set_membership(&cluster);
            for session in order.map(|n| sessions[n].clone()) {
                let from = session.owner;
                let batch = batch(cluster.membership_epoch, 0, Some(0), vec![session]);
                witness.register(0, from, &batch, &copies, |_| local_session.clone());
            }
            for newer in &sessions[1..] {
                let found =
                    witness.find_duplicate(0, &newer.key, AckTag::of(newer.backend_seen.seq));
                assert_eq!(found.as_ref(), Some(newer), "{order:?}");
            }
        }
    }

    #[test]
    fn denial_is_not_authoritative_while_orphans_wait() {
        let (witness, copies) = (Witness::new(DirectorId(1)), MemoryCopies::default());
        witness.set_membership(&Cluster::of(1).record.cluster);
        assert!(witness.stats(0, &copies).authority);
        copies.orphans.store(1, Ordering::Relaxed);
        assert!(!witness.stats(0, &copies).authority);
    }
}
