//! Implements the witness store, which holds the young sessions that other directors register and answers queries for
//! them.

use std::collections::BTreeMap;

use holdfast_schema::bucket::{Bucket, BucketKey};
use holdfast_schema::cluster::{ClusterState, DirectorId};
use holdfast_schema::flow::FlowKey;
use holdfast_schema::session::{Incarnation, SessionLookup, SessionRecord};

use super::duplicates::{AckTag, Duplicates};
use super::sync::{BatchHeader, SyncTracker};
use super::table::{Orphan, RETENTION_MS, RegisterOutcome, YoungTable};
use crate::codec::wire::{Register, Registration};

/// The result of looking up a packet's key in the witness store.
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

/// The state of a witness. Times are milliseconds of any monotonic clock.
pub struct WitnessStore {
    me: DirectorId,
    young: YoungTable,
    duplicates: Duplicates,
    sync: SyncTracker,
    epoch: u64,
    /// The members that are not down, and their boot counts.
    live: BTreeMap<DirectorId, u64>,
    bucket_key: BucketKey,
    received: u64,
    duplicates_detected: u64,
    #[cfg(feature = "simulation")]
    disabled: super::DisabledMechanisms,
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
    /// The number of records that the witness currently holds.
    pub records: u64,
    /// Maximum number of records.
    pub capacity: u64,
    /// The number of half-open records that the witness currently holds.
    pub half_open: u64,
    /// Maximum number of half-open records.
    pub half_open_capacity: u64,
    /// The number of orphans that have been found and that their shards do not have yet.
    pub orphans: u64,
    /// The number of buckets that may currently lack records, because registrations were rejected or records evicted.
    pub incomplete_buckets: u64,
    /// Registrations received.
    pub received: u64,
    /// Registrations rejected for lack of room.
    pub rejected: u64,
    /// Records evicted to make room for others.
    pub evicted: u64,
    /// Orphaned records handed to their shards. Retries are not counted.
    pub handed_over: u64,
    /// Registrations of a connection that another director had registered before.
    pub duplicates: u64,
    /// Whether the witness's denials are authoritative now.
    pub authority: bool,
}

impl WitnessStore {
    /// Creates an empty witness store with room for `capacity` records.
    pub fn new(me: DirectorId, capacity: usize) -> WitnessStore {
        WitnessStore {
            me,
            young: YoungTable::new(capacity),
            duplicates: Duplicates::default(),
            sync: SyncTracker::default(),
            epoch: 0,
            live: BTreeMap::new(),
            bucket_key: BucketKey([0; 16]),
            received: 0,
            duplicates_detected: 0,
            #[cfg(feature = "simulation")]
            disabled: super::DisabledMechanisms::default(),
        }
    }

    /// Applies the last committed membership.
    pub fn set_membership(&mut self, cluster: &ClusterState) {
        self.bucket_key = cluster.bucket_key;
        self.epoch = cluster.membership_epoch;
        let live = cluster.members.values().filter(|m| !m.down);
        self.live = live.map(|m| (m.id, m.incarnation)).collect();
        self.sync.retain(|owner| cluster.members.contains_key(&owner));
        self.young.set_live(&self.live);
    }

