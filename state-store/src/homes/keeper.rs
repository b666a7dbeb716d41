//! The witness store: holds the young sessions that other directors register, and answers queries for them.

use std::collections::BTreeMap;

use holdfast_schema::bucket::{Bucket, BucketKey};
use holdfast_schema::cluster::{ClusterState, DirectorId};
use holdfast_schema::flow::FlowKey;
use holdfast_schema::session::{Incarnation, Known, SessionRecord};

use super::confirmed::{Confirmed, Heading};
use super::rivals::{AckTag, Rivals};
use super::young::{Orphan, Registered, Young};
use crate::codec::wire::{Register, Registration};

/// The result of looking up a packet's key in the witness store.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Kept {
    /// The witness has this young session.
    Session(Box<SessionRecord>),
    /// The witness has no such session.
    Nobody {
        /// Whether the denial is authoritative, which requires that the witness is in sync with every live owner.
        authority: bool,
    },
    /// The witness may have dropped the session for lack of room.
    Unsure,
}

/// The state of a witness. Times are milliseconds of any monotonic clock.
pub struct Keeper {
    me: DirectorId,
    young: Young,
    rivals: Rivals,
    confirmed: Confirmed,
    epoch: u64,
    /// The members that are not down, and their boot counts.
    live: BTreeMap<DirectorId, u64>,
    bucket_key: BucketKey,
    received: u64,
    twins: u64,
    #[cfg(feature = "simulation")]
    without: super::Without,
}

/// The actions that result from a batch of registrations.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Consequences {
    /// Replies to send, each with its recipient.
    pub answers: Vec<(DirectorId, Registration)>,
    /// Sessions of other directors that duplicate a session of this director.
    pub adopt: Vec<SessionRecord>,
}

/// Statistics of a witness.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct KeeperStats {
    /// Records kept now.
    pub kept: u64,
    /// Maximum number of records.
    pub capacity: u64,
    /// Half-open records kept now.
    pub half_open: u64,
    /// Maximum number of half-open records.
    pub half_open_capacity: u64,
    /// Established records whose owners were found to be gone, and that their shards do not have yet.
    pub orphans: u64,
    /// Buckets that may be incomplete now, because registrations were rejected or records were evicted.
    pub unsure_buckets: u64,
    /// Registrations received.
    pub received: u64,
    /// Registrations rejected for lack of room.
    pub turned_away: u64,
    /// Records evicted to make room for others.
    pub evicted: u64,
    /// Orphaned records handed to their shards. Retries are not counted.
    pub handed_over: u64,
    /// Registrations of a connection that another director had registered before.
    pub twins: u64,
    /// Whether the witness's denials are authoritative now.
    pub authority: bool,
}

impl Keeper {
    /// Creates an empty witness store with room for `capacity` records.
    pub fn new(me: DirectorId, capacity: usize) -> Keeper {
        Keeper {
            me,
            young: Young::new(capacity),
            rivals: Rivals::default(),
            confirmed: Confirmed::default(),
            epoch: 0,
            live: BTreeMap::new(),
            bucket_key: BucketKey([0; 16]),
            received: 0,
            twins: 0,
            #[cfg(feature = "simulation")]
            without: super::Without::default(),
        }
    }

    /// Applies the last committed membership.
    pub fn membership(&mut self, cluster: &ClusterState) {
        self.bucket_key = cluster.bucket_key;
        self.epoch = cluster.membership_epoch;
        let live = cluster.members.values().filter(|m| !m.down);
        self.live = live.map(|m| (m.id, m.incarnation)).collect();
        self.confirmed.retain(|owner| cluster.members.contains_key(&owner));
        self.young.set_live(&self.live);
    }

