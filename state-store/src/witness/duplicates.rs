//! Keeps the duplicate sessions that a client may still choose.
//!
//! A witness keeps one session per key. While neither duplicate is established, the older duplicate wins. The client,
//! however, completes its handshake with the backend whose SYN-ACK it received first, and that may be the loser's
//! backend. If the client's ACK reaches a director that has neither session, that director needs the session whose
//! backend sent the acknowledged sequence number.
//!
//! Witnesses therefore also keep the losing duplicates whose backends have sent a SYN-ACK. A director that queries a
//! witness can select a losing duplicate by its acknowledgement number ([`AckTag`]).

use std::collections::{BTreeMap, VecDeque};

use holdfast_schema::flow::FlowKey;
use holdfast_schema::session::{ForwardingMode, SessionFlags, SessionRecord};

/// The maximum number of duplicates that a witness keeps. When there are more, the oldest duplicate is evicted.
const CAPACITY: usize = 4_096;

/// A client's acknowledgement number, folded to 15 bits.
///
/// The tag is sent in the `shard` field of [`Request::Miss`](crate::codec::wire::Request::Miss) with the top bit set,
/// so that the message's encoding does not change. Older software releases find no shard (Raft group) with that number,
/// and reply with the session that they would return without a tag. The tag only selects a candidate: the querying
/// director compares the whole acknowledgement number before it forwards anything.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct AckTag(u16);

impl AckTag {
    /// The bit that marks a value as a tag. No shard number has this bit set.
    const TAG_BIT: u16 = 1 << 15;

    /// The tag of an acknowledgement number.
    pub fn of(ack: u32) -> AckTag {
        AckTag((ack ^ ack >> 15 ^ ack >> 30) as u16 | AckTag::TAG_BIT)
    }

    /// The tag in a query's `shard` field, if the field holds one.
    pub fn from_wire(shard: u16) -> Option<AckTag> {
        (shard & AckTag::TAG_BIT != 0).then_some(AckTag(shard))
    }

    /// The value for a query's `shard` field.
    pub fn to_wire(self) -> u16 {
        self.0
    }

    /// Whether a session waits for an ACK with this tag.
    pub(super) fn selects(self, record: &SessionRecord) -> bool {
        awaited_ack(record).map(AckTag::of) == Some(self)
    }
}

/// The acknowledgement number that completes a session's handshake, if the session is half-open and its backend has
/// answered. Only full NAT is considered, because in other modes both sessions lead to the same backend connection.
pub fn awaited_ack(record: &SessionRecord) -> Option<u32> {
    let flags = record.flags;
    let waits = flags.has(SessionFlags::BACKEND_ANSWERED)
        && !flags.established()
        && !flags.closing()
        && record.mode == ForwardingMode::FullNat
        && record.idle_ms() < record.idle_limit_ms();
    waits.then_some(record.backend_seen.seq)
}

/// Whether a query should return `selected`, the session that the client acknowledges, instead of `other`. This is
/// false if `other` is established or was opened by a different SYN. `SessionRecord::supersedes` then decides.
pub(super) fn outranks(selected: &SessionRecord, other: &SessionRecord) -> bool {
    selected.incarnation.is_duplicate_of(&other.incarnation) && !other.flags.established()
}

type Key = (FlowKey, AckTag);

/// The half-open duplicates whose backends have sent a SYN-ACK. Times are milliseconds of any monotonic clock.
#[derive(Default)]
pub(super) struct Duplicates {
    /// Each record with the time of its last registration.
    records: BTreeMap<Key, (u64, SessionRecord)>,
    /// The keys of `records`, each listed once, oldest first.
    order: VecDeque<Key>,
}

impl Duplicates {
    /// Keeps a session that lost to a duplicate, if the client can still complete that session's handshake.
    pub(super) fn insert(&mut self, now_ms: u64, record: &SessionRecord) {
        let Some(ack) = awaited_ack(record) else { return };
        let key = (record.key, AckTag::of(ack));
        if self.records.insert(key, (now_ms, record.clone())).is_none() {
            self.order.push_back(key);
        }
        if self.order.len() > CAPACITY
            && let Some(oldest) = self.order.pop_front()
        {
            self.records.remove(&oldest);
        }
    }

    /// The session with this client key that waits for an ACK with this tag, unless it has expired.
    pub(super) fn find(&self, now_ms: u64, key: &FlowKey, tag: AckTag) -> Option<SessionRecord> {
        let (since_ms, record) = self.records.get(&(*key, tag))?;
        Some(older_by(record, now_ms.saturating_sub(*since_ms))).filter(|aged| tag.selects(aged))
    }
}

/// Returns a copy of the record with its age fields increased by `ms`.
fn older_by(record: &SessionRecord, ms: u64) -> SessionRecord {
    let since = ms.min(u64::from(u32::MAX)) as u32;
    let mut record = record.clone();
    record.created_age_ms = record.created_age_ms.saturating_add(since);
    record.client.age_ms = record.client.age_ms.saturating_add(since);
    record.backend_seen.age_ms = record.backend_seen.age_ms.saturating_add(since);
    record
}

#[cfg(test)]
pub(super) mod tests {
    use holdfast_schema::bucket::BUCKETS;

    use super::*;
    use crate::witness::fixture::record;

    /// Returns a half-open session on director `creator` whose backend expects `ack`. All such sessions come from the
    /// same SYN, and those with a higher `creator` are newer.
    pub(in crate::witness) fn answered(creator: u32, ack: u32) -> SessionRecord {
        let mut record = record(1, creator, creator.into(), 7);
        record.flags = record.flags.with(SessionFlags::BACKEND_ANSWERED);
        record.backend_seen.seq = ack;
        record
    }

    #[test]
    fn tag_is_never_a_shard_number_and_depends_on_every_bit() {
        assert!((0..BUCKETS as u16).all(|shard| AckTag::from_wire(shard).is_none()));
        for bit in 0..32 {
            let tag = AckTag::of(1 << bit);
            assert_ne!(tag, AckTag::of(0), "bit {bit}");
            assert_eq!(AckTag::from_wire(tag.to_wire()), Some(tag));
        }
    }

    #[test]
    fn only_sessions_with_syn_ack_are_kept_until_they_expire() {
        let (mut duplicates, session) = (Duplicates::default(), answered(2, 500));
        duplicates.insert(0, &record(1, 3, 3, 7));
        assert!(duplicates.records.is_empty(), "an unanswered SYN is not stored");
        duplicates.insert(100, &session);
        let expiry_ms = 100 + u64::from(session.idle_limit_ms() - session.idle_ms());
        let found = |at_ms, ack| duplicates.find(at_ms, &session.key, AckTag::of(ack)).is_some();
        assert!(found(expiry_ms - 1, 500));
        assert!(!found(expiry_ms - 1, 501));
        assert!(!found(expiry_ms, 500));
    }

    #[test]
    fn flood_of_duplicates_evicts_the_oldest() {
        let mut duplicates = Duplicates::default();
        let last = 2 * CAPACITY as u32;
        for ack in (0..=last).flat_map(|ack| [ack, ack]) {
            duplicates.insert(0, &answered(2, ack));
        }
        assert_eq!((duplicates.records.len(), duplicates.order.len()), (CAPACITY, CAPACITY));
        let found = |ack| duplicates.find(0, &answered(2, ack).key, AckTag::of(ack)).is_some();
        assert!(found(last) && !found(0));
    }
}