    /// Stores a batch from an owner. For each record of the batch, `local_sessions` holds the session with the same key
    /// in this director's session table, if there is one.
    pub fn register(
        &mut self,
        now_ms: u64,
        from: DirectorId,
        batch: Register,
        local_sessions: &[Option<SessionRecord>],
    ) -> RegisterActions {
        let header = BatchHeader {
            incarnation: batch.incarnation,
            epoch: batch.epoch,
            number: batch.sequence,
            synced_since: batch.synced_from,
        };
        let mut actions = RegisterActions::default();
        let resync = self.sync.on_batch(now_ms, from, &header);
        let mut duplicates = Vec::new();
        self.received += batch.records.len() as u64;
        let local_sessions =
            local_sessions.iter().map(Option::as_ref).chain(std::iter::repeat(None));
        for (record, local_session) in batch.records.into_iter().zip(local_sessions) {
            if let Some(local_session) =
                local_session.filter(|local_session| self.are_duplicates(local_session, &record))
            {
                self.duplicates_detected += 1;
                let local_wins = own_session_wins(local_session, &record);
                if !local_wins || must_notify_both(local_session, &record) {
                    actions.adopt.push(record.clone());
                }
                if local_wins {
                    self.duplicates.insert(now_ms, &record);
                    duplicates.push(local_session.clone());
                    continue;
                }
            }
            duplicates.extend(local_session.filter(|local| is_hidden_by(local, &record)).cloned());
            let bucket = record.bucket(&self.bucket_key);
            if local_session.is_some_and(|local| makes_redundant(local, &record))
                && self.young.find(now_ms, bucket, &record.key).session().is_none()
            {
                continue;
            }
            let source = (from, batch.incarnation);
            let duplicate_reply =
                |duplicate| Registration { duplicates: vec![duplicate], resync: None };
            match self.young.register(now_ms, bucket, source, record.clone()) {
                RegisterOutcome::Duplicate { winner, by } if self.detects_duplicates() => {
                    self.duplicates_detected += 1;
                    self.duplicates.insert(now_ms, &record);
                    let notify_both = must_notify_both(&winner, &record);
                    duplicates.push(*winner);
                    if notify_both {
                        actions.replies.push((by, duplicate_reply(record)));
                    }
                }
                RegisterOutcome::Replaced(loser, replaced) if self.detects_duplicates() => {
                    self.duplicates.insert(now_ms, &replaced);
                    actions.replies.push((loser, duplicate_reply(record)));
                }
                _ => {}
            }
        }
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
        &mut self,
        now_ms: u64,
        local_session: &SessionRecord,
    ) -> Option<SessionRecord> {
        let bucket = local_session.bucket(&self.bucket_key);
        let known = self.young.find(now_ms, bucket, &local_session.key).session()?;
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

    /// All records, each with the director that registered it and that director's boot count.
    #[cfg(feature = "simulation")]
    pub fn records(&mut self, now_ms: u64) -> Vec<(SessionRecord, (DirectorId, u64))> {
        self.young.records(now_ms)
    }

    /// Looks up the session for a packet with this bucket and key.
    pub fn find(&mut self, now_ms: u64, bucket: Bucket, key: &FlowKey) -> WitnessLookup {
        match self.young.find(now_ms, bucket, key) {
            SessionLookup::Session(record) => WitnessLookup::Session(record),
            SessionLookup::Inconclusive => WitnessLookup::Unknown,
            SessionLookup::NotFound => {
                WitnessLookup::Absent { authority: self.has_authority(now_ms) }
            }
        }
    }

    /// Returns the session with this client key that waits for the ACK identified by `tag`, among the sessions that
    /// this witness set aside in favour of a duplicate.
    pub fn find_duplicate(&self, now_ms: u64, key: &FlowKey, tag: AckTag) -> Option<SessionRecord> {
        self.duplicates.find(now_ms, key, tag)
    }

    /// Returns up to `limit` sessions whose owners are gone, which this witness must hand to their shards. Also
    /// continues the search for such sessions ([`YoungTable::orphans`]).
    pub fn orphans(&mut self, now_ms: u64, limit: usize) -> Vec<Orphan> {
        self.young.orphans(now_ms, limit)
    }

    /// Forgets a session because this director's Raft replica now has the session and answers queries for it.
    pub fn on_replicated(&mut self, record: &SessionRecord) {
        self.young.on_replicated(record);
    }

    /// Forgets a session that is now stored elsewhere or has ended.
    pub fn forget(&mut self, key: &FlowKey, incarnation: &Incarnation) {
        self.young.forget(key, incarnation);
    }

    /// Expires outdated records and returns the statistics.
    pub fn stats(&mut self, now_ms: u64) -> WitnessStats {
        self.young.expire(now_ms);
        WitnessStats {
            records: self.young.len() as u64,
            capacity: self.young.capacity() as u64,
            half_open: self.young.half_open() as u64,
            half_open_capacity: self.young.half_open_capacity() as u64,
            orphans: self.young.waiting_orphans() as u64,
            incomplete_buckets: self.young.incomplete_buckets(now_ms) as u64,
            received: self.received,
            rejected: self.young.rejected(),
            evicted: self.young.evicted(),
            handed_over: self.young.handed_over(),
            duplicates: self.duplicates_detected,
            authority: self.has_authority(now_ms),
        }
    }

    fn has_authority(&self, now_ms: u64) -> bool {
        #[cfg(feature = "simulation")]
        if self.disabled.authority {
            return true;
        }
        let me = self.me;
        let others = self.live.iter().filter(|(id, _)| **id != me);
        // The witnesses may have been reassigned since a dead owner registered its sessions, so queries for those
        // sessions may now go to witnesses that never received them. A witness that still has orphans to find or hand
        // over must therefore not contribute to an authoritative denial.
        self.live.contains_key(&me)
            && !self.young.has_orphans()
            && self.sync.has_authority(now_ms, self.epoch, others.map(|(id, i)| (*id, *i)))
    }
}

/// Whether the witness can skip storing `record` because the session table already has that session as `local_session`.
/// The table must keep the session at least as long as the witness would. The session is not at risk, because an open
/// session in the table is either replicated or will be proposed by this director.
fn makes_redundant(local_session: &SessionRecord, record: &SessionRecord) -> bool {
    let (flags, idle_ms) = (local_session.flags, local_session.idle_ms());
    local_session.incarnation == record.incarnation
        && record.flags.established()
        && flags.has(record.flags)
        && !flags.closing()
        && u64::from(idle_ms) + RETENTION_MS <= local_session.idle_limit_ms().into()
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
    match record.incarnation.is_duplicate_of(&local_session.incarnation) {
        true => !record.supersedes(local_session),
        false => local_session.flags.established() || !record.flags.established(),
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
    use crate::witness::table::tests::record;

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
            let mut witness = WitnessStore::new(DirectorId(1), 100);
            let known = Some(SessionRecord { flags, ..record(1, 3, 1, 8) });
            let batch = batch(0, 0, Some(0), vec![syn.clone()]);
            let actions = witness.register(0, DirectorId(2), batch, std::slice::from_ref(&known));
            let reported = actions.replies.into_iter().flat_map(|(_, reply)| reply.duplicates);
            assert!(reported.eq(known.filter(|_| is_reported)));
            assert_eq!(witness.stats(0).records, 1, "the SYN may begin a real connection");
        }
    }