    /// Stores a batch from an owner. For each record of the batch, `own` holds the session with the same key in this
    /// director's session table, if there is one.
    pub fn register(
        &mut self,
        now_ms: u64,
        from: DirectorId,
        batch: Register,
        own: &[Option<SessionRecord>],
    ) -> Consequences {
        let heading = Heading {
            incarnation: batch.incarnation,
            epoch: batch.epoch,
            number: batch.number,
            told: batch.told,
        };
        let mut consequences = Consequences::default();
        let resync = self.confirmed.batch(now_ms, from, &heading);
        let mut twins = Vec::new();
        self.received += batch.records.len() as u64;
        let own = own.iter().map(Option::as_ref).chain(std::iter::repeat(None));
        for (record, own) in batch.records.into_iter().zip(own) {
            if let Some(own) = own.filter(|own| self.are_twins(own, &record)) {
                self.twins += 1;
                let stays = own_stays(own, &record);
                if !stays || tells_both(own, &record) {
                    consequences.adopt.push(record.clone());
                }
                if stays {
                    self.rivals.insert(now_ms, &record);
                    twins.push(own.clone());
                    continue;
                }
            }
            let bucket = record.bucket(&self.bucket_key);
            let said_by = (from, batch.incarnation);
            let told = |twin| Registration { twins: vec![twin], resync: None };
            match self.young.register(now_ms, bucket, said_by, record.clone()) {
                Registered::Twin { kept, by } if self.sees_twins() => {
                    self.twins += 1;
                    self.rivals.insert(now_ms, &record);
                    let both = tells_both(&kept, &record);
                    twins.push(*kept);
                    if both {
                        consequences.answers.push((by, told(record)));
                    }
                }
                Registered::Took(loser, replaced) if self.sees_twins() => {
                    self.rivals.insert(now_ms, &replaced);
                    consequences.answers.push((loser, told(record)));
                }
                _ => {}
            }
        }
        if resync.is_some() || !twins.is_empty() {
            consequences.answers.push((from, Registration { twins, resync }));
        }
        consequences
    }

    /// Whether two open sessions are duplicates, created by the same opening packet of the client.
    fn are_twins(&self, known: &SessionRecord, record: &SessionRecord) -> bool {
        known.incarnation.isn == record.incarnation.isn
            && known.incarnation != record.incarnation
            && !known.flags.closing()
            && self.sees_twins()
    }

    /// Returns another director's registered duplicate of the local session `own`. A half-open duplicate of an
    /// established session is not returned: the session would be registered again, and this lookup would repeat.
    pub fn twin_of(&mut self, now_ms: u64, own: &SessionRecord) -> Option<SessionRecord> {
        let bucket = own.bucket(&self.bucket_key);
        let known = self.young.find(now_ms, bucket, &own.key).session()?;
        let news = !own.flags.established() || known.flags.established();
        (news && known.key == own.key && self.are_twins(&known, own)).then_some(known)
    }

    fn sees_twins(&self) -> bool {
        #[cfg(feature = "simulation")]
        return !self.without.twins;
        #[cfg(not(feature = "simulation"))]
        true
    }

    /// Disables mechanisms, for the negative controls of the simulation.
    #[cfg(feature = "simulation")]
    pub fn set_without(&mut self, without: super::Without) {
        self.without = without;
    }

    /// All records, each with the director that registered it and that director's boot count.
    #[cfg(feature = "simulation")]
    pub fn records(&mut self, now_ms: u64) -> Vec<(SessionRecord, (DirectorId, u64))> {
        self.young.records(now_ms)
    }

    /// Looks up the session for a packet with this bucket and key.
    pub fn find(&mut self, now_ms: u64, bucket: Bucket, key: &FlowKey) -> Kept {
        match self.young.find(now_ms, bucket, key) {
            Known::Session(record) => Kept::Session(record),
            Known::Unsure => Kept::Unsure,
            Known::Nobody => Kept::Nobody { authority: self.has_authority(now_ms) },
        }
    }

    /// The duplicate session with this client key that lost to another one here, and waits for an ACK with this tag.
    pub fn rival(&self, now_ms: u64, key: &FlowKey, tag: AckTag) -> Option<SessionRecord> {
        self.rivals.find(now_ms, key, tag)
    }

    /// Returns up to `most` sessions whose owners are gone, which this witness must hand to their shards. Also
    /// continues the search for such sessions ([`Young::orphans`]).
    pub fn orphans(&mut self, now_ms: u64, most: usize) -> Vec<Orphan> {
        self.young.orphans(now_ms, most)
    }

    /// Forgets a session because this director's replica now has it and answers queries for it.
    pub fn replicated(&mut self, record: &SessionRecord) {
        self.young.replicated(record);
    }

    /// Forgets a session that is now stored elsewhere or has ended.
    pub fn applied(&mut self, key: &FlowKey, incarnation: &Incarnation) {
        self.young.applied(key, incarnation);
    }

