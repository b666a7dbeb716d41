//! Decides when a witness's *denial*, its answer that a session does not exist, is authoritative. Each owner sends its
//! young sessions to their witnesses in batches.
//!
//! An owner numbers the batches that it sends to each witness. In a full resync, the owner sends all of its young
//! sessions again. Each batch also carries the batch number at which the last full resync began. A witness is in sync
//! with the owner if it has missed no batch since then and has received a batch recently. The witness's denials are
//! authoritative when it is in sync with every live owner.
//!
//! If a live director sends no batches, no witness is authoritative, so unknown segments are dropped without a reset.
//!
//! In a cluster of three, each director can register about 85,000 new sessions a second in batches. Further
//! registrations are queued. These alternatives were rejected:
//!
//! - Acknowledging each batch doubles the messages, and a restarted witness would still need a full resync.
//! - Registering after the handshake would make SYN floods cheaper, but the final ACK could reach a director that
//!   cannot learn of the SYN.
//! - A separate channel for registrations is unnecessary. Batches are bounded and wait while the control connection is
//!   busy, so they never displace heartbeats.

use std::collections::BTreeMap;

use holdfast_schema::cluster::DirectorId;
use holdfast_schema::copies::BatchId;

/// The time for which a witness must have been in sync with every owner before its denials are authoritative, in
/// milliseconds. The delay lets the copies of new sessions that were still in flight arrive.
pub const SETTLING_MS: u64 = 10;

/// The longest permitted gap between an owner's batches, in milliseconds. After a longer gap, the owner may have
/// sessions that this witness has not received.
pub const MAX_SILENCE_MS: u64 = 150;

/// The header of a batch of registrations.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct BatchHeader {
    /// The owner's boot count. Batches from an earlier boot of the owner are ignored.
    pub incarnation: u64,
    /// The owner's current membership epoch, which increases with every membership change.
    pub epoch: u64,
    /// Sequence number of the batch, counted from 0 for each pair of owner and witness.
    pub number: u64,
    /// The number of the batch that began the owner's last full resync. A witness that has received every batch from
    /// this number on is in sync with the owner. `None` means that the witness is not in sync.
    pub synced_since: Option<u64>,
}

/// The state of the batch sequence from one owner.
#[derive(Clone, Copy, Debug, Default)]
struct OwnerState {
    incarnation: u64,
    /// The number the next batch must have.
    next: u64,
    /// Every batch from this number on has been received.
    contiguous_from: u64,
    /// The epoch for which the witness is in sync with this owner, and the time at which it came into sync, in
    /// milliseconds.
    synced: Option<(u64, u64)>,
    /// The first batch of the last resync that was received completely.
    resynced_from: u64,
    /// The epoch of that resync.
    resynced_epoch: u64,
    last_batch_ms: u64,
}

/// Tracks whether this witness is in sync with each owner.
#[derive(Debug, Default)]
pub struct SyncTracker {
    owners: BTreeMap<DirectorId, OwnerState>,
}

impl SyncTracker {
    /// Records a batch from an owner. Returns `Some(n)` if the owner must do a full resync because a batch before
    /// number `n` was missed.
    pub fn on_batch(
        &mut self,
        now_ms: u64,
        owner: DirectorId,
        header: &BatchHeader,
    ) -> Option<u64> {
        let state = self.owners.entry(owner).or_default();
        if header.incarnation > state.incarnation {
            *state = OwnerState { incarnation: header.incarnation, ..OwnerState::default() };
        }
        // Ignore batches from an earlier boot, and batches that arrive late over another connection. The gap that a
        // late batch left has been detected already.
        if header.incarnation < state.incarnation || header.number < state.next {
            return None;
        }
        if header.number > state.next {
            state.contiguous_from = header.number;
            state.synced = None;
        }
        state.next = header.number + 1;
        state.last_batch_ms = now_ms;
        match header.synced_since {
            Some(since) if since >= state.contiguous_from => {
                state.resynced_from = since;
                state.resynced_epoch = header.epoch;
                if state.synced.is_none_or(|(epoch, _)| epoch != header.epoch) {
                    state.synced = Some((header.epoch, now_ms));
                }
                None
            }
            Some(_) => {
                state.synced = None;
                Some(state.contiguous_from)
            }
            None => {
                state.synced = None;
                None
            }
        }
    }

    /// Whether this witness's denials are authoritative in `epoch`. `live` lists the other live directors and their
    /// boot counts.
    pub fn has_authority(
        &self,
        now_ms: u64,
        epoch: u64,
        live: impl IntoIterator<Item = (DirectorId, u64)>,
    ) -> bool {
        live.into_iter().all(|(owner, incarnation)| {
            self.owners.get(&owner).is_some_and(|state| {
                state.incarnation == incarnation
                    && now_ms <= state.last_batch_ms + MAX_SILENCE_MS
                    && state.synced.is_some_and(|(synced_epoch, since_ms)| {
                        synced_epoch == epoch && now_ms >= since_ms + SETTLING_MS
                    })
            })
        })
    }

    /// Whether a resync from this boot of an owner has been completed in `epoch` or later.
    pub fn has_resynced(&self, owner: DirectorId, boot: u64, epoch: u64) -> bool {
        let state = self.owners.get(&owner);
        state.is_some_and(|state| state.incarnation >= boot && state.resynced_epoch >= epoch)
    }