    #[test]
    fn witness_answers_queries_and_reports_duplicates() {
        let cluster = Cluster::of(3).record.cluster;
        let epoch = cluster.membership_epoch;
        let mut witness = WitnessStore::new(DirectorId(1), 100);
        witness.set_membership(&cluster);
        let registered = record(1, 2, 1, 7);
        let absent = record(2, 2, 1, 7).key;
        let bucket = registered.bucket(&cluster.bucket_key);
        let (b, c) = (DirectorId(2), DirectorId(3));
        assert_eq!(
            witness.register(0, b, batch(epoch, 0, Some(0), vec![registered.clone()]), &[]),
            RegisterActions::default()
        );
        let WitnessLookup::Session(found) = witness.find(5, bucket, &registered.reply) else {
            panic!("not stored")
        };
        assert_eq!(found.incarnation, registered.incarnation);
        assert_eq!(
            witness.find(20, bucket, &absent),
            WitnessLookup::Absent { authority: false },
            "C has not sent a batch yet"
        );
        witness.register(20, c, batch(epoch, 0, Some(0), vec![]), &[]);
        assert_eq!(witness.find(40, bucket, &absent), WitnessLookup::Absent { authority: true });
        // After a membership change, every owner must send all of its young sessions again.
        let mut later = cluster.clone();
        later.membership_epoch += 1;
        witness.set_membership(&later);
        assert_eq!(witness.find(50, bucket, &absent), WitnessLookup::Absent { authority: false });
        for owner in [b, c] {
            witness.register(60, owner, batch(epoch + 1, 1, Some(1), vec![]), &[]);
        }
        assert_eq!(witness.find(70, bucket, &absent), WitnessLookup::Absent { authority: true });
        // Director C registers a session for the same SYN as B. Each director is notified of the other's session. The
        // witness also detects that C's batch numbers have a gap.
        let second = || record(1, 3, 2, 7);
        let actions =
            witness.register(80, c, batch(epoch + 1, 3, Some(1), vec![second()]), &[None]);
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
        let actions = witness.register(81, c, second_again, &[Some(local.clone())]);
        let [(to, local_reply)] = &actions.replies[..] else { panic!("{actions:?}") };
        assert_eq!((*to, local_reply.duplicates.as_slice()), (c, std::slice::from_ref(&local)));
        assert_eq!(actions.adopt, [second()]);
        assert_eq!(
            witness.duplicate_of(82, &local).map(|t| t.incarnation),
            Some(registered.incarnation)
        );
        assert_eq!(
            witness.duplicate_of(82, &registered),
            None,
            "a session is not its own duplicate"
        );
        let mut local_established = local.clone();
        local_established.flags = local_established.flags.with(SessionFlags::ESTABLISHED);
        assert_eq!(
            witness.duplicate_of(82, &local_established),
            None,
            "the local session is established"
        );
        // Two directors register duplicates with each other at the same time. The witness owns the later session, so it
        // adopts B's session and reports no duplicate to B.
        let late = record(1, 1, 9, 7);
        let earlier = batch(epoch + 1, 1, Some(1), vec![registered.clone()]);
        let actions = witness.register(82, b, earlier, &[Some(late)]);
        assert_eq!(actions.adopt, std::slice::from_ref(&registered));
        assert!(actions.replies.iter().all(|(_, answer)| answer.duplicates.is_empty()));
        // If the client has completed the handshake of the later session, that session wins against all others.
        let mut established = record(1, 3, 2, 7);
        established.flags = established.flags.with(SessionFlags::ESTABLISHED);
        let batch = batch(epoch + 1, 4, Some(4), vec![established.clone()]);
        let actions = witness.register(83, c, batch, &[Some(local)]);
        assert_eq!(actions.adopt, std::slice::from_ref(&established));
        assert_eq!(actions.replies.len(), 1);
        assert_eq!(actions.replies[0].0, b, "B registered the first session");
        assert_eq!(actions.replies[0].1.duplicates, std::slice::from_ref(&established));
        let stats = witness.stats(84);
        assert_eq!((stats.records, stats.received, stats.duplicates), (1, 5, 4));
        witness.forget(&established.key, &established.incarnation);
        assert_eq!(witness.stats(84).records, 0, "a forgotten session must be removed");
    }