    /// Expires outdated records and returns the statistics.
    pub fn stats(&mut self, now_ms: u64) -> KeeperStats {
        self.young.expire(now_ms);
        KeeperStats {
            kept: self.young.len() as u64,
            capacity: self.young.capacity() as u64,
            half_open: self.young.half_open() as u64,
            half_open_capacity: self.young.half_open_capacity() as u64,
            orphans: self.young.waiting_orphans() as u64,
            unsure_buckets: self.young.unsure_buckets(now_ms) as u64,
            received: self.received,
            turned_away: self.young.turned_away(),
            evicted: self.young.evicted(),
            handed_over: self.young.handed_over(),
            twins: self.twins,
            authority: self.has_authority(now_ms),
        }
    }

    fn has_authority(&self, now_ms: u64) -> bool {
        #[cfg(feature = "simulation")]
        if self.without.authority {
            return true;
        }
        let me = self.me;
        let others = self.live.iter().filter(|(id, _)| **id != me);
        // Queries may now go to other witnesses than those that a dead owner registered with. So a witness that still
        // has orphans to find or hand over must not contribute to an authoritative denial.
        self.live.contains_key(&me)
            && !self.young.has_orphans()
            && self.confirmed.has_authority(now_ms, self.epoch, others.map(|(id, i)| (*id, *i)))
    }
}

/// Whether this director's own session wins against a registered duplicate.
fn own_stays(own: &SessionRecord, record: &SessionRecord) -> bool {
    match record.incarnation.is_twin_of(&own.incarnation) {
        true => !record.prevails_over(own),
        false => own.flags.established() || !record.flags.established(),
    }
}

/// Whether the winner's director is notified as well as the loser's. Until the client has completed either handshake,
/// its next segment may arrive at either director.
fn tells_both(stays: &SessionRecord, goes: &SessionRecord) -> bool {
    stays.incarnation.is_twin_of(&goes.incarnation) && !stays.flags.established()
}

#[cfg(test)]
mod tests {
    use holdfast_schema::session::SessionFlags;

    use super::*;
    use crate::control::tests::Cluster;
    use crate::homes::young::tests::record;

    fn batch(epoch: u64, number: u64, told: Option<u64>, records: Vec<SessionRecord>) -> Register {
        Register { epoch, incarnation: 1, number, told, records }
    }

    #[test]
    fn witness_answers_queries_and_reports_duplicates() {
        let cluster = Cluster::of(3).record.cluster;
        let epoch = cluster.membership_epoch;
        let mut home = Keeper::new(DirectorId(1), 100);
        home.membership(&cluster);
        let said = record(1, 2, 1, 7);
        let absent = record(2, 2, 1, 7).key;
        let bucket = said.bucket(&cluster.bucket_key);
        let (b, c) = (DirectorId(2), DirectorId(3));
        assert_eq!(
            home.register(0, b, batch(epoch, 0, Some(0), vec![said.clone()]), &[]),
            Consequences::default()
        );
        let Kept::Session(found) = home.find(5, bucket, &said.reply) else { panic!("not stored") };
        assert_eq!(found.incarnation, said.incarnation);
        assert_eq!(
            home.find(20, bucket, &absent),
            Kept::Nobody { authority: false },
            "C is silent"
        );
        home.register(20, c, batch(epoch, 0, Some(0), vec![]), &[]);
        assert_eq!(home.find(40, bucket, &absent), Kept::Nobody { authority: true });
        // After a membership change, every owner must resync for the new epoch.
        let mut later = cluster.clone();
        later.membership_epoch += 1;
        home.membership(&later);
        assert_eq!(home.find(50, bucket, &absent), Kept::Nobody { authority: false });
        for owner in [b, c] {
            home.register(60, owner, batch(epoch + 1, 1, Some(1), vec![]), &[]);
        }
        assert_eq!(home.find(70, bucket, &absent), Kept::Nobody { authority: true });
        // A second director registers the same SYN. Each director is notified of the other's session, and the gap in
        // the batch numbers is detected.
        let second = || record(1, 3, 2, 7);
        let told = home.register(80, c, batch(epoch + 1, 3, Some(1), vec![second()]), &[None]);
        let [(first, of_second), (to, again)] = &told.answers[..] else { panic!("{told:?}") };
        assert_eq!((*first, *to, again.resync), (b, c, Some(3)));
        assert_eq!(of_second.twins, [second()]);
        assert_eq!(again.twins.len(), 1);
        assert_eq!(again.twins[0].incarnation, said.incarnation);
        // The same happens if the witness itself owns the first session.
        let mine = record(1, 1, 1, 7);
        let second_again = batch(epoch + 1, 3, Some(1), vec![second()]);
        let told = home.register(81, c, second_again, &[Some(mine.clone())]);
        let [(to, of_mine)] = &told.answers[..] else { panic!("{told:?}") };
        assert_eq!((*to, of_mine.twins.as_slice()), (c, std::slice::from_ref(&mine)));
        assert_eq!(told.adopt, [second()]);
        assert_eq!(home.twin_of(82, &mine).map(|t| t.incarnation), Some(said.incarnation));
        assert_eq!(home.twin_of(82, &said), None, "a session is not its own duplicate");
        let mut mine_agreed = mine.clone();
        mine_agreed.flags = mine_agreed.flags.with(SessionFlags::ESTABLISHED);
        assert_eq!(home.twin_of(82, &mine_agreed), None, "the local session is established");
        // Two directors register with each other at once. This one has the later session, so it yields and reports no
        // duplicate.
        let late = record(1, 1, 9, 7);
        let earlier = batch(epoch + 1, 1, Some(1), vec![said.clone()]);
        let told = home.register(82, b, earlier, &[Some(late)]);
        assert_eq!(told.adopt, std::slice::from_ref(&said));
        assert!(told.answers.iter().all(|(_, answer)| answer.twins.is_empty()));
        // If the client has completed the handshake of the later session, all other sessions yield.
        let mut agreed = record(1, 3, 2, 7);
        agreed.flags = agreed.flags.with(SessionFlags::ESTABLISHED);
        let batch = batch(epoch + 1, 4, Some(4), vec![agreed.clone()]);
        let told = home.register(83, c, batch, &[Some(mine)]);
        assert_eq!(told.adopt, std::slice::from_ref(&agreed));
        assert_eq!(told.answers.len(), 1);
        assert_eq!(told.answers[0].0, b, "B registered the first session");
        assert_eq!(told.answers[0].1.twins, std::slice::from_ref(&agreed));
        let stats = home.stats(84);
        assert_eq!((stats.kept, stats.received, stats.twins), (1, 5, 4));
        home.applied(&agreed.key, &agreed.incarnation);
        assert_eq!(home.stats(84).kept, 0, "the replica now answers queries");
    }