    /// The first batch of the owner's last completed resync. `boot` is the committed boot count, which lags behind the
    /// owner's batches while there is no quorum.
    pub fn last_resync(&self, director: DirectorId, boot: u64) -> BatchId {
        let state = self.owners.get(&director).filter(|state| state.incarnation >= boot);
        let (boot, number) = state.map_or((boot, 0), |s| (s.incarnation, s.resynced_from));
        BatchId { director, boot, number }
    }

    /// The number of the next batch from this boot of an owner.
    pub fn next_number(&self, owner: DirectorId, boot: u64) -> u64 {
        self.owners.get(&owner).filter(|state| state.incarnation == boot).map_or(0, |s| s.next)
    }

    /// Forgets owners that are no longer members.
    pub fn retain(&mut self, is_member: impl Fn(DirectorId) -> bool) {
        self.owners.retain(|owner, _| is_member(*owner));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: DirectorId = DirectorId(1);
    const B: DirectorId = DirectorId(2);

    fn header(number: u64, synced_since: Option<u64>) -> BatchHeader {
        BatchHeader { incarnation: 1, epoch: 4, number, synced_since }
    }

    fn may_deny(tracker: &SyncTracker, now_ms: u64, epoch: u64) -> bool {
        tracker.has_authority(now_ms, epoch, [(A, 1), (B, 1)])
    }

    #[test]
    fn denial_is_authoritative_only_after_sync_with_all_owners() {
        let mut witness = SyncTracker::default();
        assert_eq!(witness.on_batch(100, A, &header(0, Some(0))), None);
        assert_eq!(witness.on_batch(100, B, &header(0, None)), None);
        assert!(!may_deny(&witness, 120, 4), "B's resync is incomplete");
        witness.on_batch(130, B, &header(1, Some(0)));
        assert!(!may_deny(&witness, 130 + SETTLING_MS - 1, 4));
        assert!(may_deny(&witness, 130 + SETTLING_MS, 4));
        assert!(!may_deny(&witness, 150, 5), "epoch 5 needs a new resync");
        assert!(!witness.has_authority(150, 4, [(A, 2), (B, 1)]), "A has restarted");
    }

    #[test]
    fn denial_is_not_authoritative_while_owner_sends_nothing() {
        let mut witness = SyncTracker::default();
        witness.on_batch(0, A, &header(0, Some(0)));
        assert!(witness.has_authority(MAX_SILENCE_MS, 4, [(A, 1)]));
        assert!(!witness.has_authority(MAX_SILENCE_MS + 1, 4, [(A, 1)]));
        witness.on_batch(MAX_SILENCE_MS + 5, A, &header(1, Some(0)));
        assert!(witness.has_authority(MAX_SILENCE_MS + 5, 4, [(A, 1)]), "nothing was missed");
    }

    #[test]
    fn missed_batch_prevents_authoritative_denial_until_resync() {
        let mut witness = SyncTracker::default();
        assert_eq!(witness.on_batch(0, A, &header(0, Some(0))), None);
        assert_eq!(witness.on_batch(20, A, &header(1, Some(0))), None);
        assert!(witness.has_authority(50, 4, [(A, 1)]));
        assert_eq!(witness.on_batch(60, A, &header(3, Some(0))), Some(3), "batch 2 was lost");
        assert!(!witness.has_authority(60, 4, [(A, 1)]));
        assert_eq!(
            witness.on_batch(61, A, &header(4, Some(0))),
            Some(3),
            "the witness keeps requesting a resync until one starts"
        );
        assert_eq!(witness.on_batch(62, A, &header(5, None)), None, "the resync is in progress");
        assert_eq!(witness.on_batch(63, A, &header(6, Some(5))), None);
        assert!(witness.has_authority(63 + SETTLING_MS, 4, [(A, 1)]));
        // Another batch is lost during the resync.
        assert_eq!(witness.on_batch(64, A, &header(9, Some(7))), Some(9));
    }

    #[test]
    fn resync_with_missed_batch_is_not_complete() {
        let mut witness = SyncTracker::default();
        let numbers = [(0, 0), (1, 1), (3, 2), (4, 4)].map(|(number, since)| {
            witness.on_batch(0, A, &header(number, Some(since)));
            witness.last_resync(A, 1).number
        });
        assert_eq!(numbers, [0, 1, 1, 4]);
        assert_eq!(witness.last_resync(A, 0), BatchId { director: A, boot: 1, number: 4 });
        assert_eq!(witness.last_resync(A, 2), BatchId { director: A, boot: 2, number: 0 });
    }

    #[test]
    fn witness_starting_mid_sequence_requests_resync() {
        let mut witness = SyncTracker::default();
        assert_eq!(witness.on_batch(0, A, &header(7, Some(0))), Some(7));
        assert_eq!(witness.on_batch(1, A, &header(6, Some(0))), None, "a late batch is ignored");
        assert!(!witness.has_authority(20, 4, [(A, 1)]));
    }

    #[test]
    fn batches_from_earlier_boot_are_ignored() {
        let mut witness = SyncTracker::default();
        witness.on_batch(0, A, &BatchHeader { incarnation: 2, ..header(0, Some(0)) });
        assert_eq!(witness.on_batch(1, A, &header(8, Some(9))), None);
        assert!(witness.has_authority(20, 4, [(A, 2)]));
        witness.on_batch(21, A, &BatchHeader { incarnation: 3, ..header(0, None) });
        assert!(!witness.has_authority(22, 4, [(A, 2)]));
    }
}