    #[test]
    fn session_in_table_is_not_stored_twice() {
        let mut open = record(1, 2, 1, 7);
        open.flags = open.flags.with(SessionFlags::ESTABLISHED);
        let closed = SessionRecord { flags: open.flags.with(SessionFlags::RESET), ..open.clone() };
        let expiring = SessionRecord { idle_timeout_ms: 1_000, ..open.clone() };
        for (local, registered, copies) in
            [(&open, &open, 0), (&open, &closed, 1), (&expiring, &open, 1)]
        {
            let mut witness = WitnessStore::new(DirectorId(1), 100);
            witness.register(
                0,
                DirectorId(2),
                batch(1, 0, None, vec![registered.clone()]),
                &[Some(local.clone())],
            );
            assert_eq!(witness.stats(0).records, copies);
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
            let mut witness = WitnessStore::new(DirectorId(1), 100);
            witness.set_membership(&cluster);
            for session in order.map(|n| sessions[n].clone()) {
                let from = session.owner;
                let batch = batch(cluster.membership_epoch, 0, Some(0), vec![session]);
                witness.register(0, from, batch, std::slice::from_ref(&local_session));
            }
            for newer in &sessions[1..] {
                let found =
                    witness.find_duplicate(0, &newer.key, AckTag::of(newer.backend_seen.seq));
                assert_eq!(found.as_ref(), Some(newer), "{order:?}");
            }
        }
    }

    #[test]
    fn denial_is_not_authoritative_until_orphan_search_ends() {
        let mut cluster = Cluster::of(3).record.cluster;
        let mut witness = WitnessStore::new(DirectorId(1), 100);
        witness.set_membership(&cluster);
        let (b, c) = (DirectorId(2), DirectorId(3));
        witness.register(
            0,
            b,
            batch(cluster.membership_epoch, 0, Some(0), vec![record(1, 2, 1, 7)]),
            &[],
        );
        let absent = record(2, 2, 1, 7);
        let bucket = absent.bucket(&cluster.bucket_key);
        cluster.membership_epoch += 1;
        cluster.members.get_mut(&b).unwrap().down = true;
        witness.set_membership(&cluster);
        witness.register(10, c, batch(cluster.membership_epoch, 0, Some(0), vec![]), &[]);
        // The witness is in sync with all live owners, but may still hold sessions of the dead one.
        assert_eq!(
            witness.find(50, bucket, &absent.key),
            WitnessLookup::Absent { authority: false }
        );
        let stats = witness.stats(50);
        assert_eq!((stats.orphans, stats.authority), (0, false));
        assert!(witness.orphans(50, 16).is_empty(), "a half-open session is not an orphan");
        assert_eq!(
            witness.find(50, bucket, &absent.key),
            WitnessLookup::Absent { authority: true }
        );
        assert!(witness.stats(50).authority);
    }
}