    #[test]
    fn answered_duplicates_are_found_by_ack_in_any_order() {
        use crate::homes::rivals::tests::answered;

        let cluster = Cluster::of(5).record.cluster;
        let sessions = [answered(2, 200), answered(3, 300), answered(4, 400)];
        for (order, own) in
            [([0, 1, 2], None), ([2, 1, 0], None), ([1, 2, 0], Some(answered(1, 100)))]
        {
            let mut home = Keeper::new(DirectorId(1), 100);
            home.membership(&cluster);
            for session in order.map(|n| sessions[n].clone()) {
                let from = session.owner;
                let batch = batch(cluster.membership_epoch, 0, Some(0), vec![session]);
                home.register(0, from, batch, std::slice::from_ref(&own));
            }
            for newer in &sessions[1..] {
                let found = home.rival(0, &newer.key, AckTag::of(newer.backend_seen.seq));
                assert_eq!(found.as_ref(), Some(newer), "{order:?}");
            }
        }
    }

    #[test]
    fn no_authority_until_orphan_search_ends() {
        let mut cluster = Cluster::of(3).record.cluster;
        let mut home = Keeper::new(DirectorId(1), 100);
        home.membership(&cluster);
        let (b, c) = (DirectorId(2), DirectorId(3));
        home.register(
            0,
            b,
            batch(cluster.membership_epoch, 0, Some(0), vec![record(1, 2, 1, 7)]),
            &[],
        );
        let absent = record(2, 2, 1, 7);
        let bucket = absent.bucket(&cluster.bucket_key);
        cluster.membership_epoch += 1;
        cluster.members.get_mut(&b).unwrap().down = true;
        home.membership(&cluster);
        home.register(10, c, batch(cluster.membership_epoch, 0, Some(0), vec![]), &[]);
        // The witness is in sync with all live owners, but may still hold sessions of the dead one.
        assert_eq!(home.find(50, bucket, &absent.key), Kept::Nobody { authority: false });
        let stats = home.stats(50);
        assert_eq!((stats.orphans, stats.authority), (0, false));
        assert!(home.orphans(50, 16).is_empty(), "a half-open session is not an orphan");
        assert_eq!(home.find(50, bucket, &absent.key), Kept::Nobody { authority: true });
        assert!(home.stats(50).authority);
    }
}
